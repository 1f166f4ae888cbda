//! Identifies a process, so that its descendants can later tell whether it has exited.

use std::path::PathBuf;
use std::{fs, process};

use leasehold::inspect::Participant;
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use rustix::system::uname;
use serde::{Deserialize, Serialize};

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
        let pid = process::id();
        Self {
            host: uname().nodename().to_string_lossy().into_owned(),
            pid,
            pid_namespace: fs::read_link("/proc/self/ns/pid").ok(),
            start_time: Stat::read(pid).map(|stat| stat.start_time),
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
        if let Some(recorded) = self.start_time
            && let Some(stat) = Stat::read(self.pid)
        {
            return stat.is_zombie || stat.start_time != recorded;
        }
        // `/proc` may be missing, or may hide another user's processes, so ask the kernel.
        let pid = self.pid.try_into().ok().and_then(Pid::from_raw);
        pid.is_some_and(|pid| test_kill_process(pid) == Err(Errno::SRCH))
    }
}

/// Fields 3 and 22 of proc_pid_stat(5).
struct Stat {
    is_zombie: bool,
    start_time: u64,
}

impl Stat {
    fn read(pid: u32) -> Option<Self> {
        let stat = fs::read(format!("/proc/{pid}/stat")).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        // Field 2 is the program's name, which may contain any byte.
        let (_, after_name) = stat.rsplit_once(')')?;
        let mut fields = after_name.split_whitespace();
        Some(Self {
            is_zombie: fields.next()? == "Z",
            start_time: fields.nth(18)?.parse().ok()?,
        })
    }
}
