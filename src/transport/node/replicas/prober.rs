//! The thread that takes the prober's [`Step`]s. It ends once it is idle, or the node is dropped.

use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use super::{Inquiry, Replicas};
use crate::timing::MAX_REPLICA_LAG;
use crate::transport::connection::{Connection, Term};
use crate::transport::failure::Failure;
use crate::transport::node::direct;
use crate::transport::node::pool::Pooled;
use crate::transport::replication::{Outcome, Step, Trailer};
use crate::util::worker::{Inbox, recv_parked};

impl Replicas {
    pub(super) fn wake_prober(&self) {
        let _ = self.prober.sender().try_send(());
        let replicas = self.this.clone();
        if let Err(error) = self.prober.start(move |inbox| run(&replicas, &inbox)) {
            let failure = Failure::maybe_applied(error);
            self.with_current(|monitor, _| monitor.fail_inquiries(&failure));
        }
    }

    /// Returns the prober's connection to the primary of `term`, which has answered every question.
    fn connect(&self, term: Term) -> Result<Pooled, Failure> {
        let budget = self.pool.config.timeouts.budget();
        self.primacy.check(term)?;
        let mut pooled = self.pool.checkout(budget)?;
        self.pool.connect_verified(&mut pooled, budget)?;
        self.complete_survey(&mut pooled, budget)?;
        self.primacy.check(term)?;
        Ok(pooled)
    }

    /// An open connection is not checked with a `PING` first. Before Redis 7.2, the replicas would
    /// have to catch up with that, instead of with the previous count, so a distant one never
    /// would.
    fn recount(&self) -> Result<(), Failure> {
        let budget = self.pool.config.timeouts.budget();
        let mut pooled = self.pool.checkout(budget)?;
        direct::run_idempotent(self.pool.endpoint(), budget, || {
            self.ask_primary(&self.pool, &mut pooled, budget)?;
            self.count_hidden(pooled.managed.connection()?, budget)
        })
    }

    fn probe_for(
        &self,
        connection: &mut Connection,
        inquiry: &Inquiry,
        trailer: Trailer,
        duration: Duration,
    ) -> Result<Outcome, Failure> {
        // However short the timeouts are, this leaves the `WAIT` all of its time.
        let timeouts = self.pool.config.timeouts;
        let deadline = Instant::now() + timeouts.io + duration + MAX_REPLICA_LAG;
        let budget = timeouts.budget_until(deadline, Duration::MAX);
        let acks = self.probe(connection, &inquiry.key, trailer, duration, budget)?;
        Ok(Outcome::Probed(acks))
    }

    /// Takes a `step` for `term`. `pooled` keeps the connection from one step to the next.
    fn take(
        &self,
        step: Step<Arc<Inquiry>>,
        term: Term,
        pooled: &mut Option<Pooled>,
    ) -> Result<Outcome, Failure> {
        let budget = self.pool.config.timeouts.budget();
        match step {
            Step::Connect => {
                // The pool has only this one connection.
                *pooled = None;
                *pooled = Some(self.connect(term)?);
                let opened_at = connection_of(pooled)?.created_at();
                return Ok(Outcome::Connected { opened_at });
            }
            Step::Probe(inquiry, trailer, duration) => {
                return self.probe_for(connection_of(pooled)?, &inquiry, trailer, duration);
            }
            Step::Search(inquiry, search) => {
                return self.search(search, connection_of(pooled)?, &inquiry.key, budget);
            }
            Step::Survey => self.ask_again(connection_of(pooled)?, budget)?,
            Step::Ping => {
                self.primacy.check(term)?;
                connection_of(pooled)?.check_alive(budget)?;
            }
            Step::Pause(until) => thread::sleep(until.saturating_duration_since(Instant::now())),
            Step::Recount => {
                *pooled = None;
                self.recount()?;
            }
            Step::Rest(_) | Step::Stop => *pooled = None,
        }
        Ok(Outcome::Done)
    }
}

fn connection_of(pooled: &mut Option<Pooled>) -> Result<&mut Connection, Failure> {
    let pooled = pooled.as_mut().expect("an earlier step has connected");
    pooled.managed.connection()
}

fn run(replicas: &Weak<Replicas>, inbox: &Inbox<()>) {
    let mut pooled = None;
    let mut result = Ok(Outcome::Done);
    while let Some(replicas) = replicas.upgrade() {
        // The step takes account of all that has been reported before this message.
        let _ = inbox.messages.try_recv();
        let (step, term) = replicas.with_current(|monitor, term| (monitor.step(result), term));
        result = replicas.take(step.clone(), term, &mut pooled);
        drop(replicas);
        match step {
            Step::Rest(until) => _ = recv_parked(&inbox.messages, Some(until)),
            Step::Stop if inbox.exit_if(|| inbox.messages.is_empty()) => return,
            _ => {}
        }
    }
}
