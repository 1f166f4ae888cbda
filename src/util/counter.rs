//! Counts the things of one kind that are alive, such as unfinished requests.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::thread;
use std::time::{Duration, Instant};

/// The number of [`Counted`] values that it has issued and that have not been dropped.
///
/// Unlike `Arc::strong_count`, this is sequentially consistent. If work joins a second counter
/// before it leaves the first, a thread that reads the first and then the second cannot miss it.
/// Its clones share the count.
#[derive(Clone, Default)]
pub(crate) struct Counter(Arc<AtomicUsize>);

/// Counts as one until it is dropped. So does each of its clones.
pub(crate) struct Counted(Counter);

impl Counter {
    pub(crate) fn get(&self) -> usize {
        self.0.load(SeqCst)
    }

    pub(crate) fn add(&self) -> Counted {
        self.0.fetch_add(1, SeqCst);
        Counted(self.clone())
    }

    /// Like [`add`](Self::add), unless the count has reached `limit`.
    pub(crate) fn try_add(&self, limit: usize) -> Option<Counted> {
        let increment = |count| (count < limit).then_some(count + 1);
        self.0.try_update(SeqCst, SeqCst, increment).ok()?;
        Some(Counted(self.clone()))
    }
}

impl Clone for Counted {
    fn clone(&self) -> Self {
        self.0.add()
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        let Counter(count) = &self.0;
        count.fetch_sub(1, SeqCst);
    }
}

/// Polls a `condition` on counters, which wake nobody. Returns `false` if `timeout` elapses first.
pub(crate) fn wait_until(timeout: Duration, condition: impl Fn() -> bool) -> bool {
    let start = Instant::now();
    while !condition() {
        if start.elapsed() >= timeout {
            return false;
        }
        thread::sleep(Duration::from_millis(5));
    }
    true
}
