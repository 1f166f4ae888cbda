//! Reads processes from `/proc`. Outside Linux, this finds none.

use std::fs;
use std::io::ErrorKind;
use std::os::fd::{AsRawFd, BorrowedFd};

use leasehold::__private::ProcStat;
use rustix::process::{Pid, getpid};

/// Orders processes by age: the start time in clock ticks, and within one tick the PID.
pub(crate) type Birth = (u64, i32);

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ProcessInfo {
    pub(crate) pid: Pid,
    pub(crate) name: String,
    pub(crate) birth: Birth,
    pub(crate) parent: Option<Pid>,
    pub(crate) group: Option<Pid>,
    /// This is 0 for a session that began outside our PID namespace.
    pub(crate) session: i32,
    pub(crate) is_zombie: bool,
}

impl ProcessInfo {
    pub(crate) fn read(pid: Pid) -> Option<Self> {
        let raw = pid.as_raw_nonzero().get();
        let stat = ProcStat::read(raw.cast_unsigned())?;
        Some(Self {
            pid,
            name: stat.name,
            birth: (stat.start_time, raw),
            parent: to_pid(stat.parent),
            group: to_pid(stat.group),
            session: stat.session,
            is_zombie: stat.state == 'Z',
        })
    }

    /// Returns when the process started, in clock ticks since boot.
    pub(crate) fn start_time(&self) -> u64 {
        self.birth.0
    }
}

pub(crate) fn process_table() -> Vec<ProcessInfo> {
    // The `/proc` of another PID namespace would make us signal unrelated processes.
    let own_pid = getpid().to_string();
    if !fs::read_link("/proc/self").is_ok_and(|pid| pid.as_os_str() == own_pid.as_str()) {
        return Vec::new();
    }
    let files = fs::read_dir("/proc").into_iter().flatten().flatten();
    files
        .filter_map(|file| {
            let pid = to_pid(file.file_name().to_str()?.parse().ok()?)?;
            ProcessInfo::read(pid)
        })
        .collect()
}

/// Returns whether a process has the same pipe open as `pipe`, or `None` if it hides its files, as
/// `ssh-agent` does.
pub(crate) fn shares_pipe(pid: Pid, pipe: BorrowedFd) -> Option<bool> {
    // Both ends of a pipe have the same name, such as `pipe:[4711]`.
    let name = fs::read_link(format!("/proc/self/fd/{}", pipe.as_raw_fd())).ok()?;
    for file in fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten() {
        match fs::read_link(file.path()) {
            Ok(other) if other == name => return Some(true),
            Err(error) if error.kind() == ErrorKind::PermissionDenied => return None,
            _ => {}
        }
    }
    Some(false)
}

/// Rejects 0 and -1, which stand for a process in another namespace and for one that has exited.
fn to_pid(raw: i32) -> Option<Pid> {
    Pid::from_raw(raw.max(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_positive_number_is_a_process() {
        assert_eq!([-1, 0, 5].map(to_pid), [None, None, Pid::from_raw(5)]);
    }
}
