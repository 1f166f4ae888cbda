//! An exclusive run holds the mutex and the write lock as one lock.

use crate::prelude::*;

/// Spawns a run and waits until it is queued for the read-write lock.
fn enqueue(cli: &Cli, flags: &str) -> Process {
    let run = cli.spawn(&format!("run {flags} job -c 'echo up; read line'"));
    wait_for_queue(1, || cli.rw_lock().inspect());
    run
}

#[rstest]
#[ignore = "long level"]
fn busy_write_lock_rolls_back_the_mutex_without_a_cooldown(cli: Cli) {
    let _reader = cli.rw_lock().read().unwrap();
    for flags in ["-n", "-w 1", "-w 1 --lease 2h"] {
        let run = format!("run --verbose {flags} --hold-at-least 1h job -- true");
        cli.run(&run).code(1).stderr(contains(own_pid()));
        assert!(!cli.is_locked(), "{flags}");
    }
    let mut run = enqueue(&cli, "--hold-at-least 1h");
    run.signal(Signal::TERM).finish().code(143);
    assert!(!cli.is_locked());
}

#[rstest]
#[case::mutex(|cli: &Cli| cli.mutex().force_unlock().unwrap())]
#[case::write_lock(|cli: &Cli| cli.rw_lock().force_unlock().unwrap())]
fn losing_either_lock_releases_the_other(cli: Cli, #[case] revoke: fn(&Cli) -> bool) {
    let mut run = cli.hold("run --ttl 3");
    assert!(revoke(&cli));
    run.finish().code(75);
    assert!(!cli.is_locked() && !cli.rw_lock().is_locked().unwrap());
}

#[rstest]
#[case("lease", 75)]
#[case("max-hold", 124)]
#[ignore = "long level"]
fn hold_limit_excludes_the_wait_for_readers(cli: Cli, #[case] flag: &str, #[case] code: i32) {
    let reader = cli.rw_lock().read().unwrap();
    let mut run = enqueue(&cli, &format!("--{flag} 3"));
    thread::sleep(secs(3));
    drop(reader);
    run.stdout.expect("up");
    assert!(cli.is_locked());
    run.finish()
        .code(code)
        .stderr(contains(format!("--{flag}")));
}

#[rstest]
fn hold_at_least_includes_the_wait_for_readers(cli: Cli) {
    let reader = cli.rw_lock().read().unwrap();
    let mut run = enqueue(&cli, "--hold-at-least 2");
    thread::sleep(secs(2));
    drop(reader);
    run.send("\n").finish().success();
    assert!(!cli.is_locked());
}

#[rstest]
fn mutex_revoked_during_the_wait_for_readers_is_reacquired(cli: Cli) -> TestResult {
    let reader = cli.rw_lock().read()?;
    let mut run = enqueue(&cli, "--ttl 3 --verbose");
    assert!(cli.mutex().force_unlock()?);
    let guard = cli.mutex().lock()?;
    run.stderr.expect("lost");
    reader.unlock()?;
    wait_for_queue(1, || cli.mutex().inspect());
    guard.unlock()?;
    run.stdout.expect("up");
    Ok(())
}

#[test]
#[ignore = "long level"]
fn admin_commands_treat_the_pair_as_one_lock() {
    for (first, second, kind, filter) in [
        ("-x", "-s", "mutex", ""),
        ("-x", "-s", "mutex", "--kind mutex"),
        ("-s", "-x", "rw_lock", ""),
    ] {
        let cli = cli();
        let script = "echo up; echo $LEASEHOLD_FENCING_TOKEN; read line";
        let mut holder = cli.start(&format!("run {first} --ttl 1h"), script);
        let token = holder.stdout.expect("\n");
        let mut waiter = enqueue(&cli, second);
        for locks in [cli.json("list"), cli.json("show job")] {
            assert_eq!(locks.as_array().unwrap().len(), 1, "{locks}");
            assert_eq!(locks[0]["kind"], kind);
            assert_eq!(locks[0]["waiter_count"], 1);
            assert_eq!(locks[0]["fencing_token"].to_string(), token);
        }
        let revoked = cli.ok(&format!("unlock --force --yes job {filter}"));
        assert_eq!(revoked.lines().count(), 1, "{revoked}");
        waiter.stdout.expect("up");
        assert_eq!(cli.is_locked(), second == "-x");
    }
}

#[rstest]
fn both_records_expire_a_minute_after_the_run(cli: Cli) {
    cli.ok("run job -- true");
    let keys: Vec<String> = cli.server.query("KEYS *");
    assert_eq!(keys.len(), 2, "{keys:?}");
    for key in keys {
        let ttl: i64 = cli.server.query(&format!("TTL {key}"));
        assert!((1..=60).contains(&ttl), "{key}: {ttl} s");
    }
}

#[rstest]
fn token_exceeds_that_of_a_writer_that_went_first(cli: Cli) {
    let reader = cli.rw_lock().read().unwrap();
    let rw_lock = cli.rw_lock();
    let writer = thread::spawn(move || rw_lock.write().unwrap().fencing_token());
    wait_for_queue(1, || cli.rw_lock().inspect());
    let mut run = cli.spawn("run job -c 'echo $LEASEHOLD_FENCING_TOKEN'");
    wait_for_queue(2, || cli.rw_lock().inspect());
    drop(reader);
    let token: FencingToken = run.stdout.expect("\n").parse().unwrap();
    assert!(token > join_thread(writer));
}

const PRINT_TOKEN: &str = "echo up; echo $LEASEHOLD_FENCING_TOKEN; read line";

/// The two locks have different tokens, and the command knows only one.
#[rstest]
#[case::on_renewal("run --ttl 6", "")]
#[case::on_release("run --ttl 10m", "\n")]
#[case::any("run --any --ttl 10m", "\n")]
fn loss_is_reported_with_the_commands_token(cli: Cli, #[case] args: &str, #[case] input: &str) {
    let mut run = cli.start(args, PRINT_TOKEN);
    let token = run.stdout.expect("\n");
    assert!(cli.mutex().force_unlock().unwrap());
    let log = stderr(run.send(input).finish().code(75));
    assert_contains_all(&log, &[&format!("(fencing token {token})")]);
}

#[rstest]
fn finished_run_is_shown_with_the_commands_token(
    cli: Cli,
    #[values("run", "run --hold-at-least 1h")] args: &str,
) {
    let mut run = cli.start(args, &format!("{PRINT_TOKEN}; kill -KILL $$"));
    let token = run.stdout.expect("\n");
    run.send("\n").finish().code(137);
    let locks = cli.json("show job");
    assert!(!locks[0].is_null());
    for lock in locks.as_array().unwrap() {
        assert_eq!(lock["fencing_token"].to_string(), token);
        assert_eq!(lock["predecessor"]["fencing_token"].to_string(), token);
    }
}

#[rstest]
fn cooldown_keeps_out_readers(cli: Cli, #[values("run", "run --any")] mode: &str) {
    cli.ok(&format!("{mode} --hold-at-least 3h job -- true"));
    cli.run("run -n --shared job -- true").code(1);
    cli.run("run -n job -- true").code(1);
    cli.ok("unlock --force --yes job");
    cli.ok("run -n job -- true");
}

/// A second connection would cost several round trips, and more with TLS.
#[rstest]
fn both_locks_are_released_on_the_connection_that_took_them(mut cli: Cli) {
    let proxy = Proxy::to(&cli.server);
    cli.set("LEASEHOLD_URL", proxy.url());
    let mut run = cli.hold("run --lease 1h");
    let connections = proxy.connections_total();
    run.send("\n");
    run.finish().success();
    assert_eq!(proxy.count(is_release), 2);
    assert_eq!(proxy.connections_total(), connections);
}
