//! Repeats the acquire script until the server grants the lock or the caller gives up.

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::client::ClientInner;
use super::deadlock;
use super::lease_state::deadline_after;
use super::local_queue::{CONTENDED_LOCALLY, Outage, QueueHead};
use super::request::{AcquireRequest, Acquisition, Admission, WaitPolicy};
use super::wait_state::{Action, Event, Reason, WaitState};
use crate::backend::{Budget, Cause, Cleanup, Failure, Notifications, Route, Subscription};
use crate::clock::BootTime;
use crate::error::{Delivery, Error, ErrorKind, Result};
use crate::protocol::{
    Acquire, AcquireReply, Busy, Grant, Holder, Mode, Occupant, Owner, Rollback,
};
use crate::telemetry::{self, EventKind};

/// How far a request may run past the caller's deadline, in addition to two measured round trips.
const MIN_GRACE: Duration = Duration::from_millis(10);
/// How long a waiter spends on leaving the queue if the server is likely to reply. The process may
/// be about to exit, and the background worker with it.
const DEQUEUE_TIMEOUT: Duration = Duration::from_millis(500);
/// The poll interval without notifications, and the shortest one behind the head of the queue.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct Waiter<'a> {
    client: &'a ClientInner,
    request: &'a AcquireRequest,
    policy: &'a WaitPolicy,
    command: Acquire,
    /// `None` if the caller does not wait or the backend has no queue.
    queue: Option<(&'a Subscription, Notifications)>,
    /// Whether the server may have queued or granted the current owner ID.
    delivery: Delivery,
    attempts: u32,
    /// Whether this thread has already waited behind another one in the local queue.
    pub(super) waited_locally: bool,
    last_busy: Option<Busy>,
    /// Set during an outage.
    last_error: Option<Error>,
    deadlock_entry: Option<deadlock::Entry>,
}

type Step = ControlFlow<Admission<Acquisition>, Event>;

impl<'a> Waiter<'a> {
    pub(super) fn new(
        client: &'a ClientInner,
        request: &'a AcquireRequest,
        policy: &'a WaitPolicy,
    ) -> Self {
        let (config, options) = (&client.backend.config, &request.options);
        let subscription = client
            .backend
            .subscription
            .as_ref()
            .filter(|_| !policy.is_one_attempt());
        let owner = Owner::generate(request.mode);
        let mut ttl = options.lease.initial_ttl();
        if let Some(min) = options.hold_at_least
            && request.mode.is_semaphore()
        {
            // A rate limit must hold even if the caller dies right after a slow grant.
            ttl = ttl.max(min + 2 * config.timeouts.io.min(options.lease.max_round_trip()));
        }
        Self {
            client,
            request,
            policy,
            command: Acquire {
                keys: request.keys.clone(),
                owner,
                identity: client.identity(options),
                ttl,
                channel: subscription.map(Subscription::channel),
                limit: request.mode.limit(),
                job: request.job,
                quarantine: config.quarantine(),
            },
            queue: subscription.map(|subscription| (subscription, subscription.register(owner))),
            delivery: Delivery::NotApplied,
            attempts: 0,
            waited_locally: false,
            last_busy: None,
            last_error: None,
            deadlock_entry: None,
        }
    }

    pub(super) fn was_contended(&self) -> bool {
        self.waited_locally || self.last_busy.is_some()
    }

    /// Waits for the lock, and rolls back on failure.
    pub(super) fn run(&mut self, head: Option<&QueueHead>) -> Result<Admission<Acquisition>> {
        let result = self.poll(head);
        match &result {
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::Cancelled => {
                self.roll_back(DEQUEUE_TIMEOUT.max(self.grace()));
            }
            Err(_) => self.roll_back(self.rollback_timeout()),
        }
        result
    }

    fn poll(&mut self, head: Option<&QueueHead>) -> Result<Admission<Acquisition>> {
        let share_outage = |outage| {
            if let Some(head) = head {
                head.set_outage(outage);
            }
        };
        let mut state = WaitState::new(self.policy.limit, self.policy.outage_limits);
        state.was_busy = self.waited_locally;
        state.unavailable_since = head
            .and_then(QueueHead::outage)
            .map(|outage| outage.since.max(self.policy.started_at));
        let mut route = Route::Main;
        loop {
            let attempted_at = Instant::now();
            let event = match self.attempt(route)? {
                ControlFlow::Break(acquisition) => {
                    share_outage(None);
                    return Ok(acquisition);
                }
                ControlFlow::Continue(event) => event,
            };
            let latency = attempted_at.elapsed();
            let action = state.on(event, Instant::now());
            share_outage(
                state
                    .unavailable_since
                    .zip(self.last_error.clone())
                    .map(|(since, error)| Outage { since, error }),
            );
            let delay = match action {
                Action::Pause(delay) => delay,
                Action::Restart(delay) => {
                    self.restart(self.rollback_timeout());
                    delay
                }
                Action::RestartNow => {
                    self.restart(self.request.options.lease.max_round_trip());
                    continue;
                }
                Action::GiveUp(reason) => return Err(self.error_for(reason)),
            };
            route = self.sleep(delay, latency)?;
            if let Some(reason) = state.expired(Instant::now()) {
                return Err(self.error_for(reason));
            }
        }
    }

    /// Runs the acquire script once. Returns an error only if retrying cannot help.
    fn attempt(&mut self, route: Route) -> Result<Step> {
        self.attempts = self.attempts.saturating_add(1);
        let budget = self.budget(self.request.options.lease.max_round_trip());
        let sent_at = self.client.context.clock.now();
        match self.client.backend.acquire(&self.command, route, budget) {
            Ok(AcquireReply::Granted(grant)) => self.on_grant(grant, sent_at),
            Ok(AcquireReply::Busy(busy)) => self.on_busy(busy),
            Ok(AcquireReply::ExceedsLimit(limit)) => {
                let requested = self.request.mode.permits().unwrap_or(1);
                Err(Error::invalid(format!(
                    "{requested} permits were requested, but the semaphore has {limit}"
                )))
            }
            Ok(AcquireReply::Completed) => Ok(ControlFlow::Break(Admission::Completed)),
            Ok(AcquireReply::Premature(ahead)) => {
                let message = format!("the occurrence is {ahead:.0?} ahead of the server's clock");
                Err(Error::invalid(message)
                    .with_hint("check the clocks of this host and the server"))
            }
            Ok(AcquireReply::Missed(late)) => {
                let message = format!("occurrence missed because the next was due {late:.0?} ago");
                Err(Error::new(ErrorKind::Missed, message))
            }
            Ok(AcquireReply::ScheduleRequired) => {
                Err(Error::invalid("the job has a schedule, but none was given")
                    .for_option("occurrence")
                    .suggesting("forget", "to remove the job's schedule, call forget()"))
            }
            Err(failure) => self.on_failure(failure),
        }
    }

    fn on_grant(&mut self, grant: Grant, sent_at: BootTime) -> Result<Step> {
        let (context, mode) = (&self.client.context, self.request.mode);
        let ttl = self.request.options.lease.initial_ttl();
        if context.clock.now().since(sent_at) >= ttl * 9 / 10 {
            let message = format!("the lease of {ttl:?} had nearly expired when the reply arrived");
            return self.on_failure(Failure::maybe_applied(Error::new(
                ErrorKind::LeaseTooShort,
                message,
            )));
        }
        let fencing_token = grant.fencing_token;
        if let Some((requested, actual)) = mode.limit().zip(grant.implicit_limit)
            && requested != actual
        {
            context.telemetry.emit(telemetry::Event {
                name: self.request.keys.name.clone(),
                fencing_token: Some(fencing_token),
                kind: EventKind::LimitMismatch { requested, actual },
            });
        }
        Ok(ControlFlow::Break(Admission::Granted(Acquisition {
            holder: Holder {
                fencing_token,
                owner: self.command.owner,
                identity: self.command.identity.clone(),
            },
            previous_crash: grant.past.crash.filter(|_| !mode.is_semaphore()),
            granted_at: sent_at,
            deadline: deadline_after(sent_at, ttl),
            handoffs: 0,
        })))
    }

    fn on_busy(&mut self, busy: Busy) -> Result<Step> {
        // A minority of Redlock's nodes may have granted the lock.
        let is_redlock = self.client.backend.is_redlock();
        if is_redlock || self.queue.is_some() {
            self.delivery = Delivery::MaybeApplied;
        }
        self.last_error = None;
        if let Some(job) = &mut self.command.job {
            job.queued_at = job.queued_at.or(busy.server_time);
        }
        self.check_deadlock()?;
        let is_final = self.policy.is_one_attempt() && busy.occupant.is_some();
        self.last_busy = Some(busy);
        Ok(ControlFlow::Continue(if is_redlock && !is_final {
            Event::Split
        } else {
            Event::Busy
        }))
    }

    fn on_failure(&mut self, failure: Failure) -> Result<Step> {
        self.delivery = self.delivery.max(failure.delivery);
        if !failure.is_transient() {
            return Err(failure.error);
        }
        // The first failure of an outage is more informative than the timeouts that follow.
        if failure.cause != Cause::TimedOut || self.last_error.is_none() {
            self.last_error = Some(failure.error);
        }
        Ok(ControlFlow::Continue(
            match (failure.delivery, failure.cause) {
                (Delivery::NotApplied, _) => Event::Rejected,
                (Delivery::MaybeApplied, Cause::Disconnected) => Event::Disconnected,
                (Delivery::MaybeApplied, _) => Event::Indeterminate,
            },
        ))
    }

    fn check_deadlock(&mut self) -> Result<()> {
        if self.deadlock_entry.is_some() || self.request.mode.is_semaphore() {
            return Ok(());
        }
        let (id, now) = (
            self.client.lock_id(&self.request.keys),
            self.client.context.clock.now(),
        );
        self.deadlock_entry = Some(self.policy.register_waiter(id, self.request.mode, now)?);
        Ok(())
    }

    /// Sleeps for at most `delay`, and returns the route for the next attempt.
    fn sleep(&self, mut delay: Duration, latency: Duration) -> Result<Route> {
        delay = delay.min(self.time_until_expiry().unwrap_or(delay));
        let notifications = if let Some((subscription, notifications)) = &self.queue {
            subscription.listen();
            if !subscription.is_subscribed() && self.last_error.is_none() {
                delay = delay.min(FAST_POLL_INTERVAL);
            }
            &notifications.receiver
        } else {
            delay = delay.min(jittered_backoff(self.attempts, latency));
            &crossbeam_channel::never()
        };
        Ok(self
            .policy
            .recv(notifications, Some(Instant::now() + delay))?
            .unwrap_or(Route::Poll))
    }

    /// Returns when to poll for the end of the current lease or cooldown, which the server does not
    /// announce. That time is unknown after a failure or a split vote.
    fn time_until_expiry(&self) -> Option<Duration> {
        let busy = self
            .last_busy
            .as_ref()
            .filter(|busy| busy.occupant.is_some() && self.last_error.is_none())?;
        let expiry = busy.expires_in + Duration::from_millis(1);
        Some(if busy.is_head || self.queue.is_none() {
            expiry
        } else {
            expiry.max(FAST_POLL_INTERVAL)
        })
    }

    /// Rolls back and continues with a new owner ID, since the old request may still arrive.
    fn restart(&mut self, timeout: Duration) {
        self.roll_back(timeout);
        self.delivery = Delivery::NotApplied;
        self.command.owner = Owner::generate(self.request.mode);
        if let Some((subscription, notifications)) = &mut self.queue {
            *notifications = subscription.register(self.command.owner);
        }
    }

    fn roll_back(&self, timeout: Duration) {
        if self.delivery == Delivery::NotApplied {
            return;
        }
        let backend = &self.client.backend;
        let rollback = Rollback {
            keys: self.request.keys.clone(),
            owner: self.command.owner,
        };
        // A failed request may arrive after its rollback. Redlock handles that for each node.
        let may_arrive_late = self.last_error.is_some() && !backend.is_redlock();
        if backend.rollback(&rollback, self.budget(timeout)).is_err() || may_arrive_late {
            self.client
                .background
                .submit(Cleanup::Rollback(rollback), None);
        }
    }

    fn budget(&self, max_round_trip: Duration) -> Budget {
        self.policy.cap(
            self.client
                .backend
                .config
                .timeouts
                .budget_within(max_round_trip),
            self.grace(),
        )
    }

    /// Returns enough time for a healthy server to reply. Giving up sooner closes the connection.
    fn grace(&self) -> Duration {
        MIN_GRACE + 2 * self.client.backend.latency(&self.request.keys)
    }

    /// After a failed request, the rollback is unlikely to succeed in the foreground.
    fn rollback_timeout(&self) -> Duration {
        if self.last_busy.is_some() && self.last_error.is_none() {
            DEQUEUE_TIMEOUT.max(self.grace())
        } else {
            self.grace()
        }
    }

    fn error_for(&self, reason: Reason) -> Error {
        if reason == Reason::Unavailable {
            return self
                .last_error
                .clone()
                .expect("an outage begins with a failed attempt");
        }
        let Some(busy) = &self.last_busy else {
            return self.policy.busy_error(CONTENDED_LOCALLY);
        };
        let (policy, left) = (self.policy, busy.expires_in);
        match (&busy.occupant, self.request.mode) {
            (Some(Occupant::Holder(Holder { identity, .. })), _) => policy.busy_error(&format!(
                "held by {identity} with {left:.0?} left on its lease"
            )),
            (Some(Occupant::Cooldown), _) => policy
                .busy_error(&format!("in cooldown for another {left:.0?}"))
                .with_hint(None),
            (_, Mode::Exclusive) => policy.busy_error("contended, or held through another library"),
            (_, Mode::Read) => policy.busy_error("a writer holds it or is waiting for it"),
            (_, Mode::Write) => policy.busy_error("held by readers or a writer"),
            (_, Mode::Permits { .. }) => policy.busy_error("not enough permits are available"),
        }
    }
}

/// Returns a random delay whose bound doubles with each attempt, from 20 ms to 320 ms.
/// The bound is higher if the last attempt had a high `latency`.
fn jittered_backoff(attempts: u32, latency: Duration) -> Duration {
    let bound = Duration::from_millis(10) * (1 << attempts.min(5));
    // Competitors keep splitting the vote unless their delays differ by more than one attempt.
    let bound = bound.max(3 * latency);
    bound * u32::from(Uuid::new_v4().as_bytes()[0]) / 255
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inspect::LockKind;
    use crate::raw::RawLock;
    use crate::{Client, Wait};

    #[test]
    fn expiry_shortens_the_delay_only_if_it_is_known() -> Result<()> {
        let client = Client::open("redis://127.0.0.1/")?;
        let lock = RawLock::new(&client.inner, "job".into(), LockKind::Mutex);
        let request = lock.request(Mode::Exclusive)?;
        let policy = lock.wait_policy(&request, &Wait::forever());
        let (cooldown, failure) = (|| Some(Occupant::Cooldown), Error::unavailable("outage"));
        for (occupant, is_head, last_error, expected) in [
            (cooldown(), true, None, Some(Duration::from_millis(8))),
            (cooldown(), false, None, Some(FAST_POLL_INTERVAL)),
            (cooldown(), true, Some(failure), None),
            (None, true, None, None),
        ] {
            let mut waiter = Waiter::new(&client.inner, &request, &policy);
            waiter.last_error = last_error;
            waiter.last_busy = Some(Busy {
                occupant,
                is_head,
                expires_in: Duration::from_millis(7),
                server_time: None,
            });
            assert_eq!(waiter.time_until_expiry(), expected);
        }
        Ok(())
    }

    #[test]
    fn backoff_is_jittered_up_to_a_bound_that_grows_with_attempts_and_latency() {
        for (attempts, latency, bound) in [(1, 0, 20), (2, 0, 40), (99, 0, 320), (1, 200, 600)] {
            let sample = |()| jittered_backoff(attempts, Duration::from_millis(latency));
            let mut delays = [(); 200].map(sample).map(|delay| delay.as_millis());
            delays.sort();
            let [min, .., max] = delays;
            assert!(min < bound / 4, "{min}");
            assert!((bound * 3 / 4..=bound).contains(&max), "{max}");
        }
    }
}
