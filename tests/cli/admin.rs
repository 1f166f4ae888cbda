//! Subcommands for inspection and administration.

use std::{fs, process};

use crate::prelude::*;

#[rstest]
fn show_describes_every_lock_with_the_name(cli: Cli) -> TestResult {
    assert_eq!(cli.json("show job")[0]["state"], "free");
    let mut holder = cli.spawn("run job -- sh -c 'echo $LEASEHOLD_FENCING_TOKEN; read line'");
    let token = holder.stdout.expect("\n");
    assert_contains_all(&cli.ok("show job"), &["sh@", &token, "mutex"]);

    let _permit = cli.client.semaphore("job", 2).acquire()?;
    let locks = cli.json("show job");
    assert_eq!(locks[0]["fencing_token"].to_string(), token);
    assert!((1.0..=30.0).contains(&locks[0]["expires_in"].as_f64().unwrap()));
    assert_eq!(locks[1]["kind"], "semaphore");
    assert_eq!(locks[1]["holder_count"], 1);
    Ok(())
}

#[rstest]
fn show_says_when_it_has_no_record_of_a_name(
    cli: Cli,
    #[values("run", "run --shared", "run --permits 2", "once")] args: &str,
) {
    cli.ok(&format!("{args} deploy -- true"));
    assert_contains_all(&cli.ok("show depoly"), &["free", "no record"]);
    let known = cli.ok("show deploy");
    assert!(!known.contains("no record"), "{known}");
}

#[rstest]
fn quiet_show_exits_with_0_only_while_the_lock_is_held(
    cli: Cli,
    #[values("run", "run --shared", "run --permits 2", "once")] args: &str,
) {
    let show = |code: i32| cli.run("show --quiet job").code(code).stdout("").stderr("");
    show(1);
    let mut holder = cli.hold(args);
    show(0);
    holder.send("\n");
    holder.finish().success();
    show(1);
}

#[rstest]
fn quiet_show_counts_a_cooldown_and_a_foreign_lock_as_held(cli: Cli) {
    cli.ok("run --hold-at-least 1h job -- true");
    assert_eq!(cli.ok("show --quiet job"), "");
    cli.redis("SET foreign owner PX 3600000");
    assert_eq!(cli.ok("show --quiet foreign"), "");
}

#[rstest]
fn quiet_show_does_not_report_an_error_as_a_free_lock(cli: Cli) {
    let unreachable = "redis://127.0.0.1:1";
    cli.fails(
        &format!("show --quiet job --url {unreachable}"),
        69,
        "127.0.0.1:1",
    );
    cli.run("show --quiet --json job").code(64);
}

#[rstest]
fn quiet_show_does_not_trust_a_minority_of_redlock_nodes(mut cli: Cli) {
    let nodes = format!(
        "{},redis://127.0.0.1:1,redis://127.0.0.1:2",
        cli.server.url()
    );
    cli.env.remove("LEASEHOLD_URL");
    cli.set("LEASEHOLD_REDLOCK", nodes);
    cli.fails("show --quiet job", 69, "127.0.0.1:1");
}

#[rstest]
fn show_lists_holders_and_waiters_in_order(cli: Cli) {
    let semaphore = || cli.client.semaphore("job", 2);
    let _permits = ["one", "two"].map(|label| {
        semaphore()
            .with_options(LockOptions::new().label(label))
            .acquire()
            .unwrap()
    });
    let _waiters = [("true", 1), ("echo", 2)].map(|(program, position)| {
        let waiter = cli.spawn(&format!("run --permits 2 job -- {program}"));
        wait_for_queue(position, || semaphore().inspect());
        waiter
    });
    let text = cli.ok("show job");
    for (role, expected) in [("holder", ["one", "two"]), ("waiter", ["true", "echo"])] {
        let rows = text.lines().filter_map(|line| line.strip_prefix(role));
        let labels = rows.filter_map(|row| row.trim().split('@').next());
        assert!(labels.eq(expected), "{text}");
    }
}

#[rstest]
#[ignore = "long level"]
fn show_and_list_say_that_a_renewal_is_overdue(
    cli: Cli,
    #[values(("run", "job"), ("once", "{job}:lh:job"))] holder: (&str, &str),
) {
    let (subcommand, key) = holder;
    let _holder = cli.hold(&format!("{subcommand} --ttl 1h"));
    for (minutes_left, is_overdue) in [(35, false), (25, true)] {
        cli.redis(&format!("EXPIRE {key} {}", minutes_left * 60));
        for command in ["show job", "list"] {
            let text = cli.ok(command);
            assert_eq!(text.contains("renewal overdue"), is_overdue, "{text}");
            assert_eq!(
                cli.json(command)[0]["holders"][0]["renewal_overdue"],
                is_overdue
            );
        }
    }
}

#[rstest]
fn foreign_lock_is_described_before_it_is_revoked(cli: Cli) {
    cli.redis("SET session logged-in PX 60000");
    assert_contains_all(&cli.ok("show session"), &["foreign", "expires in"]);
    cli.fails("unlock --force --kind mutex session", 64, "logged-in");
    assert_eq!(cli.server.query::<String>("GET session"), "logged-in");
}

#[rstest]
#[case::no_ttl("SET app:job data", "app:job", "mutex")]
#[ignore = "long level"]
#[case::not_a_string("HSET app:job a b", "app:job", "mutex")]
#[ignore = "long level"]
#[case::other_kind("SET {app:job}:lh:rw data", "{app:job}:lh:rw", "rw-lock")]
fn advice_for_a_key_that_unlock_cannot_delete_works(
    mut cli: Cli,
    #[case] write: &str,
    #[case] key: &str,
    #[case] kind: &str,
) {
    cli.set("LEASEHOLD_NAMESPACE", "app");
    cli.redis(write);
    for flags in ["", "--yes", &format!("--yes --kind {kind}")] {
        let error = cli.fails(&format!("unlock --force {flags} job"), 64, "DEL");
        assert_contains_all(&error, &[&format!("key {key:?}")]);
    }
    assert_eq!(cli.server.query::<u32>(&format!("DEL {key}")), 1);
    cli.ok("run -n job -- true");
}

/// With its namespace as a prefix, the name is too long for a client that has none.
#[rstest]
fn invalid_name_does_not_end_a_listing(cli: Cli) -> TestResult {
    let name = "x".repeat(1020);
    cli.ok(&format!("once --namespace billing {name} -- true"));
    cli.redis("SET {}:lh:job data");
    let _runner = cli.hold("once");
    assert_eq!(cli.client.list("*")?.len(), 1);
    assert_eq!(cli.client.jobs("*")?.len(), 1);
    assert_eq!(cli.json("list")[0]["name"], "job");
    assert_eq!(cli.json("status '*'")[0]["name"], "job");
    assert_eq!(cli.json("status --namespace billing '*'")[0]["name"], name);
    Ok(())
}

#[rstest]
fn overwritten_key_does_not_end_a_listing(cli: Cli) {
    cli.redis("MSET {bad}:lh:job:history data {bad}:lh:any:1 data");
    let mut runner = cli.hold("once");
    assert_eq!(cli.json("list")[0]["name"], "job");
    let status = cli.run("status '*'").code(3).stdout(contains("running"));
    status.stdout(contains("UNKNOWN: job \"bad\""));
    runner.signal(Signal::TERM).finish();
    let status = cli.run("status --json").code(2).stdout(contains("failed"));
    status.stderr(contains("\"bad\""));
}

/// With an expiry, the data looks like another library's lock.
#[rstest]
fn shared_value_is_unlocked_without_deleting_or_showing_its_data(cli: Cli) -> TestResult {
    let token = cli
        .client
        .shared_value::<String>("token")
        .with_expiry(secs(3600));
    token.set(&"s3cret".into())?;
    cli.fails("unlock --force --yes token", 64, "--kind mutex");
    let update = token.update(|token| {
        token.clear();
        assert_eq!(cli.json("list")[0]["kind"], "shared_value");
        assert!(!cli.ok("show token").contains("s3cret"));
        assert_contains_all(
            &cli.ok("unlock --force --yes token"),
            &["shared-value revoked"],
        );
    });
    let error = update.unwrap_err();
    assert!(error.is_lost(), "{error:?}");
    assert_eq!(token.get()?, "s3cret");
    Ok(())
}

#[rstest]
fn list_prints_an_escaped_table_or_json(cli: Cli) -> TestResult {
    let guard = cli.mutex().lock()?;
    let token = u64::from(guard.fencing_token());
    let _reader = cli.client.rw_lock("x\ny\u{1b}[2J").read()?;
    let table = cli.ok("list");
    let rows: Vec<_> = table.lines().collect();
    assert_eq!(rows.len(), 3, "{table}");
    assert!(rows[0].starts_with("NAME") && rows[1].starts_with("job"));
    assert!(rows[1].ends_with(&token.to_string()), "{table}");
    assert!(rows[2].starts_with(r"x\ny\u{1b}[2J"), "{table}");

    let locks = cli.json("list 'j*'");
    assert_eq!(locks.as_array().unwrap().len(), 1);
    assert_eq!(locks[0]["fencing_token"], token);
    assert_eq!(locks[0]["predecessor"]["outcome"], "clean");
    assert_eq!(cli.ok("list --json 'nothing*'"), "[]\n");
    Ok(())
}

#[rstest]
fn list_shows_the_longest_hold_first(cli: Cli) {
    let _guards = ["b", "c", "a"].map(|name| cli.client.mutex(name).lock().unwrap());
    let table = cli.ok("list");
    let names: Vec<_> = table.lines().skip(1).map(|row| &row[..1]).collect();
    assert_eq!(names, ["b", "c", "a"], "{table}");
}

#[rstest]
fn list_names_the_first_waiter(cli: Cli) {
    let _holder = cli.hold("run --label holder");
    let _waiters = [("early", 1), ("late", 2)].map(|(label, position)| {
        let waiter = cli.spawn(&format!("run --label {label} job -- true"));
        wait_for_queue(position, || cli.mutex().inspect());
        waiter
    });
    assert_contains_all(&cli.ok("list"), &["holder@", "2 (first: early@"]);
}

#[rstest]
fn unlock_requires_confirmation_and_names_the_holder(cli: Cli) {
    let guard = cli.mutex().lock().unwrap();
    cli.rejects("unlock job", 64, "--force");
    cli.fails("unlock --force job", 64, "--yes");
    assert!(cli.is_locked());
    let pid = format!("/{}/", process::id());
    assert_contains_all(&cli.ok("unlock --force --yes job"), &["revoked", &pid]);
    assert!(guard.unlock().unwrap_err().is_lost());
    assert_contains_all(&cli.ok("unlock --force --yes job"), &["not locked"]);
}

#[rstest]
#[ignore = "long level"]
fn unlock_frees_a_lock_that_has_lost_its_ttl(cli: Cli) {
    let _holder = cli.hold("run --ttl 1h");
    cli.redis("PERSIST job");
    assert_contains_all(&cli.ok("unlock --force --yes job"), &["mutex revoked"]);
    cli.ok("run -n --hold-at-least 1h job -- true");

    cli.redis("PERSIST job");
    assert_contains_all(&cli.ok("unlock --force --yes job"), &["mutex revoked"]);
    cli.ok("run -n job -- true");
}

#[rstest]
fn unlock_revokes_only_the_given_kind(cli: Cli) -> TestResult {
    let _guards = (cli.mutex().lock()?, cli.rw_lock().read()?);
    cli.ok("unlock --force --yes --kind rw-lock job");
    assert!(cli.is_locked() && !cli.rw_lock().is_locked()?);
    Ok(())
}

#[rstest]
#[ignore = "long level"]
fn each_run_has_its_own_limit_and_the_latest_is_shown(cli: Cli) {
    let _old = cli.hold("run --permits 1");
    cli.run("run -n --permits 3 job -- true")
        .success()
        .stderr("");
    cli.run("run -n --permits 1 job -- true").code(1);
    for command in ["list", "show job"] {
        assert_contains_all(&cli.ok(command), &["semaphore", "2 of 3"]);
        let expected = serde_json::json!({"available": 2, "limit": 3});
        assert_eq!(cli.json(command)[0]["permits"], expected);
    }
}

#[rstest]
fn doctor_fails_on_unsafe_configuration(cli: Cli) -> TestResult {
    let findings = cli.run("doctor --json");
    findings.stdout(contains("--restart-quarantine"));
    let server = Server::start_with(["--appendonly", "yes"])?;
    cli.ok(&format!("doctor --url {}", server.url()));

    cli.redis("CONFIG SET maxmemory 100mb");
    cli.redis("CONFIG SET maxmemory-policy allkeys-lru");
    let report = cli.run("doctor").code(1).stdout(contains("unsafe"));
    report.stdout(contains("allkeys-lru"));
    let report = cli.run("doctor --json").code(1);
    let findings: serde_json::Value = serde_json::from_slice(&report.get_output().stdout)?;
    assert!(findings[0]["severity"] == "unsafe" && findings[0]["remedy"].is_string());
    Ok(())
}

#[rstest]
fn doctor_advises_waiting_for_replicas(cli: Cli) {
    let servers = Replicated::start();
    let url = servers.node.server.url();
    let report = cli.run(&format!("doctor --min-replicas 0 --url {url}"));
    report.code(1).stdout(contains("remove --min-replicas 0"));
}

#[rstest]
fn end_quarantine_lets_a_new_server_grant_locks(cli: Cli) {
    let run = "run -n --restart-quarantine --max-ttl 30s job -- true";
    assert_contains_all(
        &cli.fails(run, 69, "restart quarantine"),
        &["end-quarantine"],
    );
    cli.ok("run -n job -- true");
    cli.ok("end-quarantine --yes --restart-quarantine --max-ttl 30s");
    cli.ok(run);
}

#[rstest]
#[ignore = "long level"]
fn redlock_grants_exclusive_locks_after_end_quarantine(mut cli: Cli) {
    let nodes = [(); 3].map(|()| Server::start().unwrap());
    let urls = nodes.each_ref().map(Server::url);
    cli.env.remove("LEASEHOLD_URL");
    cli.set("LEASEHOLD_REDLOCK", urls.join(","));
    cli.fails("run -n job -- true", 69, "end-quarantine");
    // A flag takes precedence over the environment.
    cli.ok(&format!("run -n --url {} job -- true", cli.server.url()));
    cli.fails("end-quarantine", 64, "--yes");
    cli.ok("end-quarantine --yes");
    assert_eq!(cli.ok("run -n job -- echo ran"), "ran\n");
    cli.ok("run -x job -- true");
    cli.run("run -s job -- true").code(64);
}

#[rstest]
fn install_docs_writes_completions_and_man_pages(cli: Cli) {
    cli.ok("install-docs .");
    let read = |file: &str| fs::read_to_string(cli.path(file)).unwrap();
    assert!(read("bash-completion/completions/leasehold.bash").contains("hold-at-least"));
    for page in ["leasehold", "leasehold-run", "leasehold-once"] {
        let text = read(&format!("man/man1/{page}.1"));
        assert_contains_all(&text, &["EXIT STATUS", "ENVIRONMENT", "EXAMPLES"]);
    }
    assert_contains_all(&read("man/man1/leasehold-once.1"), &[".SH SCHEDULES"]);
}

#[rstest]
fn default_ttl_follows_a_lower_maximum(mut cli: Cli) {
    cli.set("LEASEHOLD_URL", "");
    cli.set("LEASEHOLD_REDLOCK", cli.server.url());
    cli.set("LEASEHOLD_MAX_TTL", "5s");
    for command in [
        "end-quarantine --yes",
        "doctor",
        "list",
        "unlock --force --yes job",
        "run --lease 5s job -- true",
        // If the CLI assumed a TTL of 30 seconds, it would stop this command at once.
        "run job -- sleep 0.5",
    ] {
        cli.ok(command);
    }
    cli.fails("run --ttl 30 job -- true", 64, "exceeds the maximum TTL");
}

#[rstest]
#[ignore = "long level"]
fn stored_label_and_server_error_are_escaped(cli: Cli) -> TestResult {
    let _guard = cli.mutex().with_ttl(secs(600)).lock()?;
    let holder: String = cli.server.query("HGET {job}:lh holder");
    let holder = format!("label=\x1b[2J{} {holder}", "x".repeat(66_000));
    redis::Cmd::hset("{job}:lh", "holder", holder).exec(&mut cli.server.connection())?;
    let escaped = r"\u{1b}[2J";
    let busy = cli.server.client().mutex("job");
    let busy = on_other_thread(|| busy.try_lock().unwrap_err());
    assert!(busy.to_string().contains(escaped));
    assert!(cli.ok("list").contains(escaped));

    let proxy = Proxy::to(&cli.server);
    proxy.always(|_| true, reply_with("-ERR \x1b[2J"));
    cli.fails(&format!("list --url {}", proxy.url()), 69, escaped);
    let error = Client::open(proxy.url())?.ping().unwrap_err();
    assert!(!format!("{error:?}").contains('\x1b'));
    Ok(())
}

#[rstest]
fn stored_date_after_the_year_9999_causes_no_panic(cli: Cli) -> TestResult {
    cli.ok("once --every 1d job -- true");
    let key = "{job}:lh:job:history";
    let [owner, entry]: [String; 2] = cli.server.query(&format!("HGETALL {key}"));
    let far = u64::MAX;
    let entry = format!("token={far} ended={far} occurrence={far} next={far} {entry}");
    redis::Cmd::hset(key, owner, entry).exec(&mut cli.server.connection())?;
    for command in ["show job", "history job", "status job"] {
        cli.run(command).stdout(contains("9999-12-31")).stderr("");
    }
    Ok(())
}
