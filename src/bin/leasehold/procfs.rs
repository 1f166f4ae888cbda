//! Reads processes from `/proc`. Outside Linux, this finds none.

use std::fs;
use std::io::ErrorKind;
use std::os::fd::{AsRawFd, BorrowedFd};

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
        parse_stat(pid, &fs::read(format!("/proc/{pid}/stat")).ok()?)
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
            let pid = parse_pid(file.file_name().to_str()?)?;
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

/// Parses `PID (NAME) STATE PARENT GROUP SESSION …`, where the name may contain any byte. The start time
/// is field 22.
fn parse_stat(pid: Pid, stat: &[u8]) -> Option<ProcessInfo> {
    let stat = String::from_utf8_lossy(stat);
    let (name, after_name) = stat.split_once('(')?.1.rsplit_once(')')?;
    let mut fields = after_name.split_whitespace();
    let state = fields.next()?;
    let parent = fields.next()?;
    let group = fields.next()?;
    let session = fields.next()?.parse().ok()?;
    // This is field 22 in proc_pid_stat(5), and `session` was field 6.
    let start_time = fields.nth(15)?.parse().ok()?;
    Some(ProcessInfo {
        pid,
        name: name.into(),
        birth: (start_time, pid.as_raw_nonzero().get()),
        parent: parse_pid(parent),
        group: parse_pid(group),
        session,
        is_zombie: state == "Z",
    })
}

/// Rejects 0 and -1, which stand for a process in another namespace and for one that has exited.
fn parse_pid(text: &str) -> Option<Pid> {
    Pid::from_raw(text.parse().ok().filter(|pid| *pid > 0)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_name_cannot_hide_a_process() {
        let pid = Pid::from_raw(7).unwrap();
        let expected = ProcessInfo {
            pid,
            name: "\u{fffd}) Z 1 1\n".into(),
            birth: (22, 7),
            parent: Pid::from_raw(5),
            group: None,
            session: 6,
            is_zombie: false,
        };
        let stat = b"7 (\xff) Z 1 1\n) S 5 -1 6 7 8 9 10 11 12 13 14 15 16 17 18 19 20 21 22 23";
        let entry = parse_stat(pid, stat);
        assert_eq!(entry, Some(expected));
    }
}
