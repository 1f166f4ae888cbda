//! The command never outlives the CLI.

use std::net::TcpListener;
use std::process::Command;
use std::time::{Duration, Instant};

use leasehold::testing::Server;
use rustix::process::Signal;
use tempfile::TempDir;
use test_support::prelude::*;

use crate::running::{Running, leasehold, on_terminal, output, script};

/// Ignores signals, has children, and prints the CLI's PID.
const STUBBORN: &str =
    "trap '' $(seq 16) $(seq 18 64) 2>&-; sleep 99 & sleep 99 & echo $PPID; wait";

fn shell(line: &str) -> String {
    let output = Command::new("sh").args(["-c", line]).output().unwrap();
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

fn is_alive(pid: &str) -> bool {
    let state = shell(&format!("ps -o stat= -p {pid}"));
    !state.is_empty() && !state.starts_with('Z')
}

#[track_caller]
fn assert_no_survivors(run: &mut Running) {
    eventually("the CLI has exited", || !run.is_running());
    let start = Instant::now();
    run.wait_for_descendants();
    assert!(start.elapsed() < Duration::from_secs(5));
}

#[cfg(target_os = "linux")]
#[test]
fn no_signal_leaves_survivors() {
    use signal_hook::consts::*;
    let harmless = [
        SIGCHLD, SIGCONT, SIGSTOP, SIGTSTP, SIGTTIN, SIGTTOU, SIGURG, SIGWINCH,
    ];
    // The CLI forwards or ignores these, and libc reserves 32 and 33.
    let survivable = [
        SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGALRM, SIGUSR1, SIGUSR2, SIGPIPE, 32, 33,
    ];
    let server = Server::start().unwrap();
    for subcommand in ["run", "once"] {
        for signal in (1..=64).filter(|signal| !harmless.contains(signal)) {
            println!("{subcommand}, signal {signal}");
            let line = format!("ulimit -c 0; exec $LEASEHOLD {subcommand} job{signal} -c \"$0\"");
            let mut command = script(
                &server,
                "sh",
                &format!("exec env --default-signal sh -c '{line}' \"$0\""),
            );
            command.arg(STUBBORN);
            let mut run = Running::start(command);
            let kill = format!("kill -{signal} {}", run.expect_line());
            // Rust's stack overflow handler swallows the first SIGSEGV or SIGBUS.
            eventually("the CLI dies", || {
                shell(&kill);
                if survivable.contains(&signal) {
                    run.signal(Signal::KILL);
                }
                !run.is_running()
            });
            assert_no_survivors(&mut run);
        }
    }
}

#[test]
fn exclusion_survives_sigkill_to_the_process_group_with_and_without_tls_and_acls() {
    let directory = TempDir::new().unwrap();
    let [key, cert] = ["key", "cert"].map(|name| format!("{}/{name}", directory.path().display()));
    shell(&format!(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test \
         -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE \
         -keyout {key} -out {cert}"
    ));
    let port = TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap()
        .port();
    let options = format!(
        "--tls-port {port} --tls-cert-file {cert} --tls-key-file {key} --tls-auth-clients no"
    );
    let server = Server::start_with(options.split(' ')).unwrap();
    let mut guide = include_str!("../../src/guide/servers.md").lines();
    let user = guide.find(|line| line.starts_with("ACL SETUSER locks"));
    server.query::<()>(user.unwrap());
    for url in [
        server.url(),
        format!("rediss://locks:PASSWORD@127.0.0.1:{port}"),
    ] {
        let run = |prefix: &str, flags: &str, work: &str| {
            let line = format!("exec {prefix} $LEASEHOLD run {flags} billing:job -c \"$0\"");
            let mut command = script(&server, "sh", &line);
            command
                .arg(work)
                .env("LEASEHOLD_URL", &url)
                .env("SSL_CERT_FILE", &cert);
            command
        };
        let mut first = Running::start(run(
            "timeout -s KILL 99",
            "--ttl 3",
            &format!("echo $$; {STUBBORN}"),
        ));
        let [command, _] = [first.expect_line(), first.expect_line()];
        for flags in ["--nonblocking -s", "--nonblocking -x"] {
            assert_eq!(output(run("", flags, "true")).code, Some(1));
        }
        // `timeout` treats this as its deadline and kills its whole process group.
        first.signal(Signal::ALARM);
        let second = Running::start(run("", "", "echo up"));
        second.wait_for("up");
        assert!(!is_alive(&command));
        assert_no_survivors(&mut first);
    }
}

#[test]
fn command_that_kills_the_cli_immediately_does_not_escape() {
    let server = Server::start().unwrap();
    for n in 0..30 {
        let run = ["run", &n.to_string(), "-c", "kill -9 $PPID; sleep 99"];
        let mut run = Running::start(leasehold(&server, &run));
        assert_no_survivors(&mut run);
        assert_eq!(run.wait().code(), None);
    }
}

#[test]
fn only_the_command_is_killed_at_a_terminal() {
    let server = Server::start().unwrap();
    let line =
        "$LEASEHOLD run job -c 'echo pid $$; kill -9 $PPID; exec sleep 99'; read a; echo got $a";
    let mut terminal = on_terminal(&script(&server, "sh", line));
    let line = terminal.wait_for("pid ");
    eventually("the command is dead", || {
        !is_alive(line.rsplit(' ').next().unwrap())
    });
    terminal.write("input\n");
    terminal.wait_for("got input");
}

#[test]
fn reaper_killed_during_the_wait_is_replaced() {
    let server = Server::start().unwrap();
    let mutex = server.client().mutex("job");
    let guard = mutex.lock().unwrap();
    let mut run = Running::start(leasehold(&server, &["run", "job", "-c", STUBBORN]));
    eventually("the run is queued", || {
        mutex.inspect().unwrap().waiter_count == 1
    });
    let reaper = shell(&format!(
        "pgrep -P {}",
        mutex.inspect().unwrap().waiters[0].pid
    ));
    assert!(is_alive(&reaper));
    shell(&format!("kill -9 {reaper}"));
    eventually("the reaper is dead", || !is_alive(&reaper));
    guard.unlock().unwrap();
    run.expect_line();
    run.signal(Signal::KILL);
    assert_no_survivors(&mut run);
}

#[test]
fn forwarded_signal_that_kills_only_the_command_leaves_no_survivors() {
    let server = Server::start().unwrap();
    let work = format!("({STUBBORN}) & wait");
    for signal in [Signal::ALARM, Signal::USR1, Signal::USR2] {
        let run = ["run", "--kill-after", "0.1", "job", "-c", &work];
        let mut run = Running::start(leasehold(&server, &run));
        run.expect_line();
        run.signal(signal);
        assert_no_survivors(&mut run);
    }
}

#[test]
fn normal_exit_spares_background_processes() {
    let server = Server::start().unwrap();
    let work = "exec 3<&0; (read a <&3; echo got $a) &";
    let mut run = Running::start(leasehold(&server, &["run", "job", "-c", work]));
    eventually("the CLI has exited", || !run.is_running());
    run.write("input\n");
    run.wait_for("got input");
}

#[test]
fn children_of_a_killed_command_do_not_outlive_the_lock() {
    let server = Server::start().unwrap();
    let mut command = script(&server, "sh", "exec $LEASEHOLD run job -c \"$0\"");
    command.arg("sleep 99 & echo $!; kill -9 $$");
    let mut run = Running::start(command);
    let child = run.expect_line();
    eventually("the CLI has exited", || !run.is_running());
    assert!(!is_alive(&child));
}
