//! A reply counts only if its server is still the primary.
//!
//! A primary does not know that it has been replaced, so it can confirm work that is then lost:
//!
//! 1. The primary freezes, and requests wait in its sockets.
//! 2. A replica is promoted, and other clients use it.
//! 3. The old primary resumes. For a second or two, it grants locks and commits transactions.
//! 4. It learns of the failover, and discards its data to follow the new primary.
//!
//! On Sentinel and Cluster, a reply that a caller acts on therefore passes through a [`Judge`],
//! which turns one from a replaced server into a lost reply. Each caller already deals with those:
//! a grant is rolled back, a renewal fails, a completion or a release is resent, and a commit is
//! indeterminate.
//!
//! The client may not know of the failover by step 3. But unless it was idle, it has seen a
//! *stall*, which `connection/health.rs` measures. For [`FAILOVER_DELAY`] after one, replies are
//! *suspect*:
//!
//! | A suspect reply to | Is |
//! |---|---|
//! | A commit or a completion | Held until then, and judged by a fresh answer about the primary |
//! | A release | Accepted, but the release is repeated in the background |
//! | Anything else | Accepted. Holding a grant would delay every call after any stall |
//!
//! A planned failover causes no stall, but the promoted replica stops acknowledging writes. The judge
//! reports such a *shortfall* to `node/replicas`, whose verdict the caller then has to await.

use std::sync::Arc;
use std::thread;
use std::time::Instant;

use super::Primaries;
use crate::backend::budget::Budget;
use crate::backend::connection::{Acks, Reply, Term};
use crate::backend::failure::Failure;
use crate::backend::node::{Monitor, Node, Shortfall};
use crate::error::Delivery;
use crate::protocol::{Command, Keys};
use crate::timing::FAILOVER_DELAY;

/// Decides whether the replies to one request count.
pub(super) struct Judge<'a> {
    primaries: &'a Primaries,
    node: &'a Node,
    began_at: Instant,
}

impl<'a> Judge<'a> {
    /// Creates a judge for the replies that `node` sends from now on.
    pub(super) fn new(primaries: &'a Primaries, node: &'a Node) -> Self {
        Self {
            primaries,
            node,
            began_at: Instant::now(),
        }
    }

    /// Returns the value of `reply`, unless its server is known to have been replaced.
    pub(super) fn accept<T>(&self, reply: Reply<T>) -> Result<T, Failure> {
        self.check(reply.term)?;
        Ok(reply.value)
    }

    /// Applies every rule that concerns the `reply` to `command`. `hold` gets a shortfall whose
    /// verdict the caller has to await.
    pub(super) fn accept_command<C: Command>(
        &self,
        command: &C,
        reply: Reply<C::Reply>,
        hold: impl FnOnce(Shortfall) -> Result<(), Failure>,
    ) -> Result<C::Reply, Failure> {
        let replication = command.replication();
        let is_needed = replication.needs_all() && replication.is_needed_for(&reply.value);
        if let Some(shortfall) = self.shortfall(&reply, command.keys(), is_needed)? {
            hold(shortfall)?;
        }
        if command.is_durable() {
            self.accept_durable(reply)
        } else {
            self.accept(reply)
        }
    }

    /// Like [`accept`](Self::accept), but holds a suspect reply until a failover would be known.
    pub(super) fn accept_durable<T>(&self, reply: Reply<T>) -> Result<T, Failure> {
        if let Some(until) = self.suspect_until() {
            self.check(reply.term)?;
            thread::sleep(until.saturating_duration_since(Instant::now()));
            self.refresh(self.node.timeouts().budget())?;
        }
        self.accept(reply)
    }

    /// Reports it if too few replicas have acknowledged the write to `keys` that `reply` answers. If
    /// the caller relies on that write, which `is_needed` says, it must await the result.
    ///
    /// A shortfall behind a mere refusal is reported too. A client that is only ever refused would
    /// otherwise keep waiting for a dead replica.
    pub(super) fn shortfall<T>(
        &self,
        reply: &Reply<T>,
        keys: &Keys,
        is_needed: bool,
    ) -> Result<Option<Shortfall>, Failure> {
        let Some(replicas) = &self.node.replicas else {
            return Ok(None);
        };
        let acks = match reply.acks {
            Some(acks) => acks,
            None if is_needed => Acks::none(),
            None => return Ok(None),
        };
        self.check(reply.term)?;
        let expected = replicas.expected(reply.term);
        if expected.is_some_and(|expected| acks.count >= expected) {
            return Ok(None);
        }
        let Some(authority) = self.primaries.authority() else {
            return Ok(None);
        };
        let authority = Arc::downgrade(&authority);
        let shortfall = replicas.report_shortfall(reply.term, keys, acks.written_at, authority);
        if !is_needed {
            return Ok(None);
        }
        shortfall.map(Some)
    }

    /// Returns when a failover would be known, if a reply that has just arrived is suspect.
    ///
    /// This compares with the start of the request, and not with the present. A thread that is
    /// paused after its reply would otherwise trust it without having asked anybody.
    pub(super) fn suspect_until(&self) -> Option<Instant> {
        if !self.primaries.fails_over() {
            return None;
        }
        let until = self.node.endpoint.health.resumed_at()? + FAILOVER_DELAY;
        (self.began_at < until).then_some(until)
    }
}

impl Monitor for Judge<'_> {
    fn check(&self, term: Term) -> Result<(), Failure> {
        let is_current = term == self.node.endpoint.term();
        let is_primary = match self.primaries {
            Primaries::Standalone(_) => true,
            Primaries::Sentinel(_) => is_current,
            // Here, a node keeps its address. A request that was waiting for a connection during
            // the failover opens one to the old primary, in the current term.
            Primaries::Cluster(cluster) => is_current && cluster.is_primary(self.node),
        };
        if is_primary {
            return Ok(());
        }
        Err(Failure::replaced(&self.node.address()))
    }

    fn refresh(&self, budget: Budget) -> Result<(), Failure> {
        let Some(authority) = self.primaries.authority() else {
            return Ok(());
        };
        let result = authority.refresh(budget);
        result.map_err(|failure| failure.with_delivery(Delivery::MaybeApplied))
    }
}

#[cfg(all(test, feature = "testing", unix))]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::Client;
    use crate::backend::connection::Tls;
    use crate::backend::primary::Cluster;
    use crate::backend::store::LockStore;
    use crate::error::BoxError;
    use crate::testing::Server;
    use crate::timing::MIN_STALL;

    /// Returns a cluster whose seed is `url`, and a node for `url` that is not in its slot map.
    fn cluster_and_outsider(url: &str) -> crate::Result<(Primaries, Arc<Node>)> {
        let minute = Duration::from_secs(60);
        let builder = Client::builder().url(url);
        let client = builder.io_timeout(minute).connect_timeout(minute).build()?;
        let backend = &client.inner.backend;
        let cluster = Cluster::new(&[url.to_owned()], &Tls::default(), &backend.config)?;
        Ok((
            Primaries::Cluster(Arc::new(cluster)),
            backend.nodes()?.remove(0),
        ))
    }

    #[test]
    fn cluster_reply_needs_both_slots_and_the_current_term() -> Result<(), BoxError> {
        let args = "--cluster-enabled yes --cluster-announce-ip 127.0.0.1";
        let server = Server::start_with(args.split(' '))?;
        let mut connection = redis::Client::open(server.url())?.get_connection()?;
        let slots: Vec<u16> = (0..16_384).collect();
        redis::cmd("CLUSTER")
            .arg("ADDSLOTS")
            .arg(slots)
            .exec(&mut connection)?;
        let (cluster, outsider) = cluster_and_outsider(&server.url())?;
        let primary = cluster.nodes(outsider.timeouts().budget())?.remove(0);
        let counts = |node, term| Judge::new(&cluster, node).check(term).is_ok();

        assert!(!counts(&outsider, outsider.endpoint.term()));
        let term = primary.endpoint.term();
        assert!(counts(&primary, term));
        // This is the state of a node that has lost its slots, and has since been promoted again.
        primary.endpoint.record_topology_change();
        assert!(!counts(&primary, term));
        Ok(())
    }

    #[test]
    #[ignore = "long tier"]
    fn reply_stays_suspect_while_its_thread_is_paused() -> Result<(), BoxError> {
        let server = Server::start()?;
        let (cluster, node) = cluster_and_outsider(&server.url())?;
        let judge = Judge::new(&cluster, &node);
        let mut stall = redis::cmd("BLPOP");
        stall.arg("empty").arg(3 * MIN_STALL.as_secs());
        assert!(
            node.query(&stall.get_packed_command(), node.timeouts().budget())
                .is_ok()
        );

        thread::sleep(FAILOVER_DELAY);
        assert!(judge.suspect_until().is_some());
        assert!(Judge::new(&cluster, &node).suspect_until().is_none());
        Ok(())
    }
}
