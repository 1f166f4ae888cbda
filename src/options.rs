//! Per-lock options and their limits.

use std::sync::Arc;
use std::time::Duration;

use crate::error::{Error, Result};

const MIN_DURATION: Duration = Duration::from_millis(50);
pub(crate) const MAX_DURATION: Duration = Duration::from_secs(365 * 24 * 3600);
pub(crate) const MAX_LABEL_LEN: usize = 128;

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

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LockOptions {
    pub(crate) lease: LeasePolicy,
    /// A release before this much time has passed starts a cooldown for the remainder.
    pub(crate) hold_at_least: Option<Duration>,
    pub(crate) label: Option<Arc<str>>,
}

impl LockOptions {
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
            let message =
                format!("hold_at_least is {min:?}; it must be positive and at most 365 days");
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
    let message = format!("{option} is {value:?}; it must be between 50 ms and 365 days");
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
        format!("{option} has {} bytes; the limit is {max_len}", text.len())
    } else if text.chars().any(char::is_control) {
        format!("{option} contains control characters")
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
