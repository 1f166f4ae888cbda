//! Thread spawning that reports failure instead of panicking.

use std::panic::resume_unwind;
use std::{io, thread};

/// Spawns a detached thread.
pub(crate) fn spawn<T: Send + 'static>(
    name: &str,
    f: impl FnOnce() -> T + Send + 'static,
) -> io::Result<()> {
    match thread::Builder::new().name(name.into()).spawn(f) {
        Ok(_) => Ok(()),
        Err(e) => Err(io::Error::new(
            e.kind(),
            format!("failed to spawn a thread: {e}"),
        )),
    }
}

/// Calls `f` on every item, on as many threads as the pool has connections, so that the round
/// trips of thousands of requests overlap. The results are in the order of `items`.
pub(crate) fn map_in_parallel<T: Sync, R: Send>(items: &[T], f: impl Fn(&T) -> R + Sync) -> Vec<R> {
    const THREADS: usize = 8;
    let map = |chunk: &[T]| chunk.iter().map(&f).collect::<Vec<_>>();
    let chunks = items.chunks(items.len() / THREADS + 1);
    thread::scope(|scope| {
        let spawn = |chunk| thread::Builder::new().spawn_scoped(scope, move || map(chunk));
        let workers: Vec<_> = chunks.clone().map(spawn).collect();
        let results = workers.into_iter().zip(chunks).map(|worker| match worker {
            (Ok(thread), _) => thread.join().unwrap_or_else(|panic| resume_unwind(panic)),
            (Err(_), chunk) => map(chunk),
        });
        results.flatten().collect()
    })
}
