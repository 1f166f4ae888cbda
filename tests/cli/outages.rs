//! `leasehold once` during a server outage: the job is neither cancelled nor repeated.

use leasehold::inspect::AttemptOutcome::{Abandoned, Succeeded};

use crate::once::zone_at_hour;
use crate::prelude::*;

/// With this TTL, `lock()` tolerates an outage of five seconds.
const SHORT_TTL: &str = "--ttl 5";

/// Starts a server that keeps its data across a restart, and points the CLI at it.
fn start_durable_server(cli: &mut Cli) -> (DataDirectory, Server) {
    let directory = DataDirectory::create();
    let path = directory.path().to_str().unwrap();
    let server = Server::start_with(["--dir", path, "--appendonly", "yes"]).unwrap();
    cli.set("LEASEHOLD_URL", server.url());
    (directory, server)
}

/// Starts the README's crontab entry on two hosts, and causes an `outage` during the first run.
fn assert_standby_finishes(cli: &mut Cli, client: &Client, flags: &str, outage: impl FnOnce()) {
    let mut readme = include_str!("../../README.md").lines();
    let entry = readme.find_map(|line| line.strip_prefix("0 3 * * * "));
    let entry = entry.unwrap().replace(" once ", &format!(" once {flags} "));
    let report = "#!/bin/sh\nmkdir first 2> /dev/null && echo up && sleep 600\necho finished\n";
    cli.write_executable("report.sh", report);
    cli.set("TZ", zone_at_hour(3));
    let script = format!("PATH=$PATH:$PWD; exec {entry}");
    let job = client.job("report");

    let mut runner = cli.sh(&script);
    runner.stdout.expect("up\n");
    let mut standby = cli.sh(&script);
    wait_for_queue(1, || job.inspect());
    outage();
    runner.finish().code(75).stdout("up\n");
    standby.finish().success().stdout("finished\n");
    let history = job.history().unwrap();
    let outcomes = Vec::from_iter(history.iter().map(|attempt| attempt.outcome));
    assert_eq!(outcomes, [Succeeded, Abandoned]);
}

fn assert_survives_an_outage(flags: &str, duration: Duration) {
    let mut cli = cli();
    let (_directory, server) = start_durable_server(&mut cli);
    assert_standby_finishes(&mut cli, &server.client(), flags, || {
        server.kill().unwrap();
        thread::sleep(duration);
        server.restart().unwrap();
    });
}

fn start_sentinels(cli: &mut Cli) -> SentinelFixture {
    let fixture = SentinelFixture::start();
    let mut addresses = SERVICE_NAME.to_owned();
    for sentinel in &fixture.sentinels {
        addresses += &format!(",127.0.0.1:{}", sentinel.port());
    }
    cli.env.remove("LEASEHOLD_URL");
    cli.set("LEASEHOLD_SENTINEL", addresses);
    fixture
}

#[rstest]
#[ignore = "long level"]
fn release_during_a_failover_reaches_the_new_primary_before_the_exit(mut cli: Cli) {
    let fixture = start_sentinels(&mut cli);
    let [old, new] = &fixture.servers;
    let mut run = cli.hold("run --io-timeout 60 --ttl 1h");
    wait_for_sync(old);
    old.pause().unwrap();
    run.send("\n");
    fixture.wait_for_failover();
    old.resume().unwrap();
    run.finish().success();
    assert_eq!(new.query::<u8>("EXISTS job {job}:lh:rw"), 0);
}

#[test]
#[ignore = "long level"]
fn standby_finishes_the_job_after_an_outage() {
    assert_survives_an_outage(SHORT_TTL, secs(8));
}

#[test]
#[ignore = "takes 40 s"]
fn serial_standby_finishes_the_job_after_a_40_second_outage_with_default_settings() {
    assert_survives_an_outage("", secs(40));
}

#[test]
#[ignore = "long level"]
fn standby_finishes_the_job_after_a_sentinel_failover() {
    let mut cli = cli();
    let fixture = start_sentinels(&mut cli);
    let client = fixture.builder().build().unwrap();
    assert_standby_finishes(&mut cli, &client, SHORT_TTL, || {
        wait_for_sync(&fixture.servers[0]);
        fixture.servers[0].kill().unwrap();
        fixture.wait_for_failover_after(8000);
    });
}

#[rstest]
#[ignore = "long level"]
fn job_that_starts_during_an_outage_runs_after_it(mut cli: Cli) {
    cli.set("TZ", zone_at_hour(3));
    cli.server.kill().unwrap();
    let mut run = cli.spawn(&format!(
        "once {SHORT_TTL} --schedule '0 3 * * *' job -- echo ran"
    ));
    run.stderr.expect("retrying");
    thread::sleep(secs(5));
    cli.server.restart().unwrap();
    run.finish().success().stdout("ran\n");
}

#[rstest]
fn restart_as_the_job_ends_does_not_repeat_it(mut cli: Cli) {
    let (_directory, server) = start_durable_server(&mut cli);
    let mut run = cli.hold("once");
    server.kill().unwrap();
    run.send("\n").stderr.expect("retrying");
    server.restart().unwrap();
    run.finish().success();
    cli.ok("once -n job -- false");
}

#[rstest]
#[ignore = "long level"]
fn user_signal_does_not_abandon_a_completion(mut cli: Cli) {
    let (_directory, server) = start_durable_server(&mut cli);
    let mut run = cli.hold("once --ttl 10m");
    server.kill().unwrap();
    run.send("\n").stderr.expect("retrying");
    run.signal(Signal::USR1);
    // Leaves time to react to the signal.
    thread::sleep(secs(1));
    server.restart().unwrap();
    run.finish().success();
    cli.ok("once -n job -- false");
}

/// A program that exits right after `Job::run` has no background retries to fall back on.
#[rstest]
fn restart_as_a_run_ends_does_not_repeat_the_job(mut cli: Cli) -> TestResult {
    let (_directory, server) = start_durable_server(&mut cli);
    let ran = thread::scope(|scope| {
        server.client().job("job").run(|_| {
            server.kill()?;
            scope.spawn(|| {
                thread::sleep(secs(1));
                server.restart().unwrap();
            });
            Ok::<_, leasehold::Error>(())
        })
    })?;
    assert!(ran.is_some());
    cli.ok("once -n job -- false");
    Ok(())
}

#[rstest]
fn job_that_outlives_its_lease_is_completed(cli: Cli) {
    let mut run = cli.hold("once --lease 2 --on-lost ignore");
    run.stderr.expect("without the lock");
    run.send("\n").finish().success();
    cli.ok("once job -- false");
}

#[rstest]
#[ignore = "long level"]
#[case::after_one_ttl("once --ttl 6", None)]
#[case::after_a_signal("once --ttl 10m", Some(Signal::TERM))]
fn unconfirmed_completion_is_reported(
    cli: Cli,
    #[case] args: &str,
    #[case] signal: Option<Signal>,
) {
    let mut run = cli.hold(args);
    cli.server.kill().unwrap();
    run.send("\n").stderr.expect("retrying");
    if let Some(signal) = signal {
        run.signal(signal);
    }
    let log = stderr(run.finish().success());
    let last_line = log.lines().last().unwrap();
    assert_contains_all(last_line, &["\"job\"", "again"]);
}

#[rstest]
#[ignore = "long level"]
fn restart_quarantine_is_reported_without_repetition(mut cli: Cli) {
    let nodes = [(); 3].map(|()| Server::start().unwrap());
    let urls = nodes.each_ref().map(Server::url);
    cli.env.remove("LEASEHOLD_URL");
    cli.set("LEASEHOLD_REDLOCK", urls.join(","));
    let error = cli.fails("run -n job -- true", 69, "restart quarantine");
    assert_eq!(error.matches("end-quarantine").count(), 1, "{error}");
    for url in &urls {
        let address = url.trim_start_matches("redis://");
        assert!(error.matches(address).count() <= 1, "{error}");
    }

    let mut waiter = cli.spawn("run job -- true");
    assert_contains_all(&waiter.stderr.expect("; retrying\n"), &["end-quarantine"]);
    cli.ok("end-quarantine --yes");
    waiter.finish().success();
}

#[rstest]
#[ignore = "long level"]
fn release_reaches_a_distant_redlock_node_before_the_exit(mut cli: Cli) {
    let redlock = RedlockFixture::start(3);
    let urls = Vec::from_iter(redlock.nodes.iter().map(|node| node.proxy.url()));
    cli.env.remove("LEASEHOLD_URL");
    cli.set("LEASEHOLD_REDLOCK", urls.join(","));
    // The release waits behind the attempt for longer than the library does.
    let distant = &redlock.nodes[2];
    distant
        .proxy
        .always(is_acquire, Action::DelayReply(ms(160)));
    for _ in 0..3 {
        // The CLI waits for only 250 ms more, which a stall can use up.
        let keys_left = repeat_if_stalled(ms(50), || {
            cli.ok("run job -- true");
            distant.query::<u32>("DEL job")
        });
        assert_eq!(keys_left, 0);
    }
}

#[rstest]
#[ignore = "long level"]
fn list_of_sentinels_may_contain_spaces(mut cli: Cli) {
    let _fixture = start_sentinels(&mut cli);
    let list = cli.env["LEASEHOLD_SENTINEL"].replace(',', ", ");
    cli.ok(&format!("run --sentinel '{list}' job -- true"));
}

/// Waits until a waiter has sent two more attempts, and has therefore had the reply to one.
fn wait_for_two_attempts(proxy: &Proxy, kind: LockType) {
    let attempts = || proxy.count(|request| kind.matches_script("acquire", "job", request));
    let before = attempts();
    eventually("the waiter polls", || attempts() >= before + 2);
}

/// The holder's command leaves a file behind for as long as it runs.
#[rstest]
#[ignore = "long level"]
#[case::run("run", "run", LockType::Fair, "abandoned")]
#[ignore = "long level"]
#[case::once("once", "once", LockType::Job, "abandoned")]
#[ignore = "long level"]
#[case::reader("run", "run --shared", LockType::Read, "abandoned")]
#[ignore = "long level"]
#[case::writer("run --shared", "run", LockType::Write, "clean")]
#[ignore = "long level"]
#[case::any("run", "run --any", LockType::Fair, "abandoned")]
#[ignore = "long level"]
#[case::any_behind_a_reader("run --shared", "run --any", LockType::Write, "clean")]
#[ignore = "long level"]
#[case::permit("run --permits 1", "run --permits 1", LockType::Permit, "clean")]
fn waiter_does_not_overlap_with_a_holder_that_the_server_has_forgotten(
    mut cli: Cli,
    #[case] holder: &str,
    #[case] waiter: &str,
    #[case] kind: LockType,
    #[case] predecessor: &str,
) -> TestResult {
    let script = format!("trap 'sleep 1; rm busy; exit 1' TERM; : > busy; {IDLE}");
    let mut holder = cli.start(&format!("{holder} --ttl 9"), &script);
    let proxy = Proxy::to(&cli.server);
    cli.set("LEASEHOLD_URL", proxy.url());
    let check = "test ! -e busy && echo $LEASEHOLD_PREDECESSOR";
    let mut waiter = cli.spawn(&format!("{waiter} job -c '{check}'"));
    wait_for_two_attempts(&proxy, kind);

    cli.server.restart()?;
    waiter.finish().success().stdout(format!("{predecessor}\n"));
    holder.finish().code(75);
    Ok(())
}
