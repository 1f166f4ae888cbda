//! Serializes durations and timestamps as fractional seconds.

use std::time::{Duration, SystemTime};

use serde::{Serialize, Serializer};

pub(crate) fn duration<S: Serializer>(
    duration: &Option<Duration>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    duration
        .map(|duration| duration.as_secs_f64())
        .serialize(serializer)
}

/// Serializes a `SystemTime`, or an optional one, as Unix time.
pub(crate) fn timestamp<S: Serializer>(
    time: &(impl Into<Option<SystemTime>> + Copy),
    serializer: S,
) -> Result<S::Ok, S::Error> {
    duration(
        &(*time)
            .into()
            .and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok()),
        serializer,
    )
}
