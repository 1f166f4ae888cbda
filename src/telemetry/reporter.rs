//! Calls application code, which may block or panic, away from the threads that hold locks.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use log::{Level, max_level};

use crate::error::Result;
use crate::util::counter::Counter;
use crate::util::worker::Worker;

const MAX_BUFFERED_CALLS: usize = 4096;

/// A thread that makes calls in order. It is spawned on first use, and exits with the last clone.
#[derive(Clone)]
pub(crate) struct Reporter {
    worker: Arc<Worker<Box<dyn FnOnce() + Send>>>,
    /// Counts each call until it has returned or has been dropped.
    pending: Counter,
}

impl Reporter {
    pub(crate) fn new(pending: &Counter) -> Self {
        let worker = Worker::new("leasehold-event").with_capacity(MAX_BUFFERED_CALLS);
        Self {
            worker: Arc::new(worker),
            pending: pending.clone(),
        }
    }

    pub(crate) fn start(&self) -> Result<()> {
        self.worker.start(|inbox| {
            while let Ok(call) = inbox.messages.recv() {
                isolate(call);
            }
        })
    }

    /// Returns `false` if `call` was dropped, because the buffer is full or there is no thread.
    pub(super) fn submit(&self, call: impl FnOnce() + Send + 'static) -> bool {
        let pending = self.pending.add();
        let call = move || {
            call();
            drop(pending);
        };
        self.start().is_ok() && self.worker.sender().try_send(Box::new(call)).is_ok()
    }

    pub(crate) fn warn(&self, message: String) {
        if Level::Warn <= max_level() {
            self.submit(move || log::warn!(target: "leasehold", "{message}"));
        }
    }

    /// The CLI prints these warnings even without `--verbose`, and recognizes them by their field.
    pub(crate) fn warn_about_replicas(&self, message: String) {
        if Level::Warn <= max_level() {
            self.submit(move || log::warn!(target: "leasehold", topic = "replicas"; "{message}"));
        }
    }
}

/// Runs application code. Its panic must not leak a lock, hide a loss or abort a drop.
pub(crate) fn isolate(f: impl FnOnce()) {
    let _ = catch_unwind(AssertUnwindSafe(f));
}
