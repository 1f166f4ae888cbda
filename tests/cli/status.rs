//! `leasehold status`: whether jobs have run.

use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};

use crate::once::{distant_nightly, zone_at_hour};
use crate::prelude::*;

const NIGHTLY: &str = "once --schedule '0 3 * * *'";

fn output(cli: &Cli, args: &str, code: i32) -> String {
    let run = cli.run(&format!("status {args}")).code(code).stderr("");
    String::from_utf8_lossy(&run.get_output().stdout).into()
}

fn jobs(cli: &Cli, args: &str, code: i32) -> Value {
    serde_json::from_str(&output(cli, &format!("--json {args}"), code)).unwrap()
}

/// Asserts that the only output is one line for Nagios, which contains `text`, and returns it.
#[track_caller]
fn assert_unknown(cli: &Cli, args: &str, text: &str) -> String {
    let line = output(cli, args, 3);
    assert!(
        line.starts_with("UNKNOWN: ") && line.lines().count() == 1,
        "{line}"
    );
    assert_contains_all(&line, &[text]);
    line
}

/// Asserts the state of `job` in `status` and in `show`, and returns its status.
#[track_caller]
fn assert_state(cli: &Cli, state: &str, code: i32) -> Value {
    let status = jobs(cli, "job", code)[0].take();
    assert_eq!(status["state"], state);
    assert_contains_all(&output(cli, "job", code), &[&format!("job   {state} ")]);
    let shown = cli.ok("show job");
    let line = shown.lines().find(|line| line.starts_with("state"));
    assert_contains_all(line.unwrap(), &[state]);
    assert_eq!(cli.json("show job")[0]["job"], status);
    status
}

/// Moves each attempt of `job` into the past, so that its next occurrence was the given time ago.
fn backdate(cli: &Cli, lateness: Duration) {
    let key = "{job}:lh:job:history";
    let next = (UNIX_EPOCH.elapsed().unwrap() - lateness).as_millis();
    let attempts: Vec<(String, String)> = cli.server.query(&format!("HGETALL {key}"));
    for (owner, attempt) in attempts {
        let number = |name: &str| -> i128 {
            let value = attempt
                .split(' ')
                .find_map(|field| field.strip_prefix(name));
            value.unwrap().parse().unwrap()
        };
        let shift = number("next=") - next as i128;
        let mut moved = attempt.clone();
        for (name, per_ms) in [("next=", 1), ("occurrence=", 1), ("token=", 1000)] {
            let (old, new) = (number(name), number(name) - shift * per_ms);
            moved = moved.replace(&format!("{name}{old}"), &format!("{name}{new}"));
        }
        let mut store = leasehold::redis::cmd("HSET");
        store.arg(key).arg(owner).arg(moved);
        store.exec(&mut cli.server.connection()).unwrap();
    }
}

#[rstest]
fn follows_a_job_from_its_first_failure_until_it_is_forgotten(mut cli: Cli) {
    cli.set("TZ", zone_at_hour(9));
    assert_unknown(&cli, "job", "no job matches");
    cli.run(&format!("{NIGHTLY} job -c 'exit 9'")).code(9);
    let failed = assert_state(&cli, "failed", 2);
    assert_eq!(failed["last_success"], Value::Null);
    cli.fails("once job -- true", 64, "has a schedule");
    let occurrence = failed["last_attempt"]["occurrence"].as_f64().unwrap();
    assert_eq!(failed["next_occurrence"], occurrence + 86_400.0);
    assert_contains_all(&output(&cli, "", 2), &["never", "failed (exit code 9)"]);
    let ttl: u64 = cli.server.query("TTL {job}:lh:job:history");
    assert!(ttl > 365 * 86_400);
    cli.ok("forget job");
    assert_unknown(&cli, "", "no jobs");

    let mut run = cli.hold(NIGHTLY);
    assert_state(&cli, "running", 0);
    assert_eq!(cli.json("list")[0]["name"], "job");
    run.send("\n").finish().success();
    let success = assert_state(&cli, "ok", 0)["last_success"].take();
    assert!(success.as_f64().unwrap() > occurrence);
    assert_eq!(cli.json("list"), json!([]));

    // The next night fails often enough to push the success out of the history.
    let now = SystemTime::now();
    let job = cli.client.job("job").for_occurrence(now, now + secs(3600));
    for _ in 0..25 {
        job.begin(TIMEOUT).unwrap().unwrap().fail(1).unwrap();
    }
    let stored = assert_state(&cli, "failed", 2)["last_success"].take();
    assert!((stored.as_f64().unwrap() - success.as_f64().unwrap()).abs() < 60.0);
    cli.ok("forget job");
    assert_unknown(&cli, "job", "no job matches");
}

#[rstest]
#[ignore = "long level"]
fn job_that_is_no_longer_called_becomes_overdue(cli: Cli) {
    cli.ok("once --every 1s job -- true");
    let is_overdue = || cli.spawn("status --grace 0").wait().code() == Some(2);
    eventually("the next occurrence is due", is_overdue);
    assert_eq!(jobs(&cli, "--grace 0", 2)[0]["state"], "overdue");
    backdate(&cli, secs(8 * 60));
    assert_state(&cli, "ok", 0);
    backdate(&cli, secs(11 * 60));
    assert_state(&cli, "overdue", 2);
    assert_eq!(jobs(&cli, "--grace 1h", 0)[0]["state"], "ok");
}

#[rstest]
#[ignore = "long level"]
fn job_scheduled_from_rust_has_a_next_occurrence_and_becomes_overdue(cli: Cli) -> TestResult {
    let cron = format!("CRON_TZ=Asia/Kolkata {}", distant_nightly());
    let job = cli.client.job("job").with_cron(&cron);
    job.run(|_| Ok::<_, leasehold::Error>(()))?;
    let next = job.next_occurrence()?.unwrap().duration_since(UNIX_EPOCH)?;
    assert_eq!(next.as_secs() % 3600, 1800);
    let status = assert_state(&cli, "ok", 0);
    assert_eq!(status["next_occurrence"], next.as_secs_f64());
    backdate(&cli, secs(11 * 60));
    assert_state(&cli, "overdue", 2);
    Ok(())
}

/// Cron starts `--every 1d` at 03:00, which must not be overdue from 00:10 until then.
#[rstest]
#[ignore = "long level"]
fn period_without_an_offset_is_overdue_a_period_after_the_last_call(cli: Cli) -> TestResult {
    // Chooses a period of about a day, whose latest occurrence was about three hours ago.
    let now = UNIX_EPOCH.elapsed()?.as_secs();
    let period = (86_400..)
        .find(|period| (now % period) / 3600 == 3)
        .unwrap();
    cli.ok(&format!("once --every {period} job -- true"));
    backdate(&cli, secs(now % period));
    assert_state(&cli, "ok", 0);
    backdate(&cli, secs(now % period + 20 * 60));
    assert_state(&cli, "overdue", 2);

    // An offset says when the calls are due.
    let job = cli.client.job("job");
    job.forget()?;
    let job = job.every_with_offset(secs(period), ms(1));
    job.run(|_| Ok::<_, leasehold::Error>(()))?;
    backdate(&cli, secs(20 * 60));
    assert_state(&cli, "overdue", 2);
    Ok(())
}

#[rstest]
#[ignore = "long level"]
fn job_that_hangs_is_overdue_and_still_running(cli: Cli) {
    let _hung = cli.hold("once --every 1s");
    cli.fails("once --every 1s job -- true", 75, "still running");
    let is_overdue = || cli.spawn("status --grace 0").wait().code() == Some(2);
    eventually("the run has lasted a period", is_overdue);
    let table = output(&cli, "--grace 0", 2);
    assert_contains_all(&table, &["overdue (still running)"]);
}

#[rstest]
fn killed_job_has_failed_once_its_lease_expires(cli: Cli) {
    let mut run = cli.hold("once --ttl 1h");
    run.signal(Signal::KILL);
    run.wait();
    assert_eq!(jobs(&cli, "--grace 0 job", 0)[0]["state"], "running");
    cli.redis("PEXPIRE {job}:lh:job 0");
    let status = assert_state(&cli, "failed", 2);
    assert_eq!(status["last_attempt"]["outcome"], "abandoned");
    assert_eq!(status["next_occurrence"], Value::Null);
}

#[rstest]
#[ignore = "long level"]
fn job_that_runs_again_is_failed_until_it_succeeds(cli: Cli) {
    cli.run("once job -c 'exit 9'").code(9);
    let mut retry = cli.hold("once");
    let status = assert_state(&cli, "failed", 2);
    assert_eq!(status["last_failure"]["reason"], "exit code 9");
    assert_contains_all(&output(&cli, "", 2), &["running", "exit code 9"]);
    assert_contains_all(&cli.ok("show job"), &["exit code 9"]);
    retry.send("\n").finish().success();
    assert_state(&cli, "ok", 0);
}

#[rstest]
#[ignore = "long level"]
fn counts_every_job_but_lists_only_those_that_need_watching(cli: Cli) {
    cli.ok("once item:1 -- true");
    let _running = cli.hold("once");
    assert_eq!(output(&cli, "", 0), "OK: 1 running, 1 ok\n");
    assert_eq!(output(&cli, "--quiet", 0), "");
    assert_eq!(jobs(&cli, "", 0), json!([]));
    assert!(!output(&cli, "--prometheus", 0).contains("item:1"));

    cli.ok("once --every 365d yearly -- true");
    cli.run("once item:2 -- false").code(1);
    let first_words = |args| {
        let table = output(&cli, args, 2);
        assert!(
            table.starts_with("CRITICAL: 1 failed, 1 running, 2 ok\n"),
            "{table}"
        );
        let words = table
            .lines()
            .skip(1)
            .filter_map(|line| line.split(' ').next());
        Vec::from_iter(words.map(str::to_owned))
    };
    assert_eq!(first_words(""), ["NAME", "item:2", "yearly"]);
    assert_eq!(first_words("--quiet"), ["NAME", "item:2"]);
}

#[rstest]
fn reason_written_by_another_program_cannot_inject_control_characters(cli: Cli) {
    let attempt = "token=1 outcome=failed reason=a\x1b[2J\nb";
    let mut store = leasehold::redis::cmd("HSET");
    store.arg("{job}:lh:job:history").arg("owner").arg(attempt);
    store.exec(&mut cli.server.connection()).unwrap();
    let exhausted = cli.fails("once --max-attempts 1 job -- true", 70, "attempts");
    for text in [
        output(&cli, "", 2),
        cli.ok("history job"),
        cli.ok("show job"),
        exhausted,
    ] {
        assert_contains_all(&text, &["[2J"]);
        assert!(!text.contains("\nb") && !text.contains('\x1b'), "{text}");
    }
}

#[rstest]
fn late_success_of_a_forgotten_job_has_a_status(cli: Cli) -> TestResult {
    let job = cli.client.job("job").with_ttl(secs(3600));
    let run = job.begin(TIMEOUT)?.unwrap();
    cli.redis("PEXPIRE {job}:lh:job 0");
    cli.ok("forget job");
    run.complete()?;
    assert_state(&cli, "ok", 0);
    Ok(())
}

#[rstest]
#[ignore = "long level"]
fn any_unhealthy_match_fails_the_check(cli: Cli) {
    cli.ok("run db:mutex -- true");
    for name in ["db:a", "db:b", "'web[1]'", "'{tag}x'"] {
        cli.ok(&format!("once {name} -- true"));
    }
    cli.run("once web1 -- false").code(1);
    let mut foreign = leasehold::redis::cmd("SET");
    foreign.arg(b"{\xff}:lh:job").arg(1);
    foreign.exec(&mut cli.server.connection()).unwrap();
    for (pattern, code, names) in [
        ("", 2, &["web1"][..]),
        ("'*'", 2, &["db:a", "db:b", "web1", "web[1]", "{tag}x"]),
        ("'db:*'", 0, &["db:a", "db:b"]),
        ("'web?'", 2, &["web1"]),
        ("'web[1]'", 0, &["web[1]"]),
        ("'*}x'", 0, &["{tag}x"]),
    ] {
        let jobs = jobs(&cli, pattern, code);
        let found = jobs.as_array().unwrap().iter().map(|job| &job["name"]);
        assert_eq!(Vec::from_iter(found), names);
        assert_eq!(output(&cli, pattern, code).lines().count(), names.len() + 2);
    }
    assert_unknown(&cli, "'mail:*'", "no job matches");
}

#[rstest]
#[ignore = "long level"]
fn usage_error_and_unreachable_server_are_unknown(cli: Cli) {
    cli.ok("once job -- true");
    cli.rejects("status --grace soon", 3, "--grace");
    cli.rejects("status --json --prometheus", 3, "cannot be used");
    cli.rejects("status --no-such-flag", 3, "--no-such-flag");
    cli.rejects("--no-such-flag status", 3, "--no-such-flag");
    assert_unknown(&cli, "''", "empty");
    cli.rejects("--namespace run status --bad", 3, "--bad");
    cli.rejects("--namespace status run --bad", 64, "--bad");
    let error = assert_unknown(&cli, "redis://user:secret@host", "--url");
    assert!(!error.contains("secret"), "{error}");
    cli.server.kill().unwrap();
    assert_unknown(&cli, "job", "127.0.0.1");
    assert_unknown(&cli, "--quiet", "127.0.0.1");
    cli.fails("status --json", 3, "127.0.0.1");
    cli.fails("status --prometheus", 3, "127.0.0.1");
}

/// Runs jobs whose names need escaping, and returns their metrics.
fn metrics(cli: &Cli) -> String {
    cli.run("once --every 365d --ttl 1h job -- false").code(1);
    for name in ["a\"b\\c\nd", "\x1b[1m\té"] {
        let run = cli.client.job(name).begin(TIMEOUT).unwrap();
        run.unwrap().complete().unwrap();
    }
    output(cli, "--prometheus '*'", 2)
}

#[rstest]
fn prometheus_output_has_every_state_and_escapes_names(cli: Cli) {
    let text = metrics(&cli);
    let status = cli.client.job("a\"b\\c\nd").status().unwrap().unwrap();
    let success = status.last_success.unwrap().duration_since(UNIX_EPOCH);
    let (metric, success) = (
        "leasehold_job_last_success_timestamp_seconds",
        success.unwrap().as_secs(),
    );
    for line in [
        r#"leasehold_job_state{name="job",state="failed"} 1"#,
        r#"leasehold_job_state{name="job",state="ok"} 0"#,
        r#"leasehold_job_state{name="\\u{1b}[1m\\té",state="ok"} 1"#,
        &format!(r#"{metric}{{name="job"}} 0"#),
        &format!(r#"{metric}{{name="a\"b\\c\nd"}} {success}"#),
    ] {
        assert_contains_all(&text, &[&format!("\n{line}\n")]);
    }
}

const GUIDE: &str = include_str!("../../src/guide/cli.md");

#[rstest]
#[ignore = "long level"]
fn promtool_accepts_the_metrics(cli: Cli) {
    if !cli.sh("command -v promtool").wait().success() {
        return skip("requires promtool");
    }
    cli.ok("once --every 365d retired -- true");
    cli.ok("forget retired");
    cli.write("metrics", metrics(&cli));
    cli.sh("promtool check metrics < metrics")
        .finish()
        .success();
}

#[rstest]
fn crontab_entry_of_the_guide_prints_only_if_a_job_is_unhealthy(cli: Cli) {
    let mut lines = GUIDE.lines();
    let entry = lines.find_map(|line| line.strip_prefix("0 8 * * * "));
    cli.ok("once report -- true");
    cli.sh(entry.unwrap()).finish().stdout("").stderr("");
    cli.ok("forget report");
    cli.run("once report -- false").code(1);
    let mail = cli.sh(entry.unwrap()).finish().code(2);
    let mail = String::from_utf8_lossy(&mail.get_output().stdout);
    assert_contains_all(&mail, &["report  failed"]);
    assert!(!mail.contains("backup"), "{mail}");
}

/// Leaves `job` running on a client that never renews or releases it.
fn leave_running(cli: &Cli, job: leasehold::Job) {
    let job = job.with_options(fixed_lease(secs(3600)));
    std::mem::forget(job.begin(TIMEOUT).unwrap().unwrap().into_sendable());
    assert_state(cli, "running", 0);
}

#[track_caller]
fn assert_overdue_until_unlocked(cli: &Cli, flags: &str) {
    assert_state(cli, "overdue", 2);
    assert_contains_all(&cli.ok("unlock --force --yes job"), &["job revoked"]);
    assert_state(cli, "failed", 2);
    assert_eq!(cli.ok(&format!("once -n {flags} job -- echo ran")), "ran\n");
    assert_state(cli, "ok", 0);
}

#[rstest]
#[ignore = "long level"]
fn job_whose_lock_has_no_ttl_is_overdue_until_it_is_unlocked(cli: Cli) {
    leave_running(&cli, cli.client.job("job"));
    cli.redis("PERSIST {job}:lh:job");
    assert_contains_all(&cli.ok("show job"), &["expires in      never", &own_pid()]);
    assert_overdue_until_unlocked(&cli, "");
}

/// The record of the holder lasts for only a week, but an earlier completion for a year.
#[rstest]
#[ignore = "long level"]
fn scheduled_job_whose_lock_has_outlived_its_record_can_be_unlocked(cli: Cli) {
    let (now, hour) = (SystemTime::now(), secs(3600));
    let job = cli.client.job("job");
    let earlier = job.clone().for_occurrence(now - 48 * hour, now + hour);
    earlier.begin(TIMEOUT).unwrap().unwrap().complete().unwrap();
    leave_running(&cli, job.for_occurrence(now, now + hour));
    cli.redis("PERSIST {job}:lh:job");
    cli.redis("DEL {job}:lh:job:record");
    assert_overdue_until_unlocked(&cli, "--every 1d");
}

#[rstest]
#[ignore = "long level"]
fn job_that_started_in_the_future_is_overdue_until_it_is_unlocked(cli: Cli) {
    let (history, day) = ("{job}:lh:job:history", secs(86_400));
    leave_running(&cli, cli.client.job("job"));

    // Store what a server would have stored if its clock had been a day ahead.
    let token: u64 = cli.server.query("HGET {job}:lh:job:record fencing");
    let postdated = token + day.as_micros() as u64;
    let (owner, attempt): (String, String) = cli.server.query(&format!("HGETALL {history}"));
    let attempt = attempt.replace(&token.to_string(), &postdated.to_string());
    let store = leasehold::redis::Cmd::hset(history, owner, attempt);
    store.exec(&mut cli.server.connection()).unwrap();
    cli.redis(&format!("HSET {{job}}:lh:job:record fencing {postdated}"));
    let expiry = postdated / 1000 + 30_000;
    cli.redis(&format!("PEXPIREAT {{job}}:lh:job {expiry}"));
    assert_overdue_until_unlocked(&cli, "");

    // Tokens stay ahead of the clock, but later runs are healthy.
    cli.ok("forget job");
    leave_running(&cli, cli.client.job("job"));
}

#[rstest]
fn name_of_a_lock_suggests_show(cli: Cli) {
    let _guard = cli.mutex().lock().unwrap();
    assert_unknown(&cli, "job", "'leasehold show'");
}

#[rstest]
fn permanent_completion_is_listed_after_its_history_has_expired(cli: Cli) {
    cli.ok("once job -- true");
    let before = cli.json("status job");
    cli.redis("DEL {job}:lh:job:history {job}:lh:job:record");
    assert_eq!(cli.json("status '*'"), before);
    assert_eq!(cli.ok("status"), "OK: 1 ok\n");
    cli.ok("forget job");
    cli.run("status").code(3);
}

/// The server has lost the attempt, so only the completion knows when the job is due again.
#[rstest]
fn job_that_completes_after_a_loss_of_data_keeps_its_schedule(mut cli: Cli) {
    cli.set("TZ", zone_at_hour(9));
    let mut run = cli.hold(&format!("{NIGHTLY} --ttl 10m"));
    cli.redis("FLUSHALL");
    run.send("\n").finish().success();
    let status = jobs(&cli, "job", 0)[0].take();
    let occurrence = status["last_attempt"]["occurrence"].as_f64().unwrap();
    assert_eq!(status["next_occurrence"], occurrence + 86_400.0);

    cli.redis("HSET {job}:lh:job:completion occurrence 1000 next 2000");
    assert_eq!(jobs(&cli, "job", 2)[0]["state"], "overdue");
}
