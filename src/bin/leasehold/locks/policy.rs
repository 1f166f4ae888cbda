//! How long a run may wait for its lock, and how long it may hold it.

use std::time::{Duration, Instant};

use leasehold::__private::MAX_DURATION;
use leasehold::{LockOptions, Wait};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WaitPolicy {
    NonBlocking,
    Until(Instant),
    Blocking,
}

impl WaitPolicy {
    pub(crate) fn has_time_left(self) -> bool {
        match self {
            Self::NonBlocking => false,
            Self::Until(deadline) => Instant::now() < deadline,
            Self::Blocking => true,
        }
    }
}

impl From<WaitPolicy> for Wait {
    fn from(policy: WaitPolicy) -> Self {
        match policy {
            WaitPolicy::NonBlocking => Wait::immediate(),
            WaitPolicy::Until(deadline) => Wait::until(deadline),
            WaitPolicy::Blocking => Wait::default(),
        }
    }
}

#[derive(Clone, Copy)]
pub(crate) struct HoldPolicy {
    pub(crate) at_least: Option<Duration>,
    pub(crate) limit: Option<HoldLimit>,
}

#[derive(Clone, Copy)]
pub(crate) enum HoldLimit {
    FixedLease(Duration),
    MaxHold(Duration),
}

impl HoldPolicy {
    pub(crate) fn options(self) -> LockOptions {
        match self.limit {
            Some(HoldLimit::FixedLease(lease)) => self.cooldown().fixed_lease(lease),
            Some(HoldLimit::MaxHold(max)) if max <= MAX_DURATION => self.cooldown().max_hold(max),
            _ => self.cooldown(),
        }
    }

    /// Returns options for a lease that is renewed indefinitely. The length of a fixed lease
    /// becomes its TTL, so that a crash blocks others for no longer than the user has asked.
    pub(crate) fn options_without_limit(self) -> LockOptions {
        match self.limit {
            Some(HoldLimit::FixedLease(lease)) => self.cooldown().ttl(lease),
            _ => self.cooldown(),
        }
    }

    fn cooldown(self) -> LockOptions {
        match self.at_least {
            Some(duration) => LockOptions::new().hold_at_least(duration),
            None => LockOptions::new(),
        }
    }
}
