//! Timeouts and cancellation for acquires.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::Receiver;

use crate::util::signal::Signal;

/// Specifies how long an acquire may block and how it can be cancelled.
///
/// | Constructor | While the lock is held | While Redis is unreachable |
/// |---|---|---|
/// | [`immediate`](Self::immediate) | Fails | Fails |
/// | [`for_duration`](Self::for_duration), [`until`](Self::until) | Waits until the deadline | Retries until the deadline |
/// | [`default`](Self::default) | Waits | Retries for about one TTL |
/// | [`forever`](Self::forever) | Waits | Retries |
///
/// # Examples
///
/// ```no_run
/// # fn main() -> leasehold::Result<()> {
/// use leasehold::{CancellationToken, Wait};
/// use std::time::Duration;
///
/// let client = leasehold::Client::open("redis://127.0.0.1/")?;
/// let stop = CancellationToken::new();
/// let wait = Wait::for_duration(Duration::from_secs(3)).cancelled_by(&stop);
/// let guard = client.mutex("lock:order:12345").lock_with(wait)?;
/// # drop(guard); Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct Wait {
    pub(crate) until: Until,
    pub(crate) cancellation: Option<CancellationToken>,
    pub(crate) outages: Outages,
    /// Ends the wait like a deadline, but never cuts a request short.
    pub(crate) obsolete_at: Option<Instant>,
    /// Whether a busy lock or a full server ends the wait, so that only an outage is retried.
    pub(crate) ends_at_refusal: bool,
    /// Cancels the wait on behalf of a batch that is ending.
    pub(crate) stop: Option<CancellationToken>,
}

/// How long a wait retries while the server is unavailable, unless its deadline comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outages {
    /// For the lock's outage limit, which is about one TTL.
    Limited,
    /// Indefinitely once the server has replied. Before that, for the lock's outage limit or
    /// `at_least`, whichever is longer.
    UnlimitedAfterContact {
        at_least: Duration,
    },
    Unlimited,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Until {
    /// A single attempt.
    Now,
    Forever,
    For(Duration),
    At(Instant),
}

impl Wait {
    /// Waits until the lock is available, and keeps retrying during an outage of any length.
    ///
    /// Use this for a standby in a leader election, which must still be waiting when the server
    /// returns. It also retries an address that is simply wrong, whereas [`Wait::default`] reports
    /// that as an error.
    ///
    /// The client's [`max_wait`](crate::ClientBuilder::max_wait) still applies. Permanent errors,
    /// such as [`AccessDenied`](crate::ErrorKind::AccessDenied), are returned immediately.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # fn main() -> leasehold::Result<()> {
    /// use leasehold::Wait;
    /// let client = leasehold::Client::open("redis://127.0.0.1/")?;
    /// let leader = client.mutex("importer").lock_with(Wait::forever())?;
    /// # drop(leader); Ok(()) }
    /// ```
    pub fn forever() -> Wait {
        Wait::new(Until::Forever, Outages::Unlimited)
    }

    /// Waits until `timeout` has passed since the start of the acquire, even during an outage.
    ///
    /// Like [`try_lock_for`](crate::Mutex::try_lock_for), the acquire can return late.
    pub fn for_duration(timeout: Duration) -> Wait {
        Wait::new(Until::For(timeout), Outages::Unlimited)
    }

    /// Waits until `deadline` is reached, even during an outage.
    pub fn until(deadline: Instant) -> Wait {
        Wait::new(Until::At(deadline), Outages::Unlimited)
    }

    /// Makes one attempt, as [`try_lock`](crate::Mutex::try_lock) does.
    ///
    /// A contended acquire fails with [`WouldBlock`](crate::ErrorKind::WouldBlock). It still blocks
    /// for the round trip to the server.
    pub fn immediate() -> Wait {
        Wait::new(Until::Now, Outages::Limited)
    }

    /// Does not wait for a holder or for a full server. Retries during an outage for as long as
    /// this wait or `outages` allows. It applies only to locks that queue on the server.
    pub(crate) fn until_refused(mut self, outages: Outages) -> Self {
        self.ends_at_refusal = true;
        if self.outages == Outages::Limited {
            self.outages = outages;
        }
        self
    }

    fn new(until: Until, outages: Outages) -> Wait {
        Wait {
            until,
            cancellation: None,
            outages,
            obsolete_at: None,
            ends_at_refusal: false,
            stop: None,
        }
    }

    /// Keeps retrying during an outage once the server has replied, and for `at_least` before that.
    pub(crate) fn retrying_after_contact(mut self, at_least: Duration) -> Self {
        if self.outages == Outages::Limited {
            self.outages = Outages::UnlimitedAfterContact { at_least };
        }
        self
    }

    /// Makes the acquire fail with [`Cancelled`](crate::ErrorKind::Cancelled) once `token` is
    /// cancelled.
    pub fn cancelled_by(mut self, token: &CancellationToken) -> Self {
        self.cancellation = Some(token.clone());
        self
    }

    /// Returns the effective deadline, or `None` if the wait is unbounded. A timeout that overflows
    /// `Instant` is treated as unbounded.
    pub(crate) fn deadline(&self, now: Instant, max_wait: Option<Duration>) -> Option<Instant> {
        let own = match self.until {
            Until::Now => Some(now),
            Until::Forever => None,
            Until::For(timeout) => now.checked_add(timeout),
            Until::At(deadline) => Some(deadline),
        };
        let cap = max_wait.and_then(|timeout| now.checked_add(timeout));
        match (own, cap) {
            (Some(a), Some(b)) => Some(a.min(b)),
            (a, b) => a.or(b),
        }
    }
}

impl Default for Wait {
    /// Waits until the lock is available, as [`lock`](crate::Mutex::lock) does.
    ///
    /// The acquire fails with [`Unavailable`](crate::ErrorKind::Unavailable) after an outage of one
    /// TTL, clamped to between 5 and 60 seconds. A [job](crate::Job::run) has longer limits. The
    /// client's [`max_wait`](crate::ClientBuilder::max_wait) applies too.
    fn default() -> Self {
        Wait::new(Until::Forever, Outages::Limited)
    }
}

impl From<Duration> for Wait {
    fn from(timeout: Duration) -> Self {
        Wait::for_duration(timeout)
    }
}

impl From<Instant> for Wait {
    fn from(deadline: Instant) -> Self {
        Wait::until(deadline)
    }
}

/// A token for cancelling acquires from another thread, for example during shutdown.
///
/// Clones share their state, and cancellation is permanent: every current and future acquire that
/// uses the token fails with [`Cancelled`](crate::ErrorKind::Cancelled). Locks that are already
/// held are unaffected.
///
/// A thread that is waiting for a lock wakes up immediately, but one that is waiting for a reply
/// from the server finishes that request first. This is usually brief: for the thread at the head
/// of the queue, it can take 100 ms plus one tick of the server's `hz` timer. If the server is
/// unresponsive, it can take as long as the client's connect and I/O timeouts.
///
/// # Examples
///
/// ```
/// use leasehold::CancellationToken;
/// let stop = CancellationToken::new();
/// let clone = stop.clone();
/// stop.cancel();
/// assert!(clone.is_cancelled());
/// ```
#[derive(Clone, Default)]
pub struct CancellationToken(pub(crate) Arc<Signal>);

impl CancellationToken {
    /// Creates a token that has not been cancelled.
    pub fn new() -> CancellationToken {
        CancellationToken::default()
    }

    /// Cancels all acquires that use this token. Further calls have no effect.
    ///
    /// This method is not async-signal-safe, so do not call it directly from a signal handler.
    pub fn cancel(&self) {
        self.0.send();
    }

    /// Returns `true` if the token has been cancelled.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.0.is_sent()
    }

    /// Blocks the current thread until the token is cancelled or `timeout` elapses. Returns `true`
    /// if it has been cancelled.
    ///
    /// Use this instead of [`thread::sleep`](std::thread::sleep) in a loop that must stop promptly.
    /// To wake up for a lost lock as well, select on [`cancelled`](Self::cancelled).
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # fn send_reminders() {}
    /// # let stop = leasehold::CancellationToken::new();
    /// use std::time::Duration;
    ///
    /// while !stop.wait_timeout(Duration::from_secs(60)) {
    ///     send_reminders();
    /// }
    /// ```
    pub fn wait_timeout(&self, timeout: Duration) -> bool {
        let _ = self.cancelled().recv_timeout(timeout);
        self.is_cancelled()
    }

    /// Returns a channel that disconnects when the token is cancelled, for use in `select!`.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use leasehold::crossbeam_channel::select;
    /// # let client = leasehold::Client::open("redis://127.0.0.1/")?;
    /// # let stop = leasehold::CancellationToken::new();
    ///
    /// # fn send_reminders() {}
    /// // Work once a minute until shutdown, unless the lock is lost first.
    /// let leader = client.mutex("leader").lock()?;
    /// loop {
    ///     leader.check()?;
    ///     send_reminders();
    ///     select! {
    ///         recv(stop.cancelled()) -> _ => break,
    ///         recv(leader.lease().ended()) -> _ => {}
    ///         default(std::time::Duration::from_secs(60)) => {}
    ///     }
    /// }
    /// leader.unlock()?;
    /// # Ok::<(), leasehold::Error>(())
    /// ```
    #[must_use]
    pub fn cancelled(&self) -> &Receiver<!> {
        &self.0.receiver
    }
}

impl fmt::Debug for CancellationToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CancellationToken")
            .field("is_cancelled", &self.is_cancelled())
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_timeout_sleeps_until_the_timeout_or_the_cancellation() {
        let token = CancellationToken::new();
        let timeout = Duration::from_millis(20);
        let start = Instant::now();
        assert!(!token.wait_timeout(timeout));
        assert!(start.elapsed() >= timeout);

        std::thread::scope(|scope| {
            let sleepers = [(); 2].map(|()| scope.spawn(|| token.wait_timeout(Duration::MAX)));
            token.clone().cancel();
            for sleeper in sleepers {
                assert!(sleeper.join().unwrap());
            }
        });
        assert!(token.wait_timeout(Duration::ZERO));
    }

    #[test]
    fn cancellation_is_selectable_from_then_on() {
        let token = CancellationToken::new();
        let is_ready = || {
            crossbeam_channel::select! {
                recv(token.cancelled()) -> _ => true,
                default => false,
            }
        };
        assert!(!is_ready());
        token.clone().cancel();
        for _ in 0..2 {
            assert!(is_ready());
        }
    }

    #[test]
    fn overflowing_timeout_means_forever() {
        let wait = Wait::for_duration(Duration::MAX);
        assert!(wait.deadline(Instant::now(), None).is_none());
        assert!(
            wait.deadline(Instant::now(), Some(Duration::from_secs(1)))
                .is_some()
        );
    }
}
