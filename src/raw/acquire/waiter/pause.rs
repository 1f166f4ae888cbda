//! The time between two attempts. [`WaitState`] decides how long it may be.

use std::time::{Duration, Instant};

use super::Waiter;
use super::blocked_claim::awaits_only_a_release;
use crate::backend::Wakeup;
use crate::error::Result;
use crate::protocol::{AcquireSpec, Busy, Mode, Occupant};
use crate::raw::acquire::deadline::{Action, Setback};
use crate::raw::acquire::last_seen::Obstacle;
use crate::timing::{FAST_POLL_INTERVAL, POLL_INTERVAL};
use crate::transport::Failure;

impl<S: AcquireSpec> Waiter<'_, S> {
    /// Blocks until the next attempt is due, or fails if there will be none.
    pub(super) fn wait(
        &mut self,
        setback: Setback,
        before_retry: impl FnOnce(),
    ) -> Result<(), Failure> {
        // Redlock's nodes can split their votes so that nobody wins. A caller that does not wait
        // then tries again a few times, because all contenders would otherwise report a free lock
        // as busy. A queued caller takes the ordinary path.
        if let Some(pause) = self.acquirer.retry_in()
            && !self.call.deadline.has_passed(Instant::now())
            && self.can_retry_at(Instant::now() + pause)
        {
            before_retry();
            self.recv(Instant::now() + pause)?;
            return Ok(());
        }
        let call = self.call;
        let action = self.state.on(setback, call.give_up_at(), Instant::now());
        if action != Action::GiveUp {
            call.check_cancelled()?;
            before_retry();
        }
        let delay = match action {
            Action::Pause(delay) => delay,
            Action::Restart(delay) => {
                self.restart();
                delay
            }
            Action::RestartNow => {
                self.restart();
                return Ok(());
            }
            Action::GiveUp => return Err(call.give_up()),
        };
        call.report_outage(&self.request.keys);
        let wakeup = self.sleep(delay)?;
        // A notified waiter is likely to get the lock, so its attempt may use a pooled connection.
        self.command.is_poll = matches!(wakeup, None | Some(Wakeup::Resubscribed));
        if call.deadline.has_passed(Instant::now()) {
            return Err(call.give_up());
        }
        Ok(())
    }

    /// Whether an attempt that begins at `start` gets a whole I/O timeout before the cutoff.
    ///
    /// With less, it could time out although the nodes are healthy. The caller would then report an
    /// outage instead of the busy lock that it has already seen.
    fn can_retry_at(&self, start: Instant) -> bool {
        let io_timeout = self.client.backend.config.timeouts.io;
        self.cutoff
            .is_none_or(|cutoff| start + io_timeout <= cutoff)
    }

    pub(super) fn refusal(&self) -> Option<Busy> {
        self.call.seen.borrow().refusal().cloned()
    }

    /// Sleeps for at most `delay`. Returns `Next` only after preparing a blocked claim.
    ///
    /// `Next` says that this waiter is next in line, while somebody else still holds
    /// the lock. An ordinary attempt would be refused, so it goes back to sleep if it cannot block.
    fn sleep(&mut self, delay: Duration) -> Result<Option<Wakeup>> {
        let is_subscribed = self.client.backend.is_subscribed(&self.request.keys);
        let until = Instant::now() + self.shorten(delay, is_subscribed);
        let mut wakeup = if self.refusal().as_ref().is_some_and(awaits_only_a_release) {
            Some(Wakeup::Next)
        } else {
            self.recv(until)?
        };
        while wakeup == Some(Wakeup::Next) && !self.prepare_to_block() {
            wakeup = self.recv(until)?;
        }
        Ok(wakeup)
    }

    /// Returns how much of `delay` can pass without missing a chance to get the lock.
    fn shorten(&self, delay: Duration, is_subscribed: bool) -> Duration {
        let Some(busy) = self.refusal() else {
            return delay;
        };
        // The server does not announce the end of a lease or a cooldown.
        let mut limit = busy.expires_in.saturating_add(Duration::from_millis(1));
        // Only the head can get the lock, so a short lease must not make the whole queue poll fast.
        // A waiter that becomes the head is notified if the lock expires before its next poll. If
        // Redlock's nodes disagree, nobody may be the head.
        if !busy.is_head {
            limit = limit.max(match busy.occupant {
                Some(_) => POLL_INTERVAL,
                None => FAST_POLL_INTERVAL,
            });
        }
        // Another library's release or `EXPIRE` notifies nobody, so only a poll can discover it.
        let is_foreign =
            self.request.mode == Mode::Exclusive && busy.occupant == Some(Occupant::Anonymous);
        if !is_subscribed || (is_foreign && busy.is_head) || busy.lacks_ttl() {
            limit = limit.min(FAST_POLL_INTERVAL);
        }
        delay.min(limit)
    }

    /// Waits for a wakeup, and returns the most important one that has arrived.
    fn recv(&self, until: Instant) -> Result<Option<Wakeup>> {
        let Some(notifications) = &self.notifications else {
            return self.call.recv(&crossbeam_channel::never(), Some(until));
        };
        self.client.backend.listen(&self.request.keys);
        let wakeups = &notifications.receiver;
        let mut first = None;
        // The `Waiting` event interrupts the pause without causing a poll. During an outage, the
        // last reply is stale, so the event is left until the server refuses the lock again.
        if let Some(due) = self.call.notice_due()
            && let Some(busy) = self.refusal()
            && due < until
        {
            first = self.call.recv(wakeups, Some(due))?;
            let keys = &self.request.keys;
            // Whoever holds the gate of `lock_any` is only an earlier waiter.
            let obstacle = if self.request.is_internal {
                Obstacle::Set
            } else {
                Obstacle::Refusal(busy, self.request.mode)
            };
            let reason = || obstacle.describe();
            self.call.emit_if_due(keys, reason);
        }
        if first.is_none() {
            first = self.call.recv(wakeups, Some(until))?;
        }
        // One attempt answers all the wakeups so far, so none of them may cause another.
        let others = wakeups.try_iter().max();
        Ok(first.max(others))
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::with_waiter;
    use super::*;
    use crate::{Error, Wait};

    #[test]
    fn split_vote_is_retried_only_with_a_whole_io_timeout() -> Result<()> {
        with_waiter(Wait::immediate(), |waiter| {
            let io_timeout = waiter.client.backend.config.timeouts.io;
            let latest = waiter.cutoff.unwrap() - io_timeout;
            assert!(waiter.can_retry_at(waiter.call.deadline.started_at + io_timeout));
            assert!(waiter.can_retry_at(latest));
            assert!(!waiter.can_retry_at(latest + Duration::from_millis(1)));
        })
    }

    #[test]
    fn pause_ends_early_for_whatever_the_server_does_not_announce() -> Result<()> {
        let ms = Duration::from_millis;
        with_waiter(Wait::immediate(), |mut waiter| {
            for (occupant, is_head, expires_in, expected) in [
                (Occupant::Anonymous, true, ms(60_000), FAST_POLL_INTERVAL),
                (Occupant::Anonymous, false, ms(60_000), POLL_INTERVAL),
                (Occupant::Cooldown, true, ms(60_000), POLL_INTERVAL),
                (Occupant::Cooldown, false, ms(7), POLL_INTERVAL),
                (Occupant::Cooldown, true, ms(7), ms(8)),
            ] {
                let busy = Busy {
                    occupant: Some(occupant),
                    is_head,
                    expires_in,
                    queued_at: None,
                    sighting: None,
                };
                waiter.on_busy(busy).unwrap();
                assert_eq!(waiter.shorten(POLL_INTERVAL, true), expected);
                assert_eq!(waiter.shorten(ms(3), true), ms(3));
            }
            // This would hang if the pause ignored the expiry.
            assert!(matches!(waiter.sleep(ms(86_400_000)), Ok(None)));

            let outage = Error::unavailable("outage");
            waiter.on_failure(outage.into()).unwrap();
            assert_eq!(waiter.shorten(POLL_INTERVAL, true), POLL_INTERVAL);
        })
    }
}
