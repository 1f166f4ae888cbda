//! Signals cancel the acquire, or are forwarded to the command's process group.
//!
//! Other tools had bugs here: consul#4439, #1155, #2022 and #9788 ignored Ctrl-C while they waited,
//! started a command after SIGTERM,
//! or killed only the shell. `etcdctl lock` does not forward signals.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use leasehold::testing::Server;
use rustix::process::{Pid, Signal, kill_process, test_kill_process};

use crate::running::{Running, leasehold, script};
use tempfile::TempDir;
use test_support::prelude::*;

const TERMINATION: [(Signal, i32); 4] = [
    (Signal::INT, 130),
    (Signal::TERM, 143),
    (Signal::HUP, 129),
    (Signal::QUIT, 131),
];

/// Skips the signals that this process was started to ignore, because its children ignore them,
/// too.
fn termination_signals() -> impl Iterator<Item = (Signal, i32)> {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    let ignored = ignored.unwrap_or(0);
    let is_handled = move |(_, code): &(Signal, i32)| ignored >> (code - 128 - 1) & 1 == 0;
    TERMINATION.into_iter().filter(is_handled)
}

#[test]
fn signal_cancels_the_wait_and_no_command_starts() {
    let server = Server::start().unwrap();
    let mutex = server.client().mutex("job");
    let directory = TempDir::new().unwrap();
    let mark = directory.path().join("started");
    for (signal, code) in termination_signals() {
        let guard = mutex.lock().unwrap();
        let run = ["run", "job", "--", "touch", mark.to_str().unwrap()];
        let mut waiting = Running::start(leasehold(&server, &run));
        eventually("it waits", || mutex.inspect().unwrap().waiter_count == 1);
        waiting.signal(signal);
        assert_eq!(waiting.wait().code(), Some(code));
        guard.unlock().unwrap();
        assert!(!mutex.is_locked().unwrap() && !mark.exists());
        assert_eq!(mutex.inspect().unwrap().waiter_count, 0);
    }
}

#[test]
fn signal_at_the_moment_of_the_grant_leaves_nothing_behind() {
    let server = Server::start().unwrap();
    let mutex = server.client().mutex("job");
    for _ in 0..10 {
        let guard = mutex.lock().unwrap();
        let mut waiting = Running::start(leasehold(&server, &["run", "job", "--", "sleep", "60"]));
        eventually("it waits", || mutex.inspect().unwrap().waiter_count == 1);
        drop(guard);
        waiting.signal(Signal::TERM);
        assert_eq!(waiting.wait().code(), Some(143));
        waiting.wait_for_descendants();
        assert!(!mutex.is_locked().unwrap());
    }
}

#[test]
fn signal_reaches_all_processes_of_the_command() {
    let server = Server::start().unwrap();
    // Shells ignore SIGINT in background jobs, but not in pipelines.
    let work = "exec 3>&1; (echo up >&3; exec sleep 60) | (echo up; exec sleep 60)";
    for (signal, code) in termination_signals() {
        let mut running = Running::start(leasehold(&server, &["run", "job", "-c", work]));
        assert_eq!([running.expect_line(), running.expect_line()], ["up", "up"]);
        running.signal(signal);
        assert_eq!(running.wait().code(), Some(code));
        running.wait_for_descendants();
        assert!(!server.client().mutex("job").is_locked().unwrap());
    }
}

#[test]
fn command_keeps_the_lock_while_it_cleans_up() {
    let server = Server::start().unwrap();
    let work = "trap 'echo signaled; read go; exit 7' TERM; echo up; while :; do sleep 0.02; done";
    let mut running = Running::start(leasehold(&server, &["run", "job", "-c", work]));
    assert_eq!(running.expect_line(), "up");
    running.signal(Signal::TERM);
    assert_eq!(running.expect_line(), "signaled");
    assert!(server.client().mutex("job").is_locked().unwrap());
    running.write("go\n");
    assert_eq!(running.wait().code(), Some(7));
    assert_eq!(server.query::<u64>("EXISTS job"), 0);
}

#[test]
fn command_ignores_the_signals_that_run_was_started_to_ignore() {
    if !Path::new("/proc/self/status").exists() {
        return;
    }
    let server = Server::start().unwrap();
    let work = "trap '' HUP; exec $LEASEHOLD run job -- sh -c 'echo up; read go; exit 5'";
    let mut running = Running::start(script(&server, "sh", work));
    assert_eq!(running.expect_line(), "up");
    running.signal(Signal::HUP);
    running.write("go\n");
    assert_eq!(running.wait().code(), Some(5));
}

#[test]
fn lock_is_kept_until_the_whole_group_has_exited() {
    let server = Server::start().unwrap();
    let mutex = server.client().mutex("job");
    // The shell exits immediately, but its child takes longer.
    let child =
        "trap 'echo signaled; read go <&3; exit' TERM; echo up; while :; do sleep 0.02; done";
    let work = format!("exec 3<&0; ({child}) & wait");
    let mut running = Running::start(leasehold(
        &server,
        &["run", "--kill-after", "1h", "job", "-c", &work],
    ));
    assert_eq!(running.expect_line(), "up");
    running.signal(Signal::TERM);
    assert_eq!(running.expect_line(), "signaled");
    assert!(mutex.is_locked().unwrap());
    running.write("go\n");
    assert_eq!(running.wait().code(), Some(143));
    assert!(!mutex.is_locked().unwrap());
}

#[test]
fn child_that_ignores_sigterm_is_killed() {
    let server = Server::start().unwrap();
    let work = "(trap '' TERM; echo up; while :; do sleep 0.02; done) & wait";
    let run = ["run", "--kill-after", "300ms", "job", "-c", work];
    let mut running = Running::start(leasehold(&server, &run));
    assert_eq!(running.expect_line(), "up");
    running.signal(Signal::TERM);
    assert_eq!(running.wait().code(), Some(143));
    running.wait_for_descendants();
}

/// `sudo` starts such programs. This process can't signal them.
#[test]
fn lock_is_kept_while_a_program_of_another_user_runs() {
    if !rustix::process::geteuid().is_root() {
        // Only root can start programs as two users. CI runs as root.
        return;
    }
    let server = Server::start().unwrap();
    let directory = TempDir::new().unwrap();
    let copy = |name: &str, from: &Path, mode| {
        let to = directory.path().join(name);
        fs::copy(from, &to).unwrap();
        fs::set_permissions(&to, fs::Permissions::from_mode(mode)).unwrap();
        to.to_str().unwrap().to_owned()
    };
    fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let program = copy("leasehold", env!("CARGO_BIN_EXE_leasehold").as_ref(), 0o755);
    let sudo = copy("sudo", "/usr/bin/setpriv".as_ref(), 0o4755);
    let work = format!(
        "exec 3<&0; {sudo} --reuid=0 --clear-groups sh -c 'echo up; read go <&3; echo done' & wait"
    );
    let user = "setpriv --reuid=65534 --regid=65534 --clear-groups";
    let run = format!("exec {user} {program} run --kill-after 300ms job -- sh -c \"$WORK\"");
    let mut command = script(&server, "sh", &run);
    command.env("WORK", work);
    let mut running = Running::start(command);
    assert_eq!(running.expect_line(), "up");
    running.signal(Signal::TERM);
    running.wait_for_error("another user");
    assert!(server.client().mutex("job").is_locked().unwrap());
    running.write("go\n");
    assert_eq!(running.expect_line(), "done");
    assert_eq!(running.wait().code(), Some(143));
    assert!(!server.client().mutex("job").is_locked().unwrap());
}

/// An inherited alarm would otherwise kill only the wrapper.
#[test]
fn alarm_terminates_the_command() {
    let server = Server::start().unwrap();
    let work = "echo up; sleep 60; :";
    let mut running = Running::start(leasehold(&server, &["run", "job", "-c", work]));
    assert_eq!(running.expect_line(), "up");
    running.signal(Signal::ALARM);
    assert_eq!(running.wait().code(), Some(142));
    running.wait_for_descendants();
    assert!(!server.client().mutex("job").is_locked().unwrap());
}

#[test]
fn stopped_command_can_be_terminated() {
    let server = Server::start().unwrap();
    let work = "echo $$; exec sleep 60";
    let mut running = Running::start(leasehold(&server, &["run", "job", "-c", work]));
    let pid = Pid::from_raw(running.expect_line().parse().unwrap()).unwrap();
    kill_process(pid, Signal::STOP).unwrap();
    running.signal(Signal::TERM);
    assert_eq!(running.wait().code(), Some(143));
    assert!(test_kill_process(pid).is_err());
}

/// `timeout` signals both its child and its group, and many programs abort on a second SIGTERM.
#[test]
fn duplicate_signal_reaches_the_command_once() {
    let server = Server::start().unwrap();
    let work = "import signal, time\n\
        signaled = []\n\
        signal.signal(signal.SIGTERM, lambda *_: signaled.append(1))\n\
        print('up', flush=True)\n\
        while not signaled: time.sleep(0.01)\n\
        time.sleep(0.5)\n\
        print('signaled', len(signaled))";
    let run = ["run", "job", "--", "python3", "-c", work];
    let mut running = Running::start(leasehold(&server, &run));
    assert_eq!(running.expect_line(), "up");
    running.signal(Signal::TERM);
    running.signal(Signal::TERM);
    assert_eq!(running.expect_line(), "signaled 1");
    assert_eq!(running.wait().code(), Some(0));
}

/// PID 1 in a container often does not reap orphans, which leaves zombies in the group.
#[cfg(target_os = "linux")]
#[test]
fn zombies_do_not_delay_the_release_in_a_container() {
    let container = "unshare --pid --fork --mount-proc";
    let can_start = std::process::Command::new("sh")
        .args(["-c", &format!("{container} true")])
        .status()
        .is_ok_and(|status| status.success());
    if !can_start {
        eprintln!("skipped: this user can't make a container");
        return;
    }
    let server = Server::start().unwrap();
    let work = "(sleep 0.1; kill $PPID) & sleep 60 & sleep 60 & sleep 60; :";
    let run = format!("$LEASEHOLD run --kill-after 1h job -- sh -c '{work}'");
    let runs = format!("for i in $(seq 15); do {run}; done; echo code $?");
    let first = "import subprocess, sys; subprocess.run(['sh', '-c', sys.argv[1]])";
    let mut command = script(
        &server,
        "sh",
        &format!("{container} python3 -c \"$0\" \"$1\""),
    );
    command.args([first, &runs]);
    Running::start(command).wait_for("code 143");
}
