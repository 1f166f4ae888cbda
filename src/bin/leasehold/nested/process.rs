//! Identifies a process, so that its descendants can later tell whether it has exited.

use std::path::PathBuf;
use std::{fs, process};

use leasehold::inspect::Participant;
use rustix::io::Errno;
use rustix::process::{Pid, getpid, test_kill_process};
use rustix::system::uname;
use serde::{Deserialize, Serialize};

use crate::procfs::ProcessInfo;

#[derive(Serialize, Deserialize)]
pub(super) struct Process {
    host: String,
    pid: u32,
    /// Known only on Linux, like `start_time`.
    pid_namespace: Option<PathBuf>,
    /// Distinguishes this process from a later one that reuses its PID.
    start_time: Option<u64>,
}

impl Process {
    pub(super) fn current() -> Self {
        Self {
            host: uname().nodename().to_string_lossy().into_owned(),
            pid: process::id(),
            pid_namespace: fs::read_link("/proc/self/ns/pid").ok(),
            start_time: ProcessInfo::read(getpid()).map(|info| info.start_time()),
        }
    }

    pub(super) fn is(&self, holder: &Participant) -> bool {
        self.host == holder.host && self.pid == holder.pid
    }

    /// Returns `false` if there is no way to tell, as for a process outside this container.
    pub(super) fn has_exited(&self) -> bool {
        let current = Self::current();
        if self.host != current.host || self.pid_namespace != current.pid_namespace {
            return false;
        }
        let Some(pid) = self.pid.try_into().ok().and_then(Pid::from_raw) else {
            return false;
        };
        if let Some(recorded) = self.start_time
            && let Some(info) = ProcessInfo::read(pid)
        {
            return info.is_zombie || info.start_time() != recorded;
        }
        // `/proc` may be missing, or may hide another user's processes, so ask the kernel.
        test_kill_process(pid) == Err(Errno::SRCH)
    }
}
