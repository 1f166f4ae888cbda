//! Looks up other processes. A minimal Linux has no `ps`, and other systems have no `/proc`.

use crate::prelude::*;

struct Entry {
    is_zombie: bool,
    parent: String,
}

impl Entry {
    /// Parses text that begins with a process's state and the PID of its parent.
    fn parse(text: &str) -> Option<Self> {
        let mut fields = text.split_whitespace();
        Some(Self {
            is_zombie: fields.next()?.starts_with(['Z', 'X']),
            parent: fields.next()?.to_owned(),
        })
    }
}

/// Whether the process exists and is not a zombie.
pub(crate) fn is_alive(pid: &str) -> bool {
    assert!(pid.parse::<u32>().is_ok(), "{pid:?} is not a PID");
    os::look_up(pid).is_some_and(|entry| !entry.is_zombie)
}

/// Returns the PID of the only child of `parent`.
#[track_caller]
pub(crate) fn child_of(parent: impl ToString) -> String {
    let parent = parent.to_string();
    let mut pids = os::pids();
    pids.retain(|pid| os::look_up(pid).is_some_and(|entry| entry.parent == parent));
    assert_eq!(pids.len(), 1, "the children of {parent} are {pids:?}");
    pids.remove(0)
}

#[cfg(target_os = "linux")]
mod os {
    use std::fs;

    use super::Entry;

    pub(super) fn pids() -> Vec<String> {
        fs::read_dir("/proc")
            .unwrap()
            .filter_map(|entry| entry.unwrap().file_name().into_string().ok())
            .filter(|name| name.parse::<u32>().is_ok())
            .collect()
    }

    pub(super) fn look_up(pid: &str) -> Option<Entry> {
        let stat = match fs::read(format!("/proc/{pid}/stat")) {
            Ok(stat) => stat,
            Err(error) => match error.raw_os_error() {
                // The process is gone, or it belongs to another user and is hidden.
                Some(libc::ENOENT | libc::ESRCH | libc::EPERM) => return None,
                _ => panic!("failed to look up process {pid}: {error}"),
            },
        };
        // The fields follow the program's name, which may itself contain parentheses.
        let stat = String::from_utf8_lossy(&stat);
        let (_, fields) = stat.rsplit_once(')')?;
        Entry::parse(fields)
    }
}

#[cfg(not(target_os = "linux"))]
mod os {
    use std::process::Command;

    use super::Entry;

    pub(super) fn pids() -> Vec<String> {
        let output = ps(&["-A", "-o", "pid="]);
        output.split_whitespace().map(String::from).collect()
    }

    pub(super) fn look_up(pid: &str) -> Option<Entry> {
        Entry::parse(&ps(&["-o", "stat=", "-o", "ppid=", "-p", pid]))
    }

    fn ps(args: &[&str]) -> String {
        let output = Command::new("ps").args(args).output();
        String::from_utf8(output.expect("failed to run ps").stdout).unwrap()
    }
}

/// The tests of supervision would all pass if a survivor went unnoticed.
#[rstest]
fn descendant_is_alive_until_it_is_killed(cli: Cli) {
    // `sleep` reaps no children, so the descendant becomes a zombie.
    let mut parent = cli.sh("sleep 99 & echo $!; exec sleep 99");
    let descendant = parent.stdout.expect("\n");
    assert_eq!(child_of(parent.id()), descendant);
    assert!(is_alive(&descendant));

    cli.sh(&format!("kill -9 {descendant}")).finish().success();
    eventually("the descendant is dead", || !is_alive(&descendant));
}
