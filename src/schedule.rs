//! Maps the caller's wall clock to an occurrence of a scheduled job.

use std::time::{Duration, SystemTime};

use crate::error::{Error, Result};
use crate::options::check_duration;

/// The end of the year 9999, which Lua can still represent exactly in milliseconds.
const MAX_UNIX_MILLIS: u64 = 253_402_300_800_000;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Schedule {
    Periodic { period: Duration, offset: Duration },
    Explicit { time: SystemTime, next: SystemTime },
}

/// A scheduled time and its successor, in Unix milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Occurrence {
    pub(crate) time: u64,
    pub(crate) next: u64,
}

impl Schedule {
    pub(crate) fn current_occurrence(self) -> Result<Occurrence> {
        self.occurrence(SystemTime::now())
    }

    /// Returns the latest occurrence at or before `now`.
    fn occurrence(self, now: SystemTime) -> Result<Occurrence> {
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
        match self {
            Self::Periodic { period, offset } => {
                check_duration("period", period)?;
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
                let (period, offset) = (period.as_millis() as u64, offset.as_millis() as u64);
                let elapsed = unix_millis(now)
                    .and_then(|now| now.checked_sub(offset))
                    .ok_or_else(out_of_range)?;
                let time = elapsed - elapsed % period + offset;
                Ok(Occurrence {
                    time,
                    next: time + period,
                })
            }
            Self::Explicit { time, next } => match unix_millis(time).zip(unix_millis(next)) {
                Some((time, next)) if time < next => Ok(Occurrence { time, next }),
                Some(_) => Err(invalid(
                    "occurrence",
                    "an occurrence must precede its successor",
                )),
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
            offset: Duration::from_millis(offset),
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
            let occurrence = periodic(24 * HOUR, 3 * HOUR).occurrence(from_unix_millis(now));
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
