//! Lost locks and failed releases. The command is terminated before its lease expires.
//!
//! `consul lock` signals too late, and `etcdctl lock` does not detect a loss.
//! See <https://github.com/hashicorp/consul/issues/9788>.

use crate::prelude::*;

fn proxied() -> (Cli, Proxy) {
    let mut cli = cli();
    let proxy = Proxy::to(&cli.server);
    cli.set("LEASEHOLD_URL", proxy.url());
    (cli, proxy)
}

fn exit_on_sigterm() -> String {
    format!("trap 'echo signaled; exit 0' TERM; {IDLE}")
}

/// The default `--kill-after` is longer than the rest of the lease.
#[test]
#[ignore = "long level"]
fn partition_causes_sigterm_and_sigkill_before_the_lease_expires() {
    let (cli, proxy) = proxied();
    let script = format!("trap 'echo $$ signaled' TERM; {IDLE}");
    let mut run = cli.start("run --ttl 9", &script);
    proxy.black_hole(true);
    let pid = run.stdout.expect("signaled").parse().unwrap();
    let pid = rustix::process::Pid::from_raw(pid).unwrap();
    let is_dead = || rustix::process::test_kill_process(pid).is_err();
    eventually("the command is killed", is_dead);
    assert!(cli.is_locked());
    let log = stderr(run.finish().code(75));
    assert_contains_all(&log, &["renew", "SIGTERM"]);
}

#[rstest]
fn revocation_terminates_the_command(cli: Cli) {
    let mut run = cli.start("run --ttl 6", &exit_on_sigterm());
    assert!(cli.mutex().force_unlock().unwrap());
    let log = stderr(run.finish().code(75).stdout("up\nsignaled\n"));
    assert_contains_all(&log, &["\"job\"", "no longer", "'leasehold doctor'"]);
    let line = log.lines().next().unwrap();
    assert!(line.split(' ').count() <= 40, "{line}");
}

#[rstest]
#[case::after_the_grace_period("--kill-after 300ms", "trap '' TERM")]
#[ignore = "long level"]
#[case::immediately("--on-lost kill --kill-after 1h", "trap '' TERM")]
#[ignore = "long level"]
#[case::orphaned("--kill-after 300ms", ":")]
fn processes_that_ignore_sigterm_are_killed(cli: Cli, #[case] flags: &str, #[case] parent: &str) {
    let script = format!("{parent}; (trap '' TERM; {IDLE}) & wait");
    let mut run = cli.start(&format!("run --ttl 3 {flags}"), &script);
    assert!(cli.mutex().force_unlock().unwrap());
    run.finish().code(75);
}

#[rstest]
fn on_lost_ignore_lets_the_command_finish(cli: Cli) {
    let mut run = cli.start("run --ttl 3 --on-lost ignore", "echo up; read line; exit 3");
    assert!(cli.mutex().force_unlock().unwrap());
    let _guard = cli.mutex().lock().unwrap();
    run.stderr.expect("without the lock");
    run.send("\n").finish().code(3);
}

#[rstest]
fn fixed_lease_terminates_a_hung_command(cli: Cli) {
    let script = format!("trap 'echo signaled' TERM; {IDLE}");
    let mut run = cli.start("run --lease 4", &script);
    run.stdout.expect("signaled");
    assert!(cli.is_locked());
    run.stderr.expect("--lease");
    run.finish().code(75);
}

#[rstest]
#[ignore = "long level"]
fn command_that_is_cut_short_abandons_its_lock(cli: Cli) -> TestResult {
    let is_abandoned = |info: leasehold::inspect::LockInfo| {
        !info.is_locked() && matches!(info.predecessor, Predecessor::Abandoned { .. })
    };
    let runs = ["run", "once"]
        .map(|subcommand| cli.start(&format!("{subcommand} --lease 6"), &exit_on_sigterm()));
    for mut run in runs {
        run.finish().code(75);
    }
    assert!(is_abandoned(cli.mutex().inspect()?));
    assert!(is_abandoned(cli.rw_lock().inspect()?));
    assert!(is_abandoned(cli.client.job("job").inspect()?));
    assert_eq!(cli.json("history job")[0]["outcome"], "abandoned");
    Ok(())
}

#[rstest]
fn pause_longer_than_the_ttl_kills_the_command(cli: Cli) -> TestResult {
    let mut run = cli.start("run --ttl 6", "echo up; echo $$; read line");
    let command = run.stdout.expect("\n");
    run.signal(Signal::STOP);
    let guard = cli.mutex().try_lock_for(TIMEOUT)?;
    eventually("the command is killed", || !is_alive(&command));
    run.signal(Signal::CONT).finish().code(75);
    Ok(guard.unlock()?)
}

#[rstest]
#[case::on_renewal("run --ttl 6", "")]
#[case::on_release("run --ttl 10m", "\n")]
fn eviction_is_diagnosed(cli: Cli, #[case] args: &str, #[case] input: &str) {
    cli.redis("CONFIG SET maxmemory-policy volatile-lru");
    let mut run = cli.hold(args);
    cli.redis("CONFIG SET maxmemory 1");
    let is_evicted = || !cli.server.query::<bool>("EXISTS job");
    eventually("the lock is evicted", is_evicted);
    cli.redis("CONFIG SET maxmemory 0");
    let log = stderr(run.send(input).finish().code(75));
    assert_contains_all(&log, &["evict", "restart", "'leasehold doctor'"]);
}

#[rstest]
fn loss_behind_a_closed_connection_is_detected_on_release(cli: Cli) {
    let mut run = cli.hold("run --ttl 10m");
    cli.redis("CLIENT KILL TYPE normal");
    cli.redis("SET job other PX 60000");
    run.send("\n").finish().code(75);
}

#[rstest]
#[ignore = "long level"]
fn failed_release_is_reported_before_and_after_the_retries(cli: Cli) {
    let mut run = cli.hold("run --ttl 9");
    cli.server.kill().unwrap();
    let log = stderr(run.send("\n").finish().success());
    let lines: Vec<_> = log.lines().collect();
    assert!(lines[0].contains("retrying"), "{log}");
    assert!(lines[1].contains("expire"), "{log}");
    assert!(!log.contains("background"), "{log}");
}

#[test]
fn release_is_retried_until_the_server_recovers() {
    let (cli, proxy) = proxied();
    let mut run = cli.start("run --ttl 60", "echo up; read line; exit 3");
    proxy.black_hole(true);
    run.send("\n").stderr.expect("retrying");
    proxy.black_hole(false);
    run.finish().code(3);
    assert!(!cli.is_locked());
}

/// The retry finds the lock free, and may not be able to tell whether the first attempt freed it.
#[rstest]
#[case("run", "release")]
#[ignore = "long level"]
#[case("run -s", "permits/release")]
#[ignore = "long level"]
#[case("once", "release")]
fn lost_reply_to_a_release_keeps_the_exit_code(#[case] mode: &str, #[case] script: &'static str) {
    let (cli, proxy) = proxied();
    // Loads the script, so that the request whose reply is lost takes effect.
    cli.run(&format!("{mode} job -- false")).code(1);
    let mut run = cli.start(mode, "echo up; read line; exit 3");
    let fault = proxy.once(
        move |request| request.runs(script),
        Action::DisconnectBeforeReply,
    );
    let log = stderr(run.send("\n").finish().code(3));
    assert!(!log.contains("not released"), "{log}");
    assert_eq!(fault.hits(), 1);
    cli.ok(&format!("{mode} -n job -- true"));
}

#[rstest]
fn rejected_release_is_reported_and_keeps_the_exit_code(cli: Cli) {
    let mut run = cli.start("run --ttl 10m", "echo up; read line; exit 3");
    cli.redis("ACL SETUSER default -@scripting");
    let log = stderr(run.send("\n").finish().code(3));
    assert_contains_all(&log, &["\"job\" was not released"]);
    assert!(!log.contains("retrying"), "{log}");
}

/// `run` holds two locks, and releases one after the other.
#[test]
#[ignore = "long level"]
fn lease_that_expires_during_the_release_keeps_the_exit_code() {
    let (cli, proxy) = proxied();
    let first_release = |request: &Request| request.runs("permits/release");
    let fault = proxy.once(first_release, Action::DelayReply(ms(5_100)));
    cli.ok("run --lease 5s --io-timeout 1m job -- true");
    assert_eq!(fault.hits(), 1);
    assert_eq!(
        cli.mutex().inspect().unwrap().predecessor,
        Predecessor::Clean
    );
}
