//! The pipe that lets background work keep the lock.
//!
//! Under flock(1), the command inherits the locked file, so the lock is held until every process
//! has closed that. A pipe has the same lifetime: its reader sees EOF once the last writer is gone.

use std::io::{self, PipeReader, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd, RawFd};

use rustix::io::{FdFlags, fcntl_dupfd_cloexec, fcntl_setfd, ioctl_fionbio};

/// The descriptor that the command inherits, unless it is taken or exceeds the limit on open files.
///
/// A script that redirects this descriptor closes the pipe, so it is none that scripts choose: they
/// use the low ones, and round numbers such as 100 and 200. It is below 64, because some daemons
/// close only that many descriptors when they detach.
const DESCRIPTOR: RawFd = 47;

/// The reaper's end of the pipe. The default is a pipe that has already closed.
#[derive(Default)]
pub(super) struct Pipe(Option<PipeReader>);

impl Pipe {
    /// Creates a pipe that the process spawned by `spawn` inherits.
    pub(super) fn inherited_by<T>(spawn: impl FnOnce() -> io::Result<T>) -> io::Result<(Self, T)> {
        let (reader, writer) = io::pipe()?;
        ioctl_fionbio(&reader, true)?;
        let inherited = duplicate(writer.into())?;
        // The reaper has one thread, so no other child can inherit this before it is dropped.
        fcntl_setfd(&inherited, FdFlags::empty())?;
        Ok((Self(Some(reader)), spawn()?))
    }

    /// Returns whether any process still has the other end, and discards what they have written.
    pub(super) fn is_open(&mut self) -> bool {
        if let Some(reader) = &mut self.0
            && let Ok(0) = reader.read(&mut [0; 4096])
        {
            self.0 = None;
        }
        self.0.is_some()
    }

    /// Returns the descriptor, which becomes readable at EOF, unless that has been seen already.
    pub(super) fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        self.0.as_ref().map(AsFd::as_fd)
    }
}

/// Moves `writer` to the first free descriptor from [`DESCRIPTOR`] on, or else to the highest one.
fn duplicate(writer: OwnedFd) -> io::Result<OwnedFd> {
    let mut lowest = DESCRIPTOR;
    loop {
        match fcntl_dupfd_cloexec(&writer, lowest) {
            Err(_) if lowest > 3 => lowest -= 1,
            result => return Ok(result?),
        }
    }
}
