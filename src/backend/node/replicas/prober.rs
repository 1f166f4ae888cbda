//! Decides whether the replies count that too few replicas have acknowledged.
//!
//! To the primary, a replica that has been promoted looks like one that has died. In the first case
//! the write is lost, and in the second it must not fail. One thread tells them apart for all
//! callers, in *inquiries*:
//!
//! 1. It writes a key and waits for the replicas for a whole second, which is a *probe*. They apply
//!    writes in order, so if all of them acknowledge it, they have the callers' writes too.
//! 2. Otherwise, it waits until a failover would be known. If there has been none, and the primary
//!    still answers, the missing replicas are left behind and the replies count.
//!
//! Only step 2 lowers the number of replicas to expect. A caller's own `WAIT` may be too brief to
//! prove anything, and the caller may give up before the inquiry has ended.
//!
//! Between inquiries, the thread keeps probing for the replicas that it has left behind. Each `WAIT`
//! ends as soon as one more acknowledges, which matters because an operator who has restarted a
//! replica may promote it the moment that it has caught up.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::Replicas;
use super::inquiry::Inquiry;
use crate::backend::connection::{Capability, Connection, Term};
use crate::backend::failure::{Cause, Failure};
use crate::backend::node::pool::Pooled;
use crate::backend::node::replica_wait::Acks;
use crate::error::{Delivery, Error};
use crate::protocol::Keys;
use crate::timing::{FAILOVER_DELAY, MAX_REPLICA_LAG};
use crate::util::signal::Signal;
use crate::util::worker::{Inbox, Worker, recv_parked};

/// How often an inquiry asks who the primary is, so that a failover ends it early.
const REFRESH_INTERVAL: Duration = Duration::from_millis(250);

pub(super) struct Prober {
    worker: Worker<Arc<Inquiry>>,
    /// The inquiry that callers can still join, because its probe has not been written yet.
    next: Mutex<Option<Arc<Inquiry>>>,
    /// The number of inquiries that have no verdict yet.
    undecided: AtomicUsize,
}

impl Prober {
    pub(super) fn new() -> Self {
        Self {
            worker: Worker::new("leasehold-sync"),
            next: Mutex::default(),
            undecided: AtomicUsize::new(0),
        }
    }
}

impl Replicas {
    /// Returns the inquiry into a write to `keys` in `term`, unless it has all the `acks` it needs.
    pub(in crate::backend::node) fn report(
        self: &Arc<Self>,
        term: Term,
        keys: &Keys,
        acks: Acks,
    ) -> Option<Arc<Inquiry>> {
        if self
            .expected(term)
            .is_some_and(|expected| acks.count >= expected)
        {
            return None;
        }
        let Prober {
            worker,
            next,
            undecided,
        } = &self.prober;
        let mut next = next.lock();
        let inquiry = match &*next {
            Some(inquiry) if inquiry.term == term => inquiry.clone(),
            _ => {
                let inquiry = Arc::new(Inquiry {
                    term,
                    key: keys.probe(),
                    written_at: acks.written_at,
                    address: self.pool.endpoint().address(),
                    verdict: OnceLock::new(),
                    ended: Signal::default(),
                });
                undecided.fetch_add(1, Ordering::SeqCst);
                let _ = worker.sender().send(inquiry.clone());
                next.insert(inquiry).clone()
            }
        };
        drop(next);
        let replicas = Arc::downgrade(self);
        if let Err(error) = worker.start(move |inbox| run(&replicas, &inbox)) {
            let _ = inquiry.verdict.set(Err(Failure::maybe_applied(error)));
            inquiry.ended.send();
        }
        Some(inquiry)
    }

    fn run_inquiry(&self, inquiry: &Arc<Inquiry>) {
        // A write that is reported from now on may follow the probe, so it needs another inquiry.
        let mut next = self.prober.next.lock();
        next.take_if(|next| Arc::ptr_eq(next, inquiry));
        drop(next);
        let verdict = self.judge(inquiry).map_err(as_lost_reply);
        let _ = inquiry.verdict.set(verdict);
        self.prober.undecided.fetch_sub(1, Ordering::SeqCst);
        inquiry.ended.send();
    }

    /// Whether a replica may have been promoted, so that this primary's latest grants are void.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.prober.undecided.load(Ordering::SeqCst) > 0
    }

    fn judge(&self, inquiry: &Inquiry) -> Result<(), Failure> {
        let mut pooled = self.connect()?;
        let state = self.state(inquiry.term).ok_or_else(|| self.replaced())?;
        let listed = state.tally.expected();
        drop(state);
        let expected = self.expected(inquiry.term).unwrap_or(listed);
        if expected == 0 {
            return Ok(());
        }
        let connection = pooled.managed.connection()?;
        let probed_at = Instant::now();
        let acknowledged = self.probe_in_full(connection, inquiry, expected)?;
        if acknowledged >= expected {
            return Ok(());
        }
        self.rule_out_failover(
            connection,
            inquiry,
            hold_until(inquiry.written_at, probed_at),
        )?;

        let mut state = self.state(inquiry.term).ok_or_else(|| self.replaced())?;
        state.tally.lower(acknowledged, Instant::now());
        drop(state);
        let address = connection.address();
        self.pool.config.reporter.warn(format!(
            "only {acknowledged} of {expected} replicas of {address} acknowledge writes; \
             continuing without the others until they catch up"
        ));
        Ok(())
    }

    /// Returns the prober's connection, with the number of replicas up to date.
    fn connect(&self) -> Result<Pooled, Failure> {
        let budget = self.pool.config.timeouts.budget();
        let mut pooled = self.pool.checkout(budget)?;
        self.pool.connect_verified(&mut pooled, budget)?;
        self.ask_primary(&self.pool, &mut pooled, budget)?;
        Ok(pooled)
    }

    /// Returns how many of `count` replicas acknowledge a probe.
    fn probe_in_full(
        &self,
        connection: &mut Connection,
        inquiry: &Inquiry,
        count: u32,
    ) -> Result<u32, Failure> {
        if connection.term() != inquiry.term {
            return Err(self.replaced());
        }
        // However short the timeouts are, this leaves the `WAIT` all of its time.
        let timeouts = self.pool.config.timeouts;
        let deadline = Instant::now() + timeouts.io + 2 * MAX_REPLICA_LAG;
        let budget = timeouts.budget_until(deadline, Duration::MAX);
        Ok(self.probe(connection, &inquiry.key, count, budget)?.count)
    }

    /// Succeeds if the server is still the primary at `until`, and no replica is about to be.
    fn rule_out_failover(
        &self,
        connection: &mut Connection,
        inquiry: &Inquiry,
        until: Instant,
    ) -> Result<(), Failure> {
        let timeouts = self.pool.config.timeouts;
        loop {
            let is_late_enough = Instant::now() >= until;
            let refreshed = self.primacy.refresh(timeouts.budget());
            self.primacy.check(inquiry.term)?;
            // The sentinels keep naming a dead primary for a long time, and the failover that then
            // follows would lose the write. Using one socket throughout also rules out a restart.
            connection.check_alive(timeouts.budget())?;
            let now = Instant::now();
            if !is_late_enough {
                thread::sleep(REFRESH_INTERVAL.min(until.saturating_duration_since(now)));
            } else if self.announced.lock().is_promoting {
                refreshed?;
                thread::sleep(REFRESH_INTERVAL);
            } else {
                return refreshed;
            }
        }
    }

    /// Probes for one more replica, if some have been left behind since `inquiry` or before. Returns
    /// the pause before the next probe, or `None` if none is needed.
    fn probe_for_return(&self, inquiry: &Inquiry) -> Option<Duration> {
        self.count_listed(inquiry.term);
        let state = self.state(inquiry.term)?;
        if !state.tally.is_probing() {
            return None;
        }
        let backoff = state.tally.backoff(Instant::now());
        if !backoff.is_zero() {
            return Some(backoff);
        }
        let wanted = state.tally.expected() + 1;
        drop(state);

        let began_at = Instant::now();
        let acknowledged = self.connect().and_then(|mut pooled| {
            self.probe_in_full(pooled.managed.connection()?, inquiry, wanted)
        });
        let can_wait = self.pool.endpoint().has(Capability::Wait) == Some(true);
        let mut state = self.state(inquiry.term)?;
        let Some(acknowledged) = acknowledged.ok().filter(|_| can_wait) else {
            state.tally.stop_probing();
            return None;
        };
        state.tally.raise(acknowledged, Instant::now());
        if acknowledged >= wanted {
            return Some(Duration::ZERO);
        }
        // A proxy may answer without waiting.
        Some(MAX_REPLICA_LAG.saturating_sub(began_at.elapsed()))
    }

    fn replaced(&self) -> Failure {
        Failure::replaced(&self.pool.endpoint().address())
    }
}

/// Turns the failure of an inquiry into that of the writes that it was about.
///
/// Their callers must not take the probe's problem for their own. After a redirect of its key, for
/// example, they would follow that redirect, and commit a second time.
fn as_lost_reply(failure: Failure) -> Failure {
    if matches!(failure.cause, Cause::Disconnected | Cause::TimedOut) {
        return failure.with_delivery(Delivery::MaybeApplied);
    }
    let message = format!("failed to probe the replicas: {}", failure.error.message());
    Failure::maybe_applied(Error::unavailable(message).with_nodes_of(&failure.error))
}

/// The body of the prober's thread. It ends once it is idle, or the node has been dropped.
fn run(replicas: &Weak<Replicas>, inbox: &Inbox<Arc<Inquiry>>) {
    let mut latest = None;
    let mut pause = Duration::ZERO;
    loop {
        let inquiry = recv_parked(&inbox.messages, Some(Instant::now() + pause));
        let Some(replicas) = replicas.upgrade() else {
            return;
        };
        pause = Duration::ZERO;
        if let Some(inquiry) = inquiry {
            replicas.run_inquiry(&inquiry);
            latest = Some(inquiry);
        } else if let Some(inquiry) = &latest
            && let Some(next) = replicas.probe_for_return(inquiry)
        {
            pause = next;
        } else if inbox.exit_if(|| inbox.messages.is_empty()) {
            return;
        }
    }
}

/// Returns when a promotion would be known, if one has caused a shortfall.
///
/// A replica that is in sync can be promoted without a write until [`MAX_REPLICA_LAG`] after
/// `written_at`. If the probe is even later, a promotion just before it explains it too.
fn hold_until(written_at: Instant, probed_at: Instant) -> Instant {
    probed_at.max(written_at + MAX_REPLICA_LAG) + FAILOVER_DELAY
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hold_outlasts_a_promotion_before_the_write_or_the_probe() {
        let written_at = Instant::now();
        let hold = |probe_delay| {
            let probed_at = written_at + Duration::from_millis(probe_delay);
            (hold_until(written_at, probed_at) - written_at).as_millis()
        };
        assert_eq!([0, 300, 1000, 1400].map(hold), [3000, 3000, 3000, 3400]);
    }
}
