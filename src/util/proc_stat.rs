//! Reads `/proc/PID/stat`, which only Linux has.

use std::fs;

/// What the kernel reports about one process.
#[derive(Debug, PartialEq, Eq)]
pub struct ProcStat {
    /// The name of the executable, unless the process has changed it.
    pub name: String,
    /// One letter, such as `T` for a stopped process or `Z` for a zombie.
    pub state: char,
    /// This is 0 for a parent outside our PID namespace.
    pub parent: i32,
    /// This is 0 for a group outside our PID namespace, and -1 once the process has exited.
    pub group: i32,
    /// This is 0 for a session that began outside our PID namespace.
    pub session: i32,
    /// When the process started, in clock ticks since boot.
    pub start_time: u64,
}

impl ProcStat {
    /// Returns `None` if the process is gone or hidden, or if there is no `/proc`.
    pub fn read(pid: u32) -> Option<Self> {
        Self::parse(&fs::read(format!("/proc/{pid}/stat")).ok()?)
    }

    /// Parses `PID (NAME) STATE PARENT GROUP SESSION …`, where the name may contain any byte.
    fn parse(stat: &[u8]) -> Option<Self> {
        let stat = String::from_utf8_lossy(stat);
        let (name, after_name) = stat.split_once('(')?.1.rsplit_once(')')?;
        let mut fields = after_name.split_whitespace();
        Some(Self {
            name: name.into(),
            state: fields.next()?.parse().ok()?,
            parent: fields.next()?.parse().ok()?,
            group: fields.next()?.parse().ok()?,
            session: fields.next()?.parse().ok()?,
            // This is field 22 in proc_pid_stat(5), and `session` was field 6.
            start_time: fields.nth(15)?.parse().ok()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_name_cannot_hide_a_process() {
        let expected = ProcStat {
            name: "\u{fffd}) Z 1 1\n".into(),
            state: 'S',
            parent: 5,
            group: -1,
            session: 6,
            start_time: 22,
        };
        let stat = b"7 (\xff) Z 1 1\n) S 5 -1 6 7 8 9 10 11 12 13 14 15 16 17 18 19 20 21 22 23";
        assert_eq!(ProcStat::parse(stat), Some(expected));
    }
}
