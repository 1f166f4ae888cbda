//! Job control and progress reporting at a terminal.

use std::thread;
use std::time::Duration;

use leasehold::testing::Server;
use rustix::process::{Pid, test_kill_process};
use tempfile::TempDir;
use test_support::prelude::*;

use crate::running::{leasehold, on_terminal, script};

#[test]
fn command_reads_the_terminal_and_gets_ctrl_c_once() {
    let server = Server::start().unwrap();
    let work = "import signal, time\n\
        signaled = []\n\
        signal.signal(signal.SIGINT, lambda *_: signaled.append(1))\n\
        print('got', input(), flush=True)\n\
        while not signaled: time.sleep(0.01)\n\
        time.sleep(0.5)\n\
        print('signaled', len(signaled))\n\
        exit(4)";
    let run = ["run", "job", "--", "python3", "-c", work];
    let mut terminal = on_terminal(&leasehold(&server, &run));
    terminal.write("hello\n");
    terminal.wait_for("got hello");
    terminal.write("\x03"); // Ctrl-C
    terminal.wait_for("signaled 1");
    terminal.wait_for("ended with 4");
    assert!(!server.client().mutex("job").is_locked().unwrap());
}

#[test]
fn ctrl_z_stops_the_job_and_fg_continues_it() {
    let server = Server::start().unwrap();
    let work = "read a; echo up; read a; exit 6";
    let run = format!("$LEASEHOLD run job -- sh -c '{work}'");
    let jobs = format!("set -m; {run}; echo stopped $?; fg; echo done $?");
    let mut terminal = on_terminal(&script(&server, "bash", &jobs));
    terminal.write("begin\n");
    terminal.wait_for("up");
    terminal.write("\x1a"); // Ctrl-Z
    terminal.wait_for("stopped 14"); // 128 + SIGTSTP or SIGSTOP
    terminal.write("again\n");
    terminal.wait_for("done 6");
}

#[test]
fn waiting_user_sees_the_holder() {
    let server = Server::start().unwrap();
    let client = server.client();
    let guard = client.mutex("job").lock().unwrap();
    let terminal = on_terminal(&leasehold(&server, &["run", "job", "--", "echo", "ran"]));
    let line = terminal.wait_for("since");
    let process = format!("/{}/", std::process::id());
    assert!(line.contains(&process), "{line}");
    guard.unlock().unwrap();
    terminal.wait_for("ran");
    terminal.wait_for("ended with 0");
    // So does a user that does not want to wait.
    let _guard = client.mutex("job").lock().unwrap();
    let refused = on_terminal(&leasehold(&server, &["run", "-n", "job", "--", "true"]));
    refused.wait_for("is held by");
    refused.wait_for("ended with 1");
}

/// Otherwise a user who stops the output would block all other hosts.
#[test]
fn command_starts_while_ctrl_s_has_stopped_the_terminal() {
    let server = Server::start().unwrap();
    let guard = server.client().mutex("job").lock().unwrap();
    let directory = TempDir::new().unwrap();
    let mark = directory.path().join("started");
    let touch = ["run", "job", "--", "touch", mark.to_str().unwrap()];
    let mut terminal = on_terminal(&leasehold(&server, &touch));
    terminal.wait_for("waited");
    terminal.write("\x13"); // Ctrl-S
    // By then the next line is due, and can't be written.
    thread::sleep(Duration::from_secs(2));
    guard.unlock().unwrap();
    eventually("the command has started", || mark.exists());
}

#[test]
fn ctrl_c_cancels_a_wait() {
    let server = Server::start().unwrap();
    let guard = server.client().mutex("job").lock().unwrap();
    let mut terminal = on_terminal(&leasehold(&server, &["run", "job", "--", "echo", "ran"]));
    terminal.wait_for("waited");
    terminal.write("\x03");
    terminal.wait_for("ended with -2"); // SIGINT
    guard.unlock().unwrap();
    assert!(!server.client().mutex("job").is_locked().unwrap());
}

/// A shell aborts a loop only if its child dies from SIGINT.
#[test]
fn ctrl_c_terminates_the_loop_around_run() {
    let server = Server::start().unwrap();
    let run = "$LEASEHOLD run job -- sh -c 'echo up; exec sleep 60'";
    let jobs = format!("for i in 1 2 3; do {run}; done; echo went on");
    let mut terminal = on_terminal(&script(&server, "bash", &jobs));
    terminal.wait_for("up");
    terminal.write("\x03");
    terminal.wait_for("ended with -2");
    assert!(!server.client().mutex("job").is_locked().unwrap());
}

#[test]
fn ctrl_backslash_terminates_the_script_around_run() {
    let server = Server::start().unwrap();
    let run = "$LEASEHOLD run job -- sh -c 'echo up; exec sleep 60'";
    // bash would ignore this key.
    let jobs = format!("ulimit -c 0; {run}; echo went on");
    let mut terminal = on_terminal(&script(&server, "sh", &jobs));
    terminal.wait_for("up");
    terminal.write("\x1c");
    terminal.wait_for("ended with -3");
}

#[test]
fn script_continues_after_a_command_that_exits_with_130() {
    let server = Server::start().unwrap();
    let jobs = "$LEASEHOLD run job -- sh -c 'exit 130'; echo went on after $?";
    on_terminal(&script(&server, "bash", jobs)).wait_for("went on after 130");
}

#[test]
fn watch_restores_the_terminal_after_a_signal() {
    let server = Server::start().unwrap();
    let watch = "timeout --foreground --preserve-status 1.5 $LEASEHOLD watch";
    let jobs = format!("{watch}; echo ended $?; stty -a");
    let terminal = on_terminal(&script(&server, "bash", &jobs));
    terminal.wait_for("ended 143");
    let echo = terminal.wait_for("echo ");
    assert!(!echo.contains("-echo "), "{echo}");
}

/// Under `nohup` the CLI has a controlling terminal but must still signal all descendants.
#[test]
fn all_processes_of_a_command_end_after_nohup() {
    let server = Server::start().unwrap();
    let work = "sleep 600 & echo child $! up; wait";
    let run = format!("nohup $LEASEHOLD run job -- sh -c '{work}' </dev/null | cat &");
    let end = "read go; pkill -TERM -P $$ -f 'run job'; wait; ps -o comm= $go; echo over";
    let mut terminal = on_terminal(&script(&server, "bash", &format!("{run} {end}")));
    let line = terminal.wait_for(" up");
    let child = line.split_whitespace().rev().nth(1).unwrap().to_owned();
    terminal.write(&format!("{child}\n"));
    terminal.wait_for("over");
    let child = Pid::from_raw(child.parse().unwrap()).unwrap();
    eventually("the child has ended", || test_kill_process(child).is_err());
}
