//! Finds out whether this process has a child that is still running, without reaping any.

use std::fs;
use std::process::{self, Command, Stdio};

use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::process::{WaitId, WaitIdOptions, waitid};

use super::proc_stat::ProcStat;

/// The children that supervise our test servers, and do none of the application's work.
pub(crate) static IGNORED: Mutex<Vec<u32>> = Mutex::new(Vec::new());

/// Whether a child is running or stopped. If that cannot be found out, it assumes so.
pub(crate) fn has_running_child() -> bool {
    // This fails if there is no child that could ever be continued. Linux does not count zombies
    // among those, but other systems do.
    let options = WaitIdOptions::CONTINUED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    if matches!(waitid(WaitId::All, options), Err(Errno::CHILD)) {
        return false;
    }
    let ignored = IGNORED.lock().clone();
    let children = if !cfg!(target_os = "linux") {
        children_from_ps()
    } else if !ignored.is_empty() {
        children_from_procfs()
    } else {
        return true;
    };
    children.is_none_or(|children| children.iter().any(|pid| !ignored.contains(pid)))
}

fn children_from_procfs() -> Option<Vec<u32>> {
    let mut children = Vec::new();
    for entry in fs::read_dir("/proc").ok()?.flatten() {
        if let Ok(pid) = entry.file_name().to_string_lossy().parse()
            && let Some(stat) = ProcStat::read(pid)
            && stat.parent.cast_unsigned() == process::id()
            && stat.state != 'Z'
        {
            children.push(pid);
        }
    }
    Some(children)
}

fn children_from_ps() -> Option<Vec<u32>> {
    let ps = Command::new("/bin/ps")
        .args(["-A", "-o", "pid=", "-o", "state=", "-o", "ppid="])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .ok()?;
    let own = ps.id();
    let output = ps.wait_with_output().ok()?;
    if !output.status.success() {
        return None;
    }
    let table = String::from_utf8_lossy(&output.stdout);
    let children = table.lines().filter_map(running_child);
    Some(children.filter(|pid| *pid != own).collect())
}

/// Parses a row of `ps`, and returns the PID if that is our child and not a zombie.
fn running_child(row: &str) -> Option<u32> {
    let mut fields = row.split_whitespace();
    let pid = fields.next()?.parse().ok()?;
    let is_zombie = fields.next()?.starts_with('Z');
    let parent: u32 = fields.next()?.parse().ok()?;
    (parent == process::id() && !is_zombie).then_some(pid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_our_own_live_children_count() {
        let own = process::id();
        assert_eq!(running_child(&format!("   7 S+   {own}")), Some(7));
        assert_eq!(running_child(&format!("7 T {own} 1 2")), Some(7));
        assert_eq!(running_child(&format!("7 Z+ {own}")), None);
        assert_eq!(running_child(&format!("7 S {}", own + 1)), None);
    }
}
