//! Per-node settings and time budgets.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, io, thread};

use scheduled_thread_pool::ScheduledThreadPool;

use super::credentials::CredentialsProvider;
use crate::error::{Error, Result};

/// The settings that apply to every node of a client.
#[derive(Clone, Debug)]
pub(crate) struct NodeConfig {
    pub(crate) timeouts: Timeouts,
    pub(crate) pool_size: u32,
    /// Number of replicas that must acknowledge a lease.
    pub(crate) min_replicas: u32,
    /// The longest lease, if restarted nodes are quarantined.
    pub(crate) max_ttl: Option<Duration>,
    pub(crate) scheduler: Scheduler,
    pub(crate) credentials: Option<CredentialsProvider>,
    pub(crate) address_mapping: AddressMapping,
}

impl NodeConfig {
    /// Returns how long a restarted node refuses to grant locks.
    pub(crate) fn quarantine(&self) -> Option<Duration> {
        self.max_ttl.map(|max| max + Duration::from_secs(60))
    }
}

type MapAddress = dyn Fn(&str, u16) -> (String, u16) + Send + Sync;

/// Translates the addresses that a cluster or sentinels announce.
#[derive(Clone, Default)]
pub(crate) struct AddressMapping(pub(crate) Option<Arc<MapAddress>>);

impl AddressMapping {
    /// Contains a panic, which would otherwise kill a watchdog or the background worker.
    pub(super) fn apply(&self, host: &str, port: u16) -> Result<(String, u16)> {
        let Some(map) = &self.0 else {
            return Ok((host.to_owned(), port));
        };
        catch_unwind(AssertUnwindSafe(|| map(host, port)))
            .map_err(|_| Error::unavailable(format!("the mapping of {host}:{port} panicked")))
    }
}

impl fmt::Debug for AddressMapping {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AddressMapping")
    }
}

/// The thread that all r2d2 pools of a client share.
#[derive(Clone)]
pub(crate) struct Scheduler(pub(super) Arc<ScheduledThreadPool>);

impl Scheduler {
    pub(crate) fn spawn() -> Result<Self> {
        // `ScheduledThreadPool` panics if it cannot spawn, so check first. Probing for two threads
        // leaves room even if the kernel has not reaped the last one yet.
        let inner = || {
            thread::Builder::new()
                .spawn(|| ())
                .map(|thread| drop(thread.join()))
        };
        thread::Builder::new()
            .spawn(inner)
            .and_then(|outer| outer.join().expect("the probe does not panic"))
            .map_err(Error::spawn_failed)?;
        let builder = ScheduledThreadPool::builder()
            .num_threads(1)
            .thread_name_pattern("leasehold-pool");
        catch_unwind(AssertUnwindSafe(|| Self(Arc::new(builder.build()))))
            .map_err(|_| Error::spawn_failed(io::ErrorKind::WouldBlock.into()))
    }
}

impl fmt::Debug for Scheduler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Scheduler")
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    /// For connecting, including authentication.
    pub(crate) connect: Duration,
    /// For one round trip.
    pub(crate) io: Duration,
}

impl Timeouts {
    /// Starts a budget for one round trip, plus either connecting or a second round trip.
    pub(crate) fn budget(self) -> Budget {
        self.budget_with_io(self.io)
    }

    /// Like [`budget`](Self::budget), with a different timeout for each round trip.
    pub(crate) fn budget_with_io(self, io: Duration) -> Budget {
        Budget {
            configured: self,
            timeouts: Self { io, ..self },
            deadline: Instant::now() + io + io.max(self.connect),
        }
    }

    /// Starts a budget of at most `max` per round trip, and twice that in total.
    pub(crate) fn budget_within(self, max: Duration) -> Budget {
        self.budget_with_io(self.io.min(max))
            .capped_at(Instant::now() + 2 * max)
    }
}

/// The time available for one operation, including discovery, checkout, connecting and retries.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Budget {
    /// The client's settings, which `timeouts` may shorten.
    configured: Timeouts,
    timeouts: Timeouts,
    deadline: Instant,
}

impl Budget {
    pub(crate) fn capped_at(self, deadline: Instant) -> Self {
        Self {
            deadline: self.deadline.min(deadline),
            ..self
        }
    }

    /// Allows at least `total` for the operation, without lengthening any round trip.
    pub(crate) fn extended_to(self, total: Duration) -> Self {
        Self {
            deadline: self.deadline.max(Instant::now() + total),
            timeouts: Timeouts {
                connect: self.connect_timeout(),
                ..self.timeouts
            },
            ..self
        }
    }

    /// Returns how long to wait for a pooled connection, leaving time for a round trip if possible.
    pub(crate) fn checkout_timeout(self) -> Duration {
        self.remaining()
            .saturating_sub(self.timeouts.io)
            .max(self.io_timeout())
    }

    /// Starts over with the same timeouts.
    pub(crate) fn restarted(self) -> Self {
        Self {
            configured: self.configured,
            ..self.timeouts.budget()
        }
    }

    /// Starts over with at least `min` for each step, unless the configured timeouts are shorter.
    pub(super) fn restarted_with_at_least(self, min: Duration) -> Self {
        let timeouts = Timeouts {
            connect: self.timeouts.connect.max(min.min(self.configured.connect)),
            io: self.timeouts.io.max(min.min(self.configured.io)),
        };
        Self { timeouts, ..self }.restarted()
    }

    /// Returns the timeout of one round trip, however much of the budget is left.
    pub(super) fn round_trip(self) -> Duration {
        self.timeouts.io
    }

    /// Takes half of the remaining time, so that an unresponsive node leaves time for the next.
    pub(crate) fn half(self) -> Self {
        self.capped_at(Instant::now() + self.remaining() / 2)
    }

    pub(crate) fn deadline(self) -> Instant {
        self.deadline
    }

    pub(crate) fn remaining(self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    pub(crate) fn io_timeout(self) -> Duration {
        self.timeouts.io.min(self.remaining())
    }

    pub(crate) fn connect_timeout(self) -> Duration {
        self.timeouts.connect.min(self.remaining())
    }

    /// Whether a request would get the configured timeout. Missing a shorter one proves nothing.
    pub(super) fn has_full_io_timeout(self) -> bool {
        self.io_timeout() >= self.configured.io
    }
}
