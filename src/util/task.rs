//! Runs a blocking call on its own thread, so that its caller can give up at a deadline.

use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Instant;

use super::signal::Signal;

/// A call that may still be running. It continues even if nobody waits for it.
pub(crate) struct Task<T> {
    output: OnceLock<T>,
    finished: Signal,
}

impl<T: Send + Sync + 'static> Task<T> {
    /// Starts `call` on a new thread.
    ///
    /// If none can be spawned, this makes the call on the current thread, however long it takes. A
    /// process that has run out of threads must still renew and release its locks.
    pub(crate) fn spawn(
        name: &str,
        call: impl FnOnce() -> T + Clone + Send + 'static,
    ) -> Arc<Self> {
        let task = Arc::new(Self {
            output: OnceLock::new(),
            finished: Signal::default(),
        });
        let shared = task.clone();
        let run = move || {
            let _ = shared.output.set(call());
            shared.finished.send();
        };
        let builder = thread::Builder::new().name(name.into());
        if builder.spawn(run.clone()).is_err() {
            run();
        }
        task
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.output.get().is_some()
    }

    /// Returns the call's output, or `None` if it is still running at `deadline`.
    pub(crate) fn wait(&self, deadline: Instant) -> Option<&T> {
        Signal::wait_for_any(&[&self.finished], deadline);
        self.output.get()
    }
}
