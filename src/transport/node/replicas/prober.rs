//! Decides whether the replies count that too few replicas have acknowledged.
//!
//! To the primary, a replica that has been promoted looks like one that has died. In the first case
//! the write is lost, and in the second it must not fail. One thread tells them apart for all
//! callers, in *inquiries*:
//!
//! 1. It writes a key and waits for the replicas for a whole second, which is a *probe*. They apply
//!    writes in order, so if all of them acknowledge it, they have the callers' writes too.
//! 2. Otherwise, it waits until a failover would be known. If there has been none, and the primary
//!    still answers, the replies count. The replicas that have not caught up by then are left behind.
//!    If all of them catch up sooner, none has been promoted, and the wait ends.
//!
//! Only step 2 lowers the number of replicas to expect. A caller's own `WAIT` may be too brief to
//! prove anything, and the caller may give up before the inquiry has ended.
//!
//! Between inquiries, the thread keeps probing for the replicas that it has left behind. Each `WAIT`
//! ends as soon as one more acknowledges, which matters because an operator who has restarted a
//! replica may promote it the moment that it has caught up. It also makes the surveys that cannot go
//! along with a request.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::inquiry::Inquiry;
use super::{OPTIONAL_WAIT, Replicas};
use crate::error::{Delivery, Error};
use crate::timing::{FAILOVER_DELAY, MAX_REPLICA_LAG};
use crate::transport::command::KeyGroup;
use crate::transport::connection::{Connection, Term};
use crate::transport::failure::{Cause, Failure};
use crate::transport::node::pool::Pooled;
use crate::util::signal::Signal;
use crate::util::worker::{Inbox, Worker, recv_parked};

/// How often an inquiry asks who the primary is, so that a failover ends it early.
const REFRESH_INTERVAL: Duration = Duration::from_millis(250);

/// How often the prober asks whether the replicas that it has left behind are still announced.
const ANNOUNCEMENT_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct Prober {
    /// Each message says that there is a new inquiry, or that a survey is due.
    worker: Worker<()>,
    is_survey_due: AtomicBool,
    /// The inquiries that have no verdict and the latest that has one, oldest first.
    inquiries: Mutex<Vec<Arc<Inquiry>>>,
}

impl Prober {
    pub(super) fn new() -> Self {
        Self {
            worker: Worker::new("leasehold-sync").with_capacity(1),
            is_survey_due: AtomicBool::new(false),
            inquiries: Mutex::default(),
        }
    }

    /// Whether a replica may have been promoted, so that the primary's latest grants are void.
    pub(super) fn is_in_doubt(&self) -> bool {
        self.inquiries
            .lock()
            .iter()
            .any(|inquiry| !inquiry.ended.is_sent())
    }

    /// Begins the next inquiry, if there is one.
    fn begin_next(&self) -> Option<Arc<Inquiry>> {
        self.inquiries
            .lock()
            .iter()
            .find(|inquiry| inquiry.begin())
            .cloned()
    }

    fn end(&self, inquiry: &Inquiry, verdict: Result<(), Failure>) {
        self.inquiries.lock().retain(|other| !other.ended.is_sent());
        inquiry.end(verdict);
    }
}

impl Replicas {
    /// Returns the inquiry into a write to `keys`, which the primary of `term` had applied by
    /// `written_at`. The writes of a set share one, even if they are reported one after another.
    pub(in crate::transport::node) fn inquire(
        self: &Arc<Self>,
        term: Term,
        keys: &dyn KeyGroup,
        written_at: Instant,
    ) -> Arc<Inquiry> {
        let mut inquiries = self.prober.inquiries.lock();
        if let Some(inquiry) = inquiries.iter().find(|it| it.covers(term, written_at)) {
            return inquiry.clone();
        }
        let inquiry = Arc::new(Inquiry {
            term,
            key: keys.probe(),
            written_at,
            address: self.pool.endpoint().address(),
            began_at: OnceLock::new(),
            verdict: OnceLock::new(),
            ended: Signal::default(),
        });
        inquiries.push(inquiry.clone());
        drop(inquiries);

        if let Err(error) = self.wake_prober()
            && inquiry.begin()
        {
            self.prober
                .end(&inquiry, Err(Failure::maybe_applied(error)));
        }
        inquiry
    }

    /// If there is no thread for that, the next request asks again.
    pub(super) fn request_survey(self: &Arc<Self>) {
        self.prober.is_survey_due.store(true, Ordering::SeqCst);
        let _ = self.wake_prober();
    }

    fn wake_prober(self: &Arc<Self>) -> Result<(), Error> {
        let worker = &self.prober.worker;
        let _ = worker.sender().try_send(());
        let replicas = Arc::downgrade(self);
        worker.start(move |inbox| run(&replicas, &inbox))
    }

    fn judge(&self, inquiry: &Inquiry) -> Result<(), Failure> {
        let mut pooled = self.connect(inquiry.term)?;
        let expected = self.expected(inquiry.term).ok_or_else(|| self.replaced())?;
        if expected == 0 {
            return Ok(());
        }
        let connection = pooled.managed.connection()?;
        if let Some(state) = self.state(inquiry.term) {
            self.check_anchor(&state, connection, inquiry.written_at);
        }
        self.primacy.check(inquiry.term)?;
        let probed_at = Instant::now();
        let acknowledged = self.probe_for(connection, inquiry, expected, MAX_REPLICA_LAG)?;
        // If the probe is quick, the time since the write has gone into something else.
        if probed_at.elapsed() >= OPTIONAL_WAIT + self.pool.endpoint().health.latency() {
            self.warnings.waited(inquiry.written_at.elapsed());
        }
        if acknowledged >= expected {
            return Ok(());
        }
        let before = self.state(inquiry.term).and_then(|it| it.listing.clone());
        let until = hold_until(inquiry.written_at, probed_at);
        let caught_up = self.rule_out_failover(connection, inquiry, expected, until)?;
        let acknowledged = acknowledged.max(caught_up);

        let mut state = self.state(inquiry.term).ok_or_else(|| self.replaced())?;
        // If the missing replica has returned, and another has gone, that may just have been promoted.
        // It has these writes, but later ones need an inquiry of their own.
        let listings = state.listing.as_ref().zip(before.as_ref());
        let has_swapped = listings.is_some_and(|(now, before)| now.has_swapped_since(before));
        if has_swapped || acknowledged >= state.tally.expected() {
            return Ok(());
        }
        state.tally.lower(acknowledged, Instant::now());
        drop(state);
        self.warnings.left_behind(acknowledged, expected);
        // The tally needs to know whether those are still connected. A replica that shuts down stays
        // connected while it saves, so an earlier answer would not do.
        let _ = self.ask_again(connection, self.pool.config.timeouts.budget());
        Ok(())
    }

    /// Returns the prober's connection to the primary of `term`, whose replicas are up to date.
    fn connect(&self, term: Term) -> Result<Pooled, Failure> {
        let budget = self.pool.config.timeouts.budget();
        self.primacy.check(term)?;
        let mut pooled = self.pool.checkout(budget)?;
        self.pool.connect_verified(&mut pooled, budget)?;
        self.complete_survey(&mut pooled, budget)?;
        // Behind one address, a new connection may lead to a new primary, whose replicas prove nothing.
        if self.has_one_address() || self.is_survey_due(term) {
            self.ask_again(pooled.managed.connection()?, budget)?;
        }
        self.primacy.check(term)?;
        Ok(pooled)
    }

    /// Returns how many of `count` replicas acknowledge a probe within `duration`.
    fn probe_for(
        &self,
        connection: &mut Connection,
        inquiry: &Inquiry,
        count: u32,
        duration: Duration,
    ) -> Result<u32, Failure> {
        // However short the timeouts are, this leaves the `WAIT` all of its time.
        let timeouts = self.pool.config.timeouts;
        let deadline = Instant::now() + timeouts.io + duration + MAX_REPLICA_LAG;
        let budget = timeouts.budget_until(deadline, Duration::MAX);
        Ok(self
            .probe(connection, &inquiry.key, count, duration, budget)?
            .count)
    }

    /// Succeeds if the server is still the primary at `until`, and no replica is about to be.
    /// Returns the most of the `expected` replicas that have acknowledged a probe meanwhile.
    ///
    /// It keeps probing because of a rolling restart:
    ///
    /// 1. A replica restarts, and misses the first probe.
    /// 2. It catches up, and is promoted too shortly before `until` for anybody to know.
    /// 3. A probe at the end would miss it again. It would be left behind, and writes would count
    ///    without it until the failover is announced.
    ///
    /// It ends early only once every known replica has acknowledged. If that were only the
    /// `expected` ones, a replica that has just returned could be answering for a promoted one.
    fn rule_out_failover(
        &self,
        connection: &mut Connection,
        inquiry: &Inquiry,
        expected: u32,
        until: Instant,
    ) -> Result<u32, Failure> {
        let timeouts = self.pool.config.timeouts;
        let mut caught_up = 0;
        loop {
            let is_late_enough = Instant::now() >= until;
            let refreshed = self.find_primary(timeouts.budget());
            self.primacy.check(inquiry.term)?;
            // The sentinels keep naming a dead primary for a long time, and the failover that then
            // follows would lose the write. Using one socket throughout also rules out a restart.
            connection.check_alive(timeouts.budget())?;
            let now = Instant::now();
            let mut pause = REFRESH_INTERVAL;
            if is_late_enough {
                refreshed?;
                if !self.announced.lock().is_promoting {
                    return Ok(caught_up);
                }
            } else {
                pause = pause.min(until.saturating_duration_since(now));
            }
            let acknowledged = self.probe_for(connection, inquiry, expected, pause)?;
            if acknowledged >= expected {
                // One of those may be new, and so not known yet.
                self.ask_again(connection, timeouts.budget())?;
                if acknowledged >= self.known(inquiry.term) {
                    return Ok(acknowledged);
                }
            }
            caught_up = caught_up.max(acknowledged);
            thread::sleep(pause.saturating_sub(now.elapsed()));
        }
    }

    /// Looks for the replicas that `inquiry` or an earlier one has left behind, which may have
    /// returned or been promoted. Returns the pause before the next look, if one is needed.
    fn watch_for_missing(&self, inquiry: &Inquiry) -> Option<Duration> {
        let is_searching = self.look_for_late_switch(inquiry.term);
        let pause = self.probe_for_return(inquiry);
        pause.or(is_searching.then_some(MAX_REPLICA_LAG))
    }

    /// Probes for one more replica, if some have been left behind since `inquiry` or before. Returns
    /// the pause before the next probe, or `None` if none is needed.
    fn probe_for_return(&self, inquiry: &Inquiry) -> Option<Duration> {
        let wanted = self.in_sync(inquiry.term)? + 1;
        if !self.state(inquiry.term)?.tally.is_probing() {
            return None;
        }
        let began_at = Instant::now();
        let acknowledged = self.connect(inquiry.term).and_then(|mut pooled| {
            // Inquiries would wait a whole second behind a probe for a replica that does not exist.
            if wanted > self.known(inquiry.term) {
                return Ok(0);
            }
            self.probe_for(
                pooled.managed.connection()?,
                inquiry,
                wanted,
                MAX_REPLICA_LAG,
            )
        });
        let can_wait = self.may_wait();
        let mut state = self.state(inquiry.term)?;
        let Some(acknowledged) = acknowledged.ok().filter(|_| can_wait) else {
            state.tally.stop_probing();
            return None;
        };
        state.tally.raise(acknowledged, Instant::now());
        if state.tally.expected() >= wanted {
            return Some(Duration::ZERO);
        }
        // A proxy may answer without waiting, and so does a replica that is kept out by a backoff.
        Some(MAX_REPLICA_LAG.saturating_sub(began_at.elapsed()))
    }

    /// Returns how many replicas could acknowledge a probe in `term`, once they have all returned.
    pub(super) fn known(&self, term: Term) -> u32 {
        let announced = self.announced.lock().count;
        let listed = self.state(term).map_or(0, |state| state.tally.known());
        listed.max(announced)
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
    if matches!(
        failure.cause,
        Cause::Disconnected | Cause::Replaced | Cause::TimedOut
    ) {
        return failure.with_delivery(Delivery::MaybeApplied);
    }
    let message = format!("failed to probe the replicas: {}", failure.error.message());
    Failure::maybe_applied(Error::unavailable(message).with_nodes_of(&failure.error))
}

/// The body of the prober's thread. It ends once it is idle, or the node has been dropped.
fn run(replicas: &Weak<Replicas>, inbox: &Inbox<()>) {
    let mut latest = None;
    let mut pause = Duration::ZERO;
    let mut refreshed_at = Instant::now();
    loop {
        recv_parked(&inbox.messages, Some(Instant::now() + pause));
        let Some(replicas) = replicas.upgrade() else {
            return;
        };
        pause = Duration::ZERO;
        if let Some(inquiry) = replicas.prober.begin_next() {
            let verdict = replicas.judge(&inquiry).map_err(as_lost_reply);
            replicas.prober.end(&inquiry, verdict);
            latest = Some(inquiry);
        } else if replicas.prober.is_survey_due.swap(false, Ordering::SeqCst) {
            // After a failure, a later request asks for another.
            let _ = replicas.make_requested_survey();
        } else if let Some(inquiry) = &latest
            && let Some(next) = replicas.watch_for_missing(inquiry)
        {
            pause = next;
            // Nothing else tells an idle client that a replica has been removed for good.
            if refreshed_at.elapsed() >= ANNOUNCEMENT_INTERVAL {
                let _ = replicas
                    .primacy
                    .refresh(replicas.pool.config.timeouts.budget());
                refreshed_at = Instant::now();
            }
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
