//! The quantities that a round measures. `method.md` defines them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The values are in the units that [`Metric::title`] shows.
pub(crate) type Measurement = BTreeMap<Metric, f64>;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Metric {
    Throughput,
    LongestWait,
    Latency,
    Fairness,
    ServerCpuPerLock,
    RequestsPerLock,
    CommandsPerLock,
    Connections,
    BytesLeftPerLock,
    Retention,
    Commands,
    ServerCpu,
}

impl Metric {
    pub(crate) fn higher_is_better(self) -> bool {
        matches!(self, Self::Throughput | Self::Fairness)
    }

    pub(crate) fn title(self) -> &'static str {
        match self {
            Self::Throughput => "Locks/s",
            Self::LongestWait => "Longest wait (ms)",
            Self::Latency => "Latency p50 (ms)",
            Self::Fairness => "Fairness",
            Self::ServerCpuPerLock => "Server CPU per lock (µs)",
            Self::RequestsPerLock => "Requests per lock",
            Self::CommandsPerLock => "Commands per lock",
            Self::Connections => "Connections",
            Self::BytesLeftPerLock => "Bytes left per lock",
            Self::Retention => "Left for (s)",
            Self::Commands => "Commands/s",
            Self::ServerCpu => "Server CPU (%)",
        }
    }
}
