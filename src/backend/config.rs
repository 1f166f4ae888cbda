//! The settings that all nodes of a client share.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{io, thread};

use scheduled_thread_pool::{OnPoolDropBehavior, ScheduledThreadPool};

use super::authority::Authority;
use super::budget::Timeouts;
use super::connection::CredentialsProvider;
use super::unsettled::Unsettled;
use crate::error::{Error, Result};
use crate::telemetry::Reporter;

/// The settings that apply to every node of a client.
#[derive(Clone)]
pub(crate) struct NodeConfig {
    pub(crate) timeouts: Timeouts,
    /// `None` unless the application has chosen one.
    pub(crate) pool_size: Option<u32>,
    /// Number of replicas that must acknowledge a lease.
    pub(crate) min_replicas: u32,
    /// Whether to acquire locks even on a server that may evict them.
    pub(crate) allow_eviction: bool,
    /// Whether writes also wait for every replica that is in sync.
    pub(crate) awaits_all_replicas: bool,
    /// The longest lease, if restarted nodes are quarantined.
    pub(crate) max_ttl: Option<Duration>,
    pub(crate) unsettled: Arc<Unsettled>,
    pub(crate) scheduler: Scheduler,
    pub(crate) reporter: Reporter,
    pub(crate) credentials: Option<CredentialsProvider>,
    pub(crate) address_mapping: AddressMapping,
    /// Set by a topology that announces its failovers, for its own nodes.
    pub(crate) authority: Option<Weak<dyn Authority>>,
}

impl NodeConfig {
    pub(super) fn with_authority(&self, authority: Weak<dyn Authority>) -> Self {
        Self {
            authority: Some(authority),
            ..self.clone()
        }
    }

    /// Returns how long a restarted node grants no locks.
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
        catch_unwind(AssertUnwindSafe(|| map(host, port))).map_err(|_| {
            Error::unavailable(format!("the mapping of {host}:{port} panicked"))
                .with_hint("make address_mapping handle every address that the servers announce")
        })
    }
}

/// The thread that all r2d2 pools of a client share.
#[derive(Clone)]
pub(crate) struct Scheduler(pub(super) Arc<ScheduledThreadPool>);

impl Scheduler {
    pub(crate) fn spawn() -> Result<Self> {
        // `ScheduledThreadPool` has no fallible constructor, and even a caught panic is printed. A
        // trial spawn avoids that unless another thread takes the last free slot in between.
        let trial = thread::Builder::new().spawn(|| ());
        let trial = trial.map_err(Error::spawn_failed)?;
        let _ = trial.join();
        let builder = ScheduledThreadPool::builder()
            .num_threads(1)
            // Otherwise, r2d2's next check for idle connections would outlive the client.
            .on_drop_behavior(OnPoolDropBehavior::DiscardPendingScheduled)
            .thread_name_pattern("leasehold-pool");
        catch_unwind(AssertUnwindSafe(|| Self(Arc::new(builder.build()))))
            .map_err(|_| Error::spawn_failed(io::ErrorKind::WouldBlock.into()))
    }
}
