//! Thread spawning that reports failure instead of panicking.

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
