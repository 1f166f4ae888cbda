//! The pipe that lets background work keep the lock.
//!
//! Under flock(1), the command inherits the locked file, so the lock is held until every process
//! has closed that. A pipe has the same lifetime: its reader sees EOF once the last writer is gone.

use std::io::{self, PipeReader, Read};
use std::os::fd::{AsFd, BorrowedFd, RawFd};

use rustix::io::{FdFlags, fcntl_dupfd_cloexec, fcntl_setfd, ioctl_fionbio};

/// Scripts redirect the lower descriptors, as in `exec 3>log`, which would close the pipe.
const MIN_DESCRIPTOR: RawFd = 10;

/// The reaper's end of the pipe. The default is a pipe that has already closed.
#[derive(Default)]
pub(super) struct Pipe(Option<PipeReader>);

impl Pipe {
    /// Creates a pipe that the process spawned by `spawn` inherits.
    pub(super) fn inherited_by<T>(spawn: impl FnOnce() -> io::Result<T>) -> io::Result<(Self, T)> {
        let (reader, writer) = io::pipe()?;
        ioctl_fionbio(&reader, true)?;
        let inherited = fcntl_dupfd_cloexec(writer, MIN_DESCRIPTOR)?;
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
