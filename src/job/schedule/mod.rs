//! Maps the caller's wall clock to an occurrence of a scheduled job.
#![allow(clippy::disallowed_methods, reason = "schedules follow the wall clock")]

#[cfg(feature = "cron")]
pub(crate) mod cron;
#[cfg(all(test, unix, feature = "cron", feature = "testing"))]
mod fleet_tests;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use crate::error::{Error, Result};
use crate::options::check_duration;
use crate::protocol::Occurrence;

/// The end of the year 9999, which Lua can still represent exactly in milliseconds.
const MAX_UNIX_MILLIS: u64 = 253_402_300_800_000;
/// How early a call may be, because Kubernetes fires on another node's clock.
const MAX_EARLY_START: Duration = Duration::from_secs(5);

#[derive(Clone, Debug)]
pub(crate) enum Schedule {
    Periodic {
        period: Duration,
        /// `None` if calls may start at any point in the period.
        offset: Option<Duration>,
    },
    /// Like every other option, an invalid expression is reported on use.
    #[cfg(feature = "cron")]
    Cron(Result<cron::Crontab>),
    Explicit {
        time: SystemTime,
        next: SystemTime,
    },
}

impl Schedule {
    /// Returns the occurrence that a call belongs to, and how long the call must wait for it.
    pub(crate) fn current(&self) -> Result<(Occurrence, Duration)> {
        let now = SystemTime::now();
        let occurrence = self.occurrence(now)?;
        // An explicit occurrence may be any distance ahead, and the server decides if it is valid.
        if matches!(self, Self::Explicit { .. }) {
            return Ok((occurrence, Duration::ZERO));
        }
        let early = from_unix_millis(occurrence.time).duration_since(now);
        Ok((occurrence, early.unwrap_or_default()))
    }

    /// Returns `true` for a bare period, which does not say when in the period the calls start.
    pub(crate) fn starts_any_time(&self) -> bool {
        matches!(self, Self::Periodic { offset: None, .. })
    }

    /// Returns what identifies a cron schedule, whatever its time zone.
    pub(crate) fn crontab_id(&self) -> Option<Arc<str>> {
        match self {
            #[cfg(feature = "cron")]
            Self::Cron(Ok(crontab)) => Some(crontab.id().into()),
            _ => None,
        }
    }

    /// Returns what identifies the time zone of a cron schedule.
    pub(crate) fn zone_id(&self) -> Option<Arc<str>> {
        match self {
            #[cfg(feature = "cron")]
            Self::Cron(Ok(crontab)) => Some(crontab.zone_id(jiff::Timestamp::now()).into()),
            _ => None,
        }
    }

    pub(crate) fn next(&self) -> Result<SystemTime> {
        Ok(from_unix_millis(self.latest(SystemTime::now())?.next))
    }

    /// Returns the occurrence that a call at `now` belongs to: the latest, or the next if it is
    /// imminent.
    fn occurrence(&self, now: SystemTime) -> Result<Occurrence> {
        let latest = self.latest(now)?;
        let interval = Duration::from_millis(latest.next - latest.time);
        let next = from_unix_millis(latest.next);
        if now + MAX_EARLY_START.min(interval / 10) >= next {
            self.latest(next)
        } else {
            Ok(latest)
        }
    }

    /// Returns the latest occurrence at or before `now`. An explicit one does not depend on `now`.
    fn latest(&self, now: SystemTime) -> Result<Occurrence> {
        let invalid = |option, message| Error::invalid(message).for_option(option);
        let out_of_range = || invalid("occurrence", "not between 1970 and 9999");
        let unix_millis = |time: SystemTime| {
            let millis = time
                .duration_since(SystemTime::UNIX_EPOCH)
                .ok()?
                .as_millis();
            u64::try_from(millis)
                .ok()
                .filter(|millis| *millis < MAX_UNIX_MILLIS)
        };
        match *self {
            Self::Periodic { period, offset } => {
                check_duration("period", period)?;
                let offset = offset.unwrap_or_default();
                if offset >= period {
                    return Err(invalid("offset", "must be less than the period"));
                }
                if [period, offset]
                    .iter()
                    .any(|part| part.subsec_nanos() % 1_000_000 != 0)
                {
                    return Err(invalid(
                        "period",
                        "the period and offset must be whole milliseconds",
                    ));
                }
                let period = period.as_millis() as u64;
                let offset = offset.as_millis() as u64;
                let elapsed = unix_millis(now)
                    .and_then(|now| now.checked_sub(offset))
                    .ok_or_else(out_of_range)?;
                let time = elapsed - elapsed % period + offset;
                Ok(Occurrence {
                    time,
                    next: time + period,
                })
            }
            #[cfg(feature = "cron")]
            Self::Cron(ref crontab) => {
                let now = unix_millis(now).ok_or_else(out_of_range)?;
                let latest = crontab.as_ref().map_err(Error::clone)?.latest(now);
                latest.ok_or_else(|| invalid("cron", "the schedule never fires"))
            }
            Self::Explicit { time, next } => match unix_millis(time).zip(unix_millis(next)) {
                Some((time, next)) if time < next => Ok(Occurrence { time, next }),
                Some(_) => Err(invalid("occurrence", "must be earlier than the next one")),
                None => Err(out_of_range()),
            },
        }
    }
}

impl Occurrence {
    pub(crate) fn until_next(self) -> Duration {
        from_unix_millis(self.next)
            .duration_since(SystemTime::now())
            .unwrap_or_default()
    }
}

pub(crate) fn from_unix_millis(millis: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(millis.min(MAX_UNIX_MILLIS))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;

    fn periodic(period: u64, offset: u64) -> Schedule {
        Schedule::Periodic {
            period: Duration::from_millis(period),
            offset: Some(Duration::from_millis(offset)),
        }
    }

    #[test]
    fn occurrence_includes_its_start_and_excludes_its_end() {
        for (now, time) in [
            (27 * HOUR - 1, 3 * HOUR),
            (27 * HOUR, 27 * HOUR),
            (33 * HOUR, 27 * HOUR),
            (51 * HOUR, 51 * HOUR),
        ] {
            let occurrence = periodic(24 * HOUR, 3 * HOUR).latest(from_unix_millis(now));
            assert_eq!(
                occurrence.unwrap(),
                Occurrence {
                    time,
                    next: time + 24 * HOUR
                }
            );
        }
    }

    #[test]
    fn early_start_is_limited_to_five_seconds_and_a_tenth_of_the_period() {
        for (period, start, time) in [
            (300_000, 0, 0),
            (300_000, 294_999, 0),
            (300_000, 295_000, 300_000),
            (10_000, 8_999, 0),
            (10_000, 9_000, 10_000),
            (10_000, 10_001, 10_000),
        ] {
            let occurrence = periodic(period, 0).occurrence(from_unix_millis(start));
            let next = time + period;
            assert_eq!(occurrence.unwrap(), Occurrence { time, next });
        }
    }

    #[test]
    fn invalid_schedules_name_their_option() {
        let now = from_unix_millis(100 * HOUR);
        for (schedule, option) in [
            (periodic(0, 0), "period"),
            (periodic(HOUR, HOUR), "offset"),
            (
                Schedule::Explicit {
                    time: now,
                    next: now,
                },
                "occurrence",
            ),
        ] {
            assert_eq!(schedule.occurrence(now).unwrap_err().option(), Some(option));
        }
    }
}
