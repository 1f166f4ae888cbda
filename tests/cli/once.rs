//! `leasehold once`: several hosts start a job, and one of them runs it.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Duration;

use leasehold::testing::Server;
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;
use test_support::prelude::*;

use crate::running::{Running, leasehold, on_terminal, output};
use crate::schedule::zone_at_hour;

/// Returns the README's crontab entry without its schedule.
fn crontab_line() -> &'static str {
    let readme = include_str!("../../README.md");
    let line = readme
        .lines()
        .find_map(|line| line.strip_prefix("0 3 * * * "));
    line.expect("README has a line for a crontab")
}

/// Three hosts run the line as cron does. Returns their exit statuses, sorted.
fn three_hosts(server: &Server, zone: &str, home: &Path) -> Vec<Option<i32>> {
    let program = Path::new(env!("CARGO_BIN_EXE_leasehold")).parent().unwrap();
    let path = format!("/usr/bin:/bin:{}:{}", program.display(), home.display());
    let host = || {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", crontab_line()]).current_dir(home);
        shell.env_clear().env("PATH", &path).env("HOME", home);
        shell.env("LEASEHOLD_URL", server.url()).env("TZ", zone);
        output(shell).code
    };
    let mut codes: Vec<_> = thread::scope(|scope| {
        let hosts = [(); 3].map(|()| scope.spawn(host));
        hosts.into_iter().map(|host| host.join().unwrap()).collect()
    });
    codes.sort_unstable();
    codes
}

#[test]
fn crontab_line_of_readme_runs_a_job_once_a_day() {
    let server = Server::start().unwrap();
    let zone = zone_at_hour(9);
    let home = TempDir::new().unwrap();
    let script = home.path().join("report.sh");
    // Fails on the first run only.
    let text = "#!/bin/sh\necho run >> log; test $(wc -l < log) -gt 1 || exit 3\n";
    fs::write(&script, text).unwrap();
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
    let runs = || {
        fs::read_to_string(home.path().join("log"))
            .unwrap()
            .lines()
            .count()
    };

    assert_eq!(
        three_hosts(&server, &zone, home.path()),
        [Some(0), Some(0), Some(3)]
    );
    assert_eq!(runs(), 2, "another host repeats a run that failed");
    assert_eq!(three_hosts(&server, &zone, home.path()), [Some(0); 3]);
    assert_eq!(runs(), 2, "the job has succeeded today");

    let history = server.client().once("report").history().unwrap();
    assert!(history[0].occurrence.is_some());
}

#[test]
fn once_honors_nonblock() {
    let server = Server::start().unwrap();
    let once = ["once", "--keep", "1h", "job", "-c", "echo up; read go"];
    let mut holder = Running::start(leasehold(&server, &once));
    assert_eq!(holder.expect_line(), "up");
    let second = ["once", "-n", "--keep", "1h", "job", "--", "true"];
    assert_eq!(output(leasehold(&server, &second)).code, Some(1));
    holder.write("go\n");
    assert_eq!(holder.wait().code(), Some(0));
    assert_eq!(output(leasehold(&server, &second)).code, Some(0));
    let show = output(leasehold(&server, &["show", "job"]));
    assert!(show.out.contains("completed"), "{}", show.out);
    let forget = ["forget", "job"];
    assert_eq!(output(leasehold(&server, &forget)).code, Some(0));
    let failing = ["once", "-n", "--keep", "1h", "job", "-c", "exit 9"];
    assert_eq!(output(leasehold(&server, &failing)).code, Some(9));
}

/// Otherwise a nightly job would silently run only once a week.
#[test]
fn old_completion_is_reported_without_keep() {
    let server = Server::start().unwrap();
    let forgotten = ["once", "job", "--", "true"];
    for _ in 0..2 {
        assert_eq!(output(leasehold(&server, &forgotten)).err, "");
    }
    let (seconds, _): (u64, u64) = server.query("TIME");
    let last_night = (seconds - 24 * 3600) * 1_000_000;
    server.query::<()>(&format!(
        "HSET {{job}}:lh:once:completion completed {last_night}"
    ));
    let error = output(leasehold(&server, &forgotten)).err;
    assert!(
        error.contains("1day") && error.contains("--schedule"),
        "{error}"
    );
    let explicit = ["once", "--keep", "7d", "job", "--", "true"];
    assert_eq!(output(leasehold(&server, &explicit)).err, "");
}

fn await_waiters(server: &Server, count: u64) {
    let job = server.client().once("job");
    eventually("the callers are queued", || {
        job.inspect().unwrap().waiter_count == count
    });
}

#[test]
fn job_that_outlasts_its_retention_runs_once() {
    for (keep, millis) in [("50ms", 100), ("1s", 1500), ("3s", 2850)] {
        let server = Server::start().unwrap();
        let start = |work| {
            Running::start(leasehold(
                &server,
                &["once", "--keep", keep, "job", "-c", work],
            ))
        };
        let mut holder = start("echo up; read go");
        holder.wait_for("up");
        let waiters = [start("exit 9"), start("exit 9")];
        await_waiters(&server, 2);
        thread::sleep(Duration::from_millis(millis));
        holder.write("go\n");
        for mut host in waiters.into_iter().chain([holder]) {
            assert_eq!(host.wait().code(), Some(0), "{keep}: {}", host.errors());
        }
    }
}

#[test]
fn graceful_exit_after_sigterm_leaves_the_job_to_a_waiter() {
    let server = Server::start().unwrap();
    let start = |work| Running::start(leasehold(&server, &["once", "job", "-c", work]));
    let mut holder = start("trap 'exit 0' TERM; echo up; while :; do sleep 0.05; done");
    holder.wait_for("up");
    let mut waiter = start("echo took over");
    await_waiters(&server, 1);
    holder.signal(Signal::TERM);
    assert_eq!(holder.wait().code(), Some(143));
    holder.wait_for_error("not completed");
    waiter.wait_for("took over");
    assert_eq!(waiter.wait().code(), Some(0));
}

#[test]
fn history_and_show_report_attempts() {
    let server = Server::start().unwrap();
    let cli = |arguments: &[&str]| output(leasehold(&server, arguments));
    let json =
        |command| serde_json::from_str::<Value>(&cli(&[command, "job", "--json"]).out).unwrap();
    assert_eq!(json("history"), json!([]));
    cli(&["once", "job", "--", "/no/such/program"]);
    cli(&["once", "job", "-c", "exit 2"]);
    cli(&["once", "job", "-c", "exit 3"]);
    let show = cli(&["show", "job"]).out;
    assert!(
        show.contains("last attempt  failed (exit code 3)"),
        "{show}"
    );
    assert_eq!(json("show")[0]["state"], "free");

    cli(&["once", "job", "--", "sleep", "0.1"]);
    let history = json("history");
    let attempts = history.as_array().unwrap().iter();
    let outcomes: Value = attempts
        .map(|attempt| json!([attempt["outcome"], attempt["exit_code"]]))
        .collect();
    assert_eq!(
        outcomes,
        json!([
            ["succeeded", null],
            ["failed", 3],
            ["failed", 2],
            ["failed", 127]
        ])
    );
    assert!(history[0]["duration"].as_f64().unwrap() >= 0.1);
    assert_eq!(json("show")[0]["last_attempt"], history[0]);

    let host = rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned();
    let table = cli(&["history", "job"]).out;
    assert_eq!(table.matches(&format!("@{host}/")).count(), 4, "{table}");
    let terminal = on_terminal(&leasehold(&server, &["once", "job", "--", "false"]));
    terminal.wait_for(&format!("completed on {host} at 2"));
    terminal.wait_for("ended with 0");
}
