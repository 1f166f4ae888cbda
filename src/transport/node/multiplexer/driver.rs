//! The thread of a multiplexer.
//!
//! | State | New requests | Ends when |
//! |---|---|---|
//! | Idle | Wake the thread | A request arrives |
//! | Connecting | Are queued, but renewals fail if an attempt at the current address times out | There is a socket, or the attempt has failed |
//! | Streaming | Are written at once | Every reply has arrived, or the socket has to drain |
//! | Draining | Are queued | Every reply has arrived |
//!
//! A socket drains if it is due for replacement, if another thread needs it, if a `WAIT` is
//! blocking it, or if an acquire has to wait for the check for eviction. The thread returns its
//! socket only when nothing is in flight, so the requests stay in order even if the next ones get
//! another socket.
//!
//! The socket is closed if it breaks or stays silent, or if a reply has the wrong shape.
//! Whatever was in flight may then have been applied.

use std::mem;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::Multiplexer;
use super::mailbox::MailboxReceiver;
use super::submission::Submission;
use crate::timing::MIN_MEANINGFUL_TIMEOUT;
use crate::transport::command::{Lane, Scope};
use crate::transport::connection::{Connection, Term};
use crate::transport::failure::{Cause, Failure};
use crate::transport::node::exchange::Exchange;
use crate::transport::node::pool::Pool;
use crate::transport::node::preparation::{is_eviction_check_due, prepare};
use crate::transport::node::replicas::Replicas;
use crate::transport::node::script;
use crate::util::worker::recv_parked;

/// How many replies are read between two writes. Reading all of them first would make the callers
/// move in one convoy, so that they and the server would take turns being idle.
const REPLIES_PER_WRITE: usize = 8;

pub(super) struct Driver {
    pool: Arc<Pool>,
    replicas: Arc<Replicas>,
    scope: Scope,
    /// The term in which the current attempt to connect or exchange began.
    busy_in: Arc<Mutex<Option<Term>>>,
    mailbox: MailboxReceiver,
    /// Requests to write again. They precede those in `queued`, which were submitted later.
    resends: Vec<Submission>,
    queued: Vec<Submission>,
    exchange: Exchange<Submission>,
}

impl Driver {
    pub(super) fn new(multiplexer: &Multiplexer, mailbox: MailboxReceiver) -> Self {
        Self {
            pool: multiplexer.pool.clone(),
            scope: multiplexer.scope,
            replicas: multiplexer.replicas.clone(),
            busy_in: multiplexer.busy_in.clone(),
            mailbox,
            resends: Vec::new(),
            queued: Vec::new(),
            exchange: Exchange::new(),
        }
    }

    pub(super) fn run(mut self) {
        while let Some(first) = recv_parked(&self.mailbox.submissions, None) {
            self.queued.extend(first);
            while self.unwritten().next().is_some() {
                self.serve();
            }
        }
    }

    /// Checks out a connection, and uses it until nothing is in flight.
    fn serve(&mut self) {
        self.receive();
        let dialed = self.pool.endpoint().address();
        *self.busy_in.lock() = Some(self.pool.endpoint().term());
        let result = self.connect_and_stream();
        *self.busy_in.lock() = None;
        if let Err(failure) = result {
            self.fail_unwritten(&failure, &dialed);
        }
    }

    fn receive(&mut self) {
        let submissions = self.mailbox.submissions.try_iter();
        self.queued.extend(submissions.flatten());
    }

    fn unwritten(&self) -> impl Iterator<Item = &Submission> + Clone {
        self.resends.iter().chain(&self.queued)
    }

    fn take_unwritten(&mut self) -> Vec<Submission> {
        let mut submissions = mem::take(&mut self.resends);
        submissions.append(&mut self.queued);
        submissions
    }

    /// Fails if there is no connection.
    fn connect_and_stream(&mut self) -> Result<(), Failure> {
        // Every request depends on this socket, so one with little time does not limit the attempt.
        let limits = self.unwritten().map(Submission::max_round_trip);
        let longest = limits.fold(self.min_timeout(), Ord::max);
        let budget = self.pool.config.timeouts.budget_within(longest);
        let mut pooled = self.pool.checkout(budget)?;
        let pool = self.pool.clone();
        let needs_ping = self.unwritten().any(|one| one.request.needs_ping);
        let eviction_check = || {
            self.receive();
            self.has_unwritten_acquire()
                .then(|| pool.config.timeouts.budget())
        };
        match prepare(&pool, &mut pooled, needs_ping, eviction_check, budget) {
            Ok(_) => {}
            Err(failure) if failure.cause == Cause::Evicting => self.fail_acquires(&failure),
            Err(failure) => return Err(failure),
        }
        let connection = pooled.managed.connection()?;
        if let Err(failure) = self.stream(connection) {
            connection.close();
            // This closes the socket, which must precede the reports.
            drop(pooled);
            self.fail_in_flight(failure);
        }
        Ok(())
    }

    fn has_unwritten_acquire(&self) -> bool {
        self.unwritten()
            .any(|submission| submission.request.needs_eviction_check)
    }

    fn fail_acquires(&mut self, failure: &Failure) {
        for submission in self.take_unwritten() {
            if submission.request.needs_eviction_check {
                submission.fail(&self.replicas, failure.clone());
            } else {
                self.queued.push(submission);
            }
        }
    }

    /// Writes requests and reads replies until nothing is in flight. After an error, the socket
    /// must be closed.
    fn stream(&mut self, connection: &mut Connection) -> Result<(), Failure> {
        // When the socket was last found to have no reply, unless it may have one now.
        let mut empty_at = Some(Instant::now());
        self.write(connection)?;
        while self.exchange.expects_reply() {
            if let Some(empty_at) = empty_at {
                let (deadline, timeout) = self.silence_limit(connection);
                if empty_at >= deadline {
                    return Err(connection.time_out(timeout));
                }
                self.mailbox.wait(connection, deadline)?;
            }
            // Read the clock before the socket. If the process is paused in between, the replies
            // that have arrived in the meantime must not be mistaken for silence.
            let now = Instant::now();
            let has_more = self.read(connection)?;
            empty_at = if has_more { None } else { Some(now) };
            self.write_unless_draining(connection)?;
        }
        Ok(())
    }

    fn write_unless_draining(&mut self, connection: &mut Connection) -> Result<(), Failure> {
        self.receive();
        // Only the driver's checkout of its own connection counts toward its pool's demand.
        let demand = self.pool.demand();
        let is_borrowed = demand == 0;
        let is_awaited = demand > 1;
        if self.exchange.has_wait() || !connection.is_fresh() || is_borrowed || is_awaited {
            return Ok(());
        }
        if self.has_unwritten_acquire() && is_eviction_check_due(&self.pool, connection) {
            return Ok(());
        }
        self.write(connection)
    }

    /// Writes the requests that are still wanted, and a shared wait for replicas if they need one.
    ///
    /// That wait has to end in time for the most urgent request. Otherwise:
    ///
    /// 1. A replica dies, so that each `WAIT` lasts for all of its time.
    /// 2. An acquire with a short timeout is queued behind one, or has to be resent after one.
    /// 3. The primary grants it, but its caller gives up during the next.
    fn write(&mut self, connection: &mut Connection) -> Result<(), Failure> {
        let mut submissions = self.take_unwritten();
        let is_unwanted = |one: &mut Submission| !one.is_wanted() || !one.dispatch.try_send();
        for submission in submissions.extract_if(.., is_unwanted) {
            submission.discard(&self.replicas);
        }
        let Some(longest) = submissions.iter().map(|one| self.timeout_of(one)).max() else {
            return Ok(());
        };
        let term = connection.term();
        let has_survey = self.add_survey(&mut submissions);
        let mut wait = self.replicas.wait(self.scope, has_survey, term, longest);
        if let Some(wait) = &mut wait {
            wait.fit_into(time_for_replicas(&submissions));
        }
        connection.write(&self.exchange.send(submissions, term, wait))
    }

    /// Makes the first of `submissions` that can use a survey take one along, if that is due.
    /// Returns whether one goes ahead of them.
    ///
    /// Thousands of requests can be on their way here. Their replies are handled in order, so one
    /// survey serves all that follow it.
    fn add_survey(&self, submissions: &mut [Submission]) -> bool {
        if self.exchange.requests().any(|one| one.request.has_survey) {
            return true;
        }
        let mut requests = submissions.iter_mut().map(|one| &mut one.request);
        let Some(first) = requests.find(|it| matches!(it.scope, Scope::All | Scope::Minimum))
        else {
            return false;
        };
        script::add_survey(first, &self.replicas);
        first.has_survey
    }

    /// Handles a few of the replies that have arrived, and returns whether there may be more.
    fn read(&mut self, connection: &mut Connection) -> Result<bool, Failure> {
        for _ in 0..REPLIES_PER_WRITE {
            if !self.exchange.expects_reply() {
                return Ok(false);
            }
            let Some(reply) = connection.try_read(self.exchange.sent_at()).transpose() else {
                return Ok(false);
            };
            let is_for_wait = self.exchange.unanswered().is_empty();
            self.exchange.receive(reply, connection.is_broken())?;
            if is_for_wait {
                // Waking many callers takes a while, so the next requests go first.
                self.write_unless_draining(connection)?;
            }
            while let Some(submission) = self.exchange.take_finished() {
                self.finish(submission)?;
            }
        }
        Ok(true)
    }

    /// Reports the result of a request, or schedules it to be written again. Fails if its reply has
    /// the wrong shape, because that may belong to another request, and so may all later ones.
    ///
    /// A resend is the only way in which a request can lose its place, so it could undo a cleanup:
    ///
    /// 1. An acquire is written. Its caller moves on, and a cleanup is written behind it.
    /// 2. The server rejects the acquire with `NOSCRIPT`, and runs the cleanup.
    /// 3. The acquire is resent, and the server grants a lock that nobody will release.
    ///
    /// The cleanup is still in flight when the rejection is read, so the acquire is discarded. A
    /// cleanup that has not been written yet needs no such check, because resends go first.
    fn finish(&mut self, mut submission: Submission) -> Result<(), Failure> {
        let endpoint = self.pool.endpoint();
        if !submission.request.prepare_resend(endpoint) {
            if !submission.finish(&self.replicas) {
                return Err(Failure::closed(&endpoint.address()));
            }
            return Ok(());
        }
        // The requests behind this one rely on its survey, and finish before the resend does.
        script::record_survey(&self.replicas, &submission.request);
        if self
            .exchange
            .requests()
            .any(|later| submission.would_undo(later))
        {
            submission.discard(&self.replicas);
        } else {
            self.resends.push(submission);
        }
        Ok(())
    }

    /// Fails or resends the requests for which an attempt to connect has ended in `failure`.
    ///
    /// A request that arrived during the attempt normally gets one of its own. After a timeout,
    /// that could cost a renewal its lock, because this thread never looks for a new primary:
    ///
    /// 1. The primary's host dies, and this thread begins to dial it.
    /// 2. A watchdog asks the sentinels, which still name that host, and submits its renewal.
    /// 3. The sentinels promote a replica, and the dial times out.
    /// 4. This thread dials the dead host again, and the lease runs out while its watchdog waits.
    ///
    /// Failing the renewal in step 3 makes its watchdog ask the sentinels again. For the same
    /// reason, a watchdog's renewal is not resent to another address of the host. The watchdog's
    /// own retry gets to that address if the host is still the primary.
    ///
    /// None of this applies if the sentinels have named another primary since the dial began. The
    /// next dial goes there, so an `extend` would fail needlessly. This compares addresses rather
    /// than [terms](crate::transport::connection::Term), because a replaced cluster node begins a new
    /// term but keeps its address, so its renewals must still fail.
    fn fail_unwritten(&mut self, failure: &Failure, dialed: &str) {
        let has_moved = *self.pool.endpoint().address() != *dialed;
        let would_time_out_again = failure.cause == Cause::TimedOut && !has_moved;
        let is_renewal = |submission: &Submission| submission.lane == Lane::Renewals;
        if would_time_out_again && self.unwritten().any(is_renewal) {
            // Renewals have a multiplexer to themselves, so this receives only renewals. That
            // includes one from `extend`, because the watchdogs would queue behind its dial too.
            self.receive();
        }
        for mut submission in self.take_unwritten() {
            if would_time_out_again && submission.is_from_watchdog() {
                submission.fail(&self.replicas, failure.clone());
            } else {
                submission.request.fail(failure.clone());
                let _ = self.finish(submission);
            }
        }
    }

    /// Fails or resends everything in flight, after `failure` has closed the socket.
    fn fail_in_flight(&mut self, failure: Failure) {
        let has_timed_out = failure.cause == Cause::TimedOut;
        self.exchange.abort(failure);
        let mut interrupted = Vec::new();
        let mut is_oldest = true;
        while let Some(mut submission) = self.exchange.take_finished() {
            let has_time = submission.request.since.elapsed() < self.timeout_of(&submission);
            if submission.lane == Lane::Renewals
                && let Some(Err(failure)) = submission.request.replies.last_mut()
            {
                // The oldest renewal may be one that never gets a reply. Those behind it are resent
                // at once, or they could keep ending up behind it until their leases expire.
                if !mem::take(&mut is_oldest) {
                    failure.cause = Cause::Disconnected;
                }
                // A more urgent renewal has closed the socket, which must not fail this one.
                if has_timed_out && has_time {
                    interrupted.push(submission);
                    continue;
                }
            }
            let _ = self.finish(submission);
        }
        // For the same reason, the oldest goes last.
        self.resends.extend(interrupted.into_iter().rev());
    }

    /// Returns when to close the socket unless bytes arrive, and the timeout that ends then.
    ///
    /// The most urgent request decides, because it needs a dead socket to be replaced in time for a
    /// retry. That includes a request that is waiting for the socket to drain.
    ///
    /// A socket that delivers too slowly would cost every lease, although it is never silent. It is
    /// therefore also closed once its oldest renewal has outlived its budget.
    fn silence_limit(&self, connection: &mut Connection) -> (Instant, Duration) {
        let mut silent_since = connection.received_at();
        let mut for_wait = None;
        if let Some(duration) = self.exchange.expected_silence() {
            silent_since += duration;
            // Only renewals need a dead socket to be replaced sooner than usual.
            let timeout = match self.scope {
                Scope::All => self.pool.config.timeouts.io,
                _ => duration,
            };
            for_wait = Some((silent_since, timeout));
        }
        let mut for_oldest = None;
        if let Some(oldest) = self.exchange.unanswered().front()
            && oldest.lane == Lane::Renewals
        {
            let since = oldest.request.since;
            for_oldest = Some((
                since,
                oldest.request.budget.deadline().duration_since(since),
            ));
        }
        let submissions = self.exchange.unanswered().iter().chain(self.unwritten());
        let start_of = |one: &Submission| one.request.since.max(silent_since);
        let timeouts = submissions.map(|one| (start_of(one), self.timeout_of(one)));
        let timeouts = timeouts.chain(for_wait).chain(for_oldest);
        let shortest = connection.min_timeout();
        let timeouts = timeouts.map(|(start, timeout)| (start, timeout.max(shortest)));
        first_to_expire(timeouts, self.min_timeout())
    }

    fn timeout_of(&self, submission: &Submission) -> Duration {
        submission
            .max_round_trip()
            .min(self.pool.config.timeouts.io)
    }

    /// Returns the time that a shared socket gets, however urgent one of its requests is.
    fn min_timeout(&self) -> Duration {
        MIN_MEANINGFUL_TIMEOUT + 2 * self.pool.endpoint().health.latency()
    }
}

/// Returns how much time is left for the most urgent request that needs all replicas.
fn time_for_replicas(submissions: &[Submission]) -> Duration {
    let requests = submissions.iter().map(|one| &one.request);
    let needy = requests.filter(|request| request.scope == Scope::All);
    let urgent = needy.min_by_key(|request| request.budget.deadline());
    urgent.map_or(Duration::MAX, |request| request.budget.remaining())
}

/// Returns the end and the length of the timeout that ends first, given their starts and lengths.
///
/// Short ones are raised toward `floor`, so that one nearly expired lease does not fail requests
/// that have more time.
fn first_to_expire(
    timeouts: impl Iterator<Item = (Instant, Duration)> + Clone,
    floor: Duration,
) -> (Instant, Duration) {
    let longest = timeouts.clone().map(|(_, timeout)| timeout).max();
    let floor = floor.min(longest.unwrap_or_default());
    let ends = timeouts.map(|(start, timeout)| (start + timeout.max(floor), timeout.max(floor)));
    ends.min().expect("a reply is expected")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes the start and length of each timeout in milliseconds, and applies a floor of 300.
    fn first_end(timeouts: [(u64, u64); 2]) -> u128 {
        let ms = Duration::from_millis;
        let origin = Instant::now();
        let timeouts = timeouts.map(|(start, length)| (origin + ms(start), ms(length)));
        (first_to_expire(timeouts.into_iter(), ms(300)).0 - origin).as_millis()
    }

    #[test]
    fn socket_gets_the_shortest_timeout_that_does_not_fail_the_other_requests() {
        assert_eq!(first_end([(0, 5000), (0, 500)]), 500);
        assert_eq!(first_end([(0, 5000), (0, 5)]), 300);
        assert_eq!(first_end([(0, 50), (0, 5)]), 50);
    }

    #[test]
    fn later_request_neither_extends_a_timeout_nor_inherits_the_silence() {
        assert_eq!(first_end([(0, 2000), (1900, 2000)]), 2000);
        assert_eq!(first_end([(0, 5000), (1000, 500)]), 1500);
    }
}
