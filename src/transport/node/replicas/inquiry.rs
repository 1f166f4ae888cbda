//! The question whether the writes that too few replicas have acknowledged count.

use std::sync::{Arc, OnceLock};
use std::time::Instant;

use crate::error::{Delivery, Error};
use crate::transport::failure::{Cause, Failure};
use crate::transport::node::hold::Hold;
use crate::util::signal::Signal;

pub(crate) struct Inquiry {
    /// The key that probes write.
    pub(super) key: String,
    address: Arc<str>,
    verdict: OnceLock<Result<(), Failure>>,
    ended: Signal,
}

impl Inquiry {
    pub(super) fn new(key: String, address: Arc<str>) -> Arc<Self> {
        Arc::new(Self {
            key,
            address,
            verdict: OnceLock::new(),
            ended: Signal::default(),
        })
    }

    pub(super) fn end(&self, verdict: Result<(), Failure>) {
        let _ = self.verdict.set(verdict.map_err(as_lost_reply));
        self.ended.send();
    }

    pub(super) fn verdict(&self) -> Option<&Result<(), Failure>> {
        self.verdict.get()
    }

    /// Waits for the verdict, for as long as `hold` allows.
    pub(crate) fn await_verdict(&self, hold: &dyn Hold) -> Result<(), Failure> {
        let began_at = Instant::now();
        let cancellations = hold.cancellations().iter().map(|signal| &**signal);
        let signals: Vec<_> = cancellations.chain([&self.ended]).collect();
        loop {
            let pause = hold.keep_alive();
            let left = hold.time_left(began_at.elapsed());
            if Signal::wait_for_any(&signals, Instant::now() + pause.min(left)) || left <= pause {
                break;
            }
        }
        if let Some(verdict) = self.verdict.get() {
            return verdict.clone();
        }
        let message = format!("a replica of {} has not acknowledged", self.address);
        let error = Error::unavailable(message)
            .with_hint("try again in a few seconds; if this recurs, run doctor");
        Err(Failure::maybe_applied(error.on_node(&self.address)).with_cause(Cause::Unreplicated))
    }
}

/// Turns the failure of an inquiry into that of the writes that it was about.
///
/// Their callers must not take the probe's problem for their own. After a redirect of its key, for
/// example, they would follow that redirect, and commit a second time.
fn as_lost_reply(failure: Failure) -> Failure {
    if matches!(
        failure.cause,
        Cause::Disconnected | Cause::Replaced | Cause::TimedOut
    ) {
        return failure.with_delivery(Delivery::MaybeApplied);
    }
    let message = format!("failed to probe the replicas: {}", failure.error.message());
    Failure::maybe_applied(Error::unavailable(message).with_nodes_of(&failure.error))
}
