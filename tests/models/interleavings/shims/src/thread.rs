//! Adds `JoinHandle::is_finished`, `spawn_scoped` and a polling `sleep` to shuttle's threads.

use ::std::io;
use ::std::sync::{Arc, Weak};
use ::std::time::{Duration, Instant};

pub use shuttle::thread::{
    Result, Scope, ScopedJoinHandle, Thread, ThreadId, current, panicking, scope, yield_now,
};

pub fn sleep(duration: Duration) {
    crate::wait(Instant::now().checked_add(duration), || None::<()>);
}

#[derive(Debug, Default)]
pub struct Builder(shuttle::thread::Builder);

#[derive(Debug)]
pub struct JoinHandle<T> {
    thread: shuttle::thread::JoinHandle<T>,
    /// The thread owns the only strong reference.
    alive: Weak<()>,
}

impl Builder {
    pub fn new() -> Builder {
        Builder::default()
    }

    pub fn name(self, name: String) -> Builder {
        Builder(self.0.name(name))
    }

    pub fn spawn<T: Send + 'static>(
        self,
        f: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<JoinHandle<T>> {
        let sentinel = Arc::new(());
        let alive = Arc::downgrade(&sentinel);
        let thread = self.0.spawn(move || {
            let _sentinel = sentinel;
            f()
        })?;
        Ok(JoinHandle { thread, alive })
    }

    /// Shuttle cannot name a scoped thread.
    pub fn spawn_scoped<'scope, T: Send + 'scope>(
        self,
        scope: &'scope Scope<'scope, '_>,
        f: impl FnOnce() -> T + Send + 'scope,
    ) -> io::Result<ScopedJoinHandle<'scope, T>> {
        Ok(scope.spawn(f))
    }
}

impl<T> JoinHandle<T> {
    pub fn join(self) -> Result<T> {
        self.thread.join()
    }

    pub fn is_finished(&self) -> bool {
        self.alive.strong_count() == 0
    }
}
