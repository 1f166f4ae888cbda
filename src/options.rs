//! Per-lock options and their limits.

use std::sync::Arc;
use std::time::Duration;

use crate::error::{Error, Result};
#[cfg(doc)]
use crate::inspect::LockInfo;
use crate::protocol::LockKind;
#[cfg(doc)]
use crate::{ClientBuilder, ErrorKind, Lease, Mutex, MutexGuard, Semaphore};

const MIN_DURATION: Duration = Duration::from_millis(50);
/// The limit on the duration of an option, such as a TTL or `max_hold`.
pub const MAX_DURATION: Duration = Duration::from_secs(365 * 24 * 3600);
/// The limit on the length of a label, in bytes.
pub const MAX_LABEL_LEN: usize = 128;

/// Options for one lock handle, such as its TTL.
///
/// Pass them to [`Mutex::with_options`], or to the same method of any other primitive. An option
/// that you do not set keeps the handle's current value, which starts out as the client's default.
///
/// Options are validated when you acquire the lock. If one is invalid, the acquire fails with
/// [`ErrorKind::InvalidOptions`] without contacting Redis.
///
/// # Examples
///
/// ```
/// # let server = leasehold::testing::Server::start()?;
/// # let client = server.client();
/// use leasehold::LockOptions;
/// use std::time::Duration;
///
/// // Recover from a crash within ten seconds, and from a hang within an hour.
/// let options = LockOptions::new()
///     .ttl(Duration::from_secs(10))
///     .max_hold(Duration::from_secs(3600));
///
/// let _index = client.mutex("index").with_options(options.clone()).lock()?;
/// let _upload = client.semaphore("uploads", 5).with_options(options).acquire()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use = "options have no effect until they are passed to `with_options`"]
pub struct LockOptions {
    length: Option<Length>,
    max_hold: Option<Duration>,
    hold_at_least: Option<Duration>,
    label: Option<Arc<str>>,
}

/// The two mutually exclusive ways to set the length of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Length {
    Renewed(Duration),
    Fixed(Duration),
}

impl LockOptions {
    /// Creates an empty set of options.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the TTL, which bounds how long a crashed holder keeps the lock.
    ///
    /// The TTL does not limit how long you can hold the lock, because the watchdog renews the lease
    /// every third of the TTL. A shorter TTL speeds up crash recovery, while a longer one tolerates
    /// longer pauses and outages.
    ///
    /// Must be between 50 ms and 365 days. Defaults to [`ClientBuilder::ttl`]. Replaces an
    /// earlier [`fixed_lease`](Self::fixed_lease).
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.length = Some(Length::Renewed(ttl));
        self
    }

    /// Disables renewal, so that a holder loses the lock after `lease`.
    ///
    /// A critical section that outlasts its lease can overlap with the next one. Use
    /// [`Lease::extend`] if you need more time.
    ///
    /// For a lock that simply expires, even if you drop its guard, pass the same duration to
    /// [`hold_at_least`](Self::hold_at_least). Such a lock also outlasts a crash, but calling
    /// [`Lease::abandon`] or [`Client::exit`](crate::Client::exit) while you hold it frees it
    /// early.
    ///
    /// Must be between 50 ms and 365 days. Replaces an earlier [`ttl`](Self::ttl).
    pub fn fixed_lease(mut self, lease: Duration) -> Self {
        self.length = Some(Length::Fixed(lease));
        self
    }

    /// Sets a maximum hold time, so that a hung holder loses the lock after `max`.
    ///
    /// Without this option, the watchdog keeps renewing the lease even if the thread that holds the
    /// lock is stuck. The holder is not interrupted when its time is up, but [`Lease::check`] fails
    /// from then on.
    ///
    /// Must be between 50 ms and 365 days, and cannot be combined with
    /// [`fixed_lease`](Self::fixed_lease). There is no limit by default.
    pub fn max_hold(mut self, max: Duration) -> Self {
        self.max_hold = Some(max);
        self
    }

    /// Keeps others from acquiring the lock for at least `duration` after each acquisition.
    ///
    /// Use this to keep a short task from running again too soon. If you release the lock earlier,
    /// the release returns without waiting, but nobody can acquire the lock for the remaining time.
    /// That time is called the *cooldown*. To release without one, call
    /// [`MutexGuard::release_unused`].
    ///
    /// The effect depends on the kind of lock:
    ///
    /// - A mutex or a write lock has a cooldown only after a release, not if its holder crashes or
    ///   loses the lock. The cooldown of a write lock keeps out readers too.
    /// - A permit stays in use for `duration` even if its holder crashes, which turns a
    ///   [`Semaphore`] into a [rate limiter](Semaphore#rate-limiting).
    /// - Read locks ignore this option, and jobs and shared values reject it.
    ///
    /// Must be nonzero and at most 365 days. Disabled by default.
    ///
    /// # Examples
    ///
    /// ```
    /// # let server = leasehold::testing::Server::start()?;
    /// # let client = server.client();
    /// # fn send_reminder() {}
    /// use leasehold::{BusyAsNone, LockOptions};
    /// use std::time::Duration;
    ///
    /// let options = LockOptions::new().hold_at_least(Duration::from_secs(60));
    /// let mutex = client.mutex("reminder").with_options(options);
    /// if let Some(guard) = mutex.try_lock().busy_as_none()? {
    ///     send_reminder();
    ///     guard.unlock()?;
    /// }
    ///
    /// // Hosts whose schedulers fire up to a minute late skip the job.
    /// assert!(mutex.try_lock().busy_as_none()?.is_none());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[doc(alias("per", "rate_limit"))]
    pub fn hold_at_least(mut self, duration: Duration) -> Self {
        self.hold_at_least = Some(duration);
        self
    }

    /// Sets the label that identifies the holder in [`LockInfo::holders`].
    ///
    /// Overrides [`ClientBuilder::label`]. Must be at most 128 bytes long and contain no control
    /// characters.
    ///
    /// # Examples
    ///
    /// ```
    /// # let server = leasehold::testing::Server::start()?;
    /// # let client = server.client();
    /// use leasehold::LockOptions;
    ///
    /// // The leader publishes its address.
    /// let options = LockOptions::new().label("10.0.0.7:8080");
    /// let _guard = client.mutex("leader").with_options(options).lock()?;
    ///
    /// // Followers look it up.
    /// let info = client.mutex("leader").inspect()?;
    /// let address = info.holders.first().and_then(|holder| holder.label.as_deref());
    /// assert_eq!(address, Some("10.0.0.7:8080"));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn label(mut self, label: impl AsRef<str>) -> Self {
        self.label = Some(label.as_ref().into());
        self
    }

    /// Overwrites the options that are set in `other`.
    pub(crate) fn merge(&mut self, other: Self) {
        self.length = other.length.or(self.length);
        self.max_hold = other.max_hold.or(self.max_hold);
        self.hold_at_least = other.hold_at_least.or(self.hold_at_least);
        self.label = other.label.or(self.label.take());
    }

    /// Fills in the client's defaults, and rejects options that conflict with each other or with
    /// the `kind` of lock.
    pub(crate) fn resolve(&self, defaults: &LeaseOptions, kind: LockKind) -> Result<LeaseOptions> {
        let length = self.length.unwrap_or(Length::Renewed(defaults.lease.ttl()));
        let lease = match (length, self.max_hold) {
            (Length::Renewed(ttl), max_hold) => LeasePolicy::Renewed { ttl, max_hold },
            (Length::Fixed(lease), None) => LeasePolicy::Fixed(lease),
            (Length::Fixed(_), Some(_)) => {
                let message = "a fixed lease cannot have a maximum hold time";
                return Err(Error::invalid(message).for_option("max_hold"));
            }
        };
        let supports_cooldown = matches!(
            kind,
            LockKind::Mutex | LockKind::RwLock | LockKind::Semaphore
        );
        if self.hold_at_least.is_some() && !supports_cooldown {
            let message = "applies only to mutexes, write locks and semaphores";
            return Err(Error::invalid(message).for_option("hold_at_least"));
        }
        Ok(LeaseOptions {
            lease,
            hold_at_least: self.hold_at_least,
            label: self.label.clone().or_else(|| defaults.label.clone()),
        })
    }
}

/// How long a lease lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeasePolicy {
    Renewed {
        ttl: Duration,
        max_hold: Option<Duration>,
    },
    Fixed(Duration),
}

impl LeasePolicy {
    pub(crate) fn ttl(self) -> Duration {
        let (Self::Renewed { ttl, .. } | Self::Fixed(ttl)) = self;
        ttl
    }

    pub(crate) fn max_hold(self) -> Option<Duration> {
        match self {
            Self::Renewed { max_hold, .. } => max_hold,
            Self::Fixed(_) => None,
        }
    }

    /// Returns the TTL to request when acquiring.
    pub(crate) fn initial_ttl(self) -> Duration {
        self.max_hold()
            .map_or(self.ttl(), |max| max.min(self.ttl()))
    }

    /// Limits a round trip so that several attempts fit into one lease.
    pub(crate) fn max_round_trip(self) -> Duration {
        self.ttl() / 6
    }

    /// Returns how long an outage may last before it fails a wait without a timeout.
    pub(crate) fn max_outage(self) -> Duration {
        self.ttl()
            .clamp(Duration::from_secs(5), Duration::from_secs(60))
    }
}

/// The options in effect for one acquisition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LeaseOptions {
    pub(crate) lease: LeasePolicy,
    /// A release before this much time has passed starts a cooldown for the remainder.
    pub(crate) hold_at_least: Option<Duration>,
    pub(crate) label: Option<Arc<str>>,
}

impl LeaseOptions {
    pub(crate) fn validate(&self, max_ttl: Option<Duration>) -> Result<()> {
        match self.lease {
            LeasePolicy::Renewed { ttl, .. } => check_duration("ttl", ttl)?,
            LeasePolicy::Fixed(lease) => check_duration("lease", lease)?,
        }
        if let Some(max) = self.lease.max_hold() {
            check_duration("max_hold", max)?;
        }
        if let Some(min) = self.hold_at_least
            && (min.is_zero() || min > MAX_DURATION)
        {
            let message = format!("must be positive and at most 365 days, but is {min:?}");
            return Err(Error::invalid(message).for_option("hold_at_least"));
        }
        check_text("label", self.label.as_deref().unwrap_or(""), MAX_LABEL_LEN)?;
        check_max_ttl(
            self.lease.ttl().max(self.hold_at_least.unwrap_or_default()),
            max_ttl,
        )
    }
}

pub(crate) fn check_duration(option: &'static str, value: Duration) -> Result<()> {
    if (MIN_DURATION..=MAX_DURATION).contains(&value) {
        return Ok(());
    }
    let message = format!("{value:?} is not between 50 ms and 365 days");
    Err(Error::invalid(message).for_option(option))
}

/// Rejects a lease that could outlast a node's restart quarantine.
pub(crate) fn check_max_ttl(lease: Duration, max_ttl: Option<Duration>) -> Result<()> {
    let Some(max) = max_ttl.filter(|max| lease > *max) else {
        return Ok(());
    };
    let message = format!("a lease of {lease:?} exceeds the maximum TTL of {max:?}");
    Err(Error::invalid(message).for_option("max_ttl"))
}

pub(crate) fn check_text(option: &'static str, text: &str, max_len: usize) -> Result<()> {
    let message = if text.len() > max_len {
        format!("has {} bytes; the limit is {max_len}", text.len())
    } else if text.chars().any(char::is_control) {
        "contains control characters".into()
    } else {
        return Ok(());
    };
    Err(Error::invalid(message).for_option(option))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_limits_are_inclusive() {
        for invalid in [Duration::ZERO, Duration::from_millis(49), Duration::MAX] {
            assert_eq!(
                check_duration("ttl", invalid).unwrap_err().option(),
                Some("ttl")
            );
        }
        check_duration("ttl", MIN_DURATION).unwrap();
        check_duration("ttl", MAX_DURATION).unwrap();
    }
}
