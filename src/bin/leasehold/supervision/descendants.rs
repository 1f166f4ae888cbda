//! Finding and signaling the command and the processes that it started.
//!
//! A process can leave its process group, as `timeout` and `setsid` do, but it cannot leave the
//! tree below a subreaper: when its parent exits, the subreaper adopts it. Only Linux has both
//! subreapers and `/proc`. Elsewhere, the command's process group stands in for the tree.

use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::{Duration, Instant};
use std::{fs, thread};

use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, WaitOptions, getpid, kill_process, kill_process_group,
    test_kill_process_group, wait, waitid,
};
use serde::{Deserialize, Serialize};

/// A process that outlasts SIGKILL for this long belongs to another user or is stuck in the kernel.
pub(super) const KILL_TIMEOUT: Duration = Duration::from_secs(3);
/// How often SIGKILL is repeated, because a process can fork between being listed and being killed.
pub(super) const KILL_INTERVAL: Duration = Duration::from_millis(10);

/// The process group that the command runs in.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Group {
    /// The shell job's group. Used at a terminal so that job control works, as with `timeout
    /// --foreground`.
    Inherited,
    /// A new group, which the command leads.
    Dedicated,
}

/// The recipients of a signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Target {
    /// The command, or its whole process group if it has a dedicated one.
    Command,
    /// The processes that `Command` does not reach.
    Others,
    All,
}

/// The command and everything that it started.
#[derive(Clone, Copy, Default)]
pub(super) struct Descendants {
    /// A subreaper that has no other descendants.
    pub(super) root: Option<Pid>,
    /// The command's process group, if it is dedicated.
    pub(super) group: Option<Pid>,
    /// The command, until it has been reaped and its PID may be reused.
    pub(super) command: Option<Pid>,
}

impl Descendants {
    pub(super) fn new(root: Option<Pid>, group: Group, command: Pid) -> Self {
        Self {
            root,
            group: (group == Group::Dedicated).then_some(command),
            command: Some(command),
        }
    }

    /// Returns whether the command's children are out of reach.
    pub(super) fn is_command_only(self) -> bool {
        self.root.is_none() && self.group.is_none()
    }

    pub(super) fn signal(&self, target: Target, signal: Signal) {
        if target != Target::Others {
            if let Some(group) = self.group {
                let _ = kill_process_group(group, signal);
            } else if let Some(command) = self.command {
                let _ = kill_process(command, signal);
            }
        }
        if target == Target::Command {
            return;
        }
        for process in self.list() {
            let is_reached = match self.group {
                Some(group) => process.group == Some(group),
                None => self.command == Some(process.pid),
            };
            if !is_reached {
                let _ = kill_process(process.pid, signal);
            }
        }
    }

    /// Sends a termination signal, followed by SIGCONT so that a stopped process handles it.
    pub(super) fn terminate(&self, target: Target, signal: Signal) {
        self.signal(target, signal);
        self.signal(target, Signal::CONT);
    }

    /// Repeats SIGKILL until all processes are gone. After [`KILL_TIMEOUT`], names the survivors.
    pub(super) fn kill(&mut self) -> Result<(), String> {
        let deadline = Instant::now() + KILL_TIMEOUT;
        while !self.are_gone() {
            if Instant::now() >= deadline {
                return Err(self.describe());
            }
            self.signal(Target::All, Signal::KILL);
            thread::sleep(KILL_INTERVAL);
            self.reap();
        }
        Ok(())
    }

    /// Reaps this process's exited children. Returns the command's status if it is among them.
    pub(super) fn reap(&mut self) -> Option<ExitStatus> {
        let mut exit = None;
        while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
            if self.command == Some(pid) {
                self.command = None;
                exit = Some(ExitStatus::from_raw(status.as_raw()));
            }
        }
        exit
    }

    /// Returns whether all processes are gone. If there is a root, it must be this process.
    ///
    /// A listing could not prove this, because it misses a process that forks and exits meanwhile.
    pub(super) fn are_gone(&self) -> bool {
        match (self.root, self.group) {
            (Some(_), _) => is_childless(),
            (None, Some(group)) => test_kill_process_group(group) == Err(Errno::SRCH),
            (None, None) => self.command.is_none(),
        }
    }

    /// Names the remaining processes for an error message.
    fn describe(&self) -> String {
        let living = self.list().into_iter().filter(|process| !process.is_zombie);
        let pids: Vec<_> = living.map(|process| process.pid.to_string()).collect();
        if !pids.is_empty() {
            format!("PID {}", pids.join(", "))
        } else if let Some(command) = self.command {
            format!("PID {command}")
        } else {
            "a process that the command started".into()
        }
    }

    /// Lists the processes below the root, parents first.
    fn list(&self) -> Vec<Entry> {
        let Some(root) = self.root else {
            return Vec::new();
        };
        let mut rest = process_table();
        let (mut found, mut parents) = (Vec::new(), vec![root]);
        while let Some(parent) = parents.pop() {
            for child in rest.extract_if(.., |process| process.parent == Some(parent)) {
                parents.push(child.pid);
                found.push(child);
            }
        }
        found
    }
}

/// Makes this process adopt its orphaned descendants. Returns its PID if the system supports that.
pub(super) fn become_subreaper() -> Option<Pid> {
    #[cfg(target_os = "linux")]
    if rustix::process::set_child_subreaper(Some(getpid())).is_ok() {
        return Some(getpid());
    }
    None
}

/// Returns whether this process has no children, not even zombies.
pub(super) fn is_childless() -> bool {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    matches!(waitid(WaitId::All, options), Err(Errno::CHILD))
}

#[derive(Debug, PartialEq, Eq)]
struct Entry {
    pid: Pid,
    parent: Option<Pid>,
    group: Option<Pid>,
    is_zombie: bool,
}

fn process_table() -> Vec<Entry> {
    // The `/proc` of another PID namespace would make us signal unrelated processes.
    let own_pid = getpid().to_string();
    if !fs::read_link("/proc/self").is_ok_and(|pid| pid.as_os_str() == own_pid.as_str()) {
        return Vec::new();
    }
    let files = fs::read_dir("/proc").into_iter().flatten().flatten();
    files
        .filter_map(|file| {
            let pid = parse_pid(file.file_name().to_str()?)?;
            parse_stat(pid, &fs::read(file.path().join("stat")).ok()?)
        })
        .collect()
}

/// Parses `PID (NAME) STATE PARENT GROUP …`, where the name may contain any byte.
fn parse_stat(pid: Pid, stat: &[u8]) -> Option<Entry> {
    let after_name = stat.rsplit(|byte| *byte == b')').next()?;
    let mut fields = str::from_utf8(after_name).ok()?.split_whitespace();
    let (state, parent, group) = (fields.next()?, fields.next()?, fields.next()?);
    Some(Entry {
        pid,
        parent: parse_pid(parent),
        group: parse_pid(group),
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
        let expected = Entry {
            pid,
            parent: Pid::from_raw(5),
            group: None,
            is_zombie: false,
        };
        let entry = parse_stat(pid, b"7 (\xff) Z 1 1\n) S 5 -1 6");
        assert_eq!(entry, Some(expected));
    }
}
