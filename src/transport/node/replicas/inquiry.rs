//! The question whether the writes that too few replicas have acknowledged count.

use std::sync::{Arc, OnceLock};
use std::time::Instant;

use crate::error::Error;
use crate::transport::connection::Term;
use crate::transport::failure::{Cause, Failure};
use crate::transport::node::hold::Hold;
use crate::util::signal::Signal;

pub(crate) struct Inquiry {
    pub(super) term: Term,
    /// The key that probes write.
    pub(super) key: String,
    /// When the primary had applied the first write that this is about.
    pub(super) written_at: Instant,
    pub(super) address: Arc<str>,
    /// When the prober began, which is before it wrote its probe.
    pub(super) began_at: OnceLock<Instant>,
    pub(super) verdict: OnceLock<Result<(), Failure>>,
    pub(super) ended: Signal,
}

impl Inquiry {
    /// Whether the verdict also holds for a write in `term` that was applied by `written_at`.
    pub(super) fn covers(&self, term: Term, written_at: Instant) -> bool {
        self.term == term && self.began_at.get().is_none_or(|at| written_at < *at)
    }

    /// Returns whether the caller is the first to begin, and so has to [`end`](Self::end) it.
    pub(super) fn begin(&self) -> bool {
        self.began_at.set(Instant::now()).is_ok()
    }

    pub(super) fn end(&self, verdict: Result<(), Failure>) {
        let _ = self.verdict.set(verdict);
        self.ended.send();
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
