//! The settings that all nodes of a client share.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Weak};
use std::{io, thread};

use scheduled_thread_pool::{OnPoolDropBehavior, ScheduledThreadPool};

use super::authority::Authority;
use super::budget::Timeouts;
use super::connection::{CredentialsProvider, Tls};
use crate::error::{Error, Result};
use crate::telemetry::Reporter;

/// The settings that apply to every node of a client.
#[derive(Clone)]
pub(crate) struct Config {
    pub(crate) timeouts: Timeouts,
    /// `None` unless the application has chosen one.
    pub(crate) pool_size: Option<u32>,
    /// Number of replicas that must acknowledge a write.
    pub(crate) min_replicas: u32,
    /// Whether to skip the check for a server that may evict keys.
    pub(crate) allow_eviction: bool,
    /// Whether writes also wait for every replica that is in sync.
    pub(crate) awaits_all_replicas: bool,
    pub(super) access: Arc<Access>,
    pub(super) reporter: Reporter,
    /// The thread that all r2d2 pools share.
    pub(super) scheduler: Arc<ScheduledThreadPool>,
    /// Set by a topology that announces its failovers, for its own nodes.
    pub(super) authority: Option<Weak<dyn Authority>>,
}

impl Config {
    /// Returns the settings of a client that waits for no replicas.
    pub(crate) fn new(timeouts: Timeouts, access: Access, reporter: Reporter) -> Result<Self> {
        Ok(Self {
            timeouts,
            pool_size: None,
            min_replicas: 0,
            allow_eviction: false,
            awaits_all_replicas: false,
            access: Arc::new(access),
            reporter,
            scheduler: spawn_scheduler()?,
            authority: None,
        })
    }

    pub(super) fn with_authority(&self, authority: Weak<dyn Authority>) -> Self {
        Self {
            authority: Some(authority),
            ..self.clone()
        }
    }
}

type MapAddress = dyn Fn(&str, u16) -> (String, u16) + Send + Sync;

/// What it takes to reach a server, besides its URL.
#[derive(Clone, Default)]
pub(crate) struct Access {
    pub(crate) tls: Tls,
    pub(crate) credentials: Option<CredentialsProvider>,
    /// Translates the addresses that a cluster or sentinels announce.
    pub(crate) address_mapping: Option<Arc<MapAddress>>,
}

impl Access {
    /// Contains a panic, which would otherwise kill a watchdog or the background worker.
    pub(super) fn map_address(&self, host: &str, port: u16) -> Result<(String, u16)> {
        let Some(map) = &self.address_mapping else {
            return Ok((host.to_owned(), port));
        };
        catch_unwind(AssertUnwindSafe(|| map(host, port))).map_err(|_| {
            Error::unavailable(format!("the mapping of {host}:{port} panicked"))
                .with_hint("make address_mapping handle every address that the servers announce")
        })
    }
}

fn spawn_scheduler() -> Result<Arc<ScheduledThreadPool>> {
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
    catch_unwind(AssertUnwindSafe(|| Arc::new(builder.build())))
        .map_err(|_| Error::spawn_failed(io::ErrorKind::WouldBlock.into()))
}
