//! No error contains credentials. Except for clap's, each is one line, as [`Cli::fails`] asserts.

use leasehold::testing::Port;

use crate::prelude::*;

#[rstest]
#[ignore = "long level"]
fn syntax_error_is_printed_as_clap_formats_it(cli: Cli) {
    for (args, text) in [
        ("", "\nCommands:\n"),
        ("--unknown", "error: unexpected argument '--unknown'"),
        ("unlock job", "\nUsage: leasehold unlock"),
        ("run job", "-- <COMMAND>"),
        ("once --keep 20h job true", "-- <COMMAND>"),
        ("run job -c true -- true", "--command"),
        ("run -s --any job -- true", "--shared"),
        ("run -x -s --permits 2 job -- true", "--shared"),
        ("run -s -x --permits 2 job -- true", "--exclusive"),
        ("run --any --permits 2 job -- true", "--any"),
        ("run -E 300 job -- true", "0..=255"),
        ("run -w soon job -- true", "seconds"),
        ("run -w : job -- true", "invalid value ':'"),
        ("run --permits 0 job -- true", "'0' for '--permits"),
        ("run --max-hold 0 job -- true", "--max-hold"),
        ("run --unknown job -- status", "--unknown"),
    ] {
        cli.rejects(args, 64, text);
    }
}

#[rstest]
#[ignore = "long level"]
fn command_without_a_separator_is_shown_with_one(cli: Cli) {
    for (args, corrected) in [
        ("run -n job echo -n secret", "run -n job -- echo …"),
        ("run make make", "run make -- make"),
        (
            "once --keep '1h 5m' job ls",
            "once --keep '1h 5m' job -- ls",
        ),
        (
            "--url redis://:secret@a run job ls",
            "--url … run job -- ls",
        ),
        ("run job PASSWORD=secret", "run job -- …"),
    ] {
        cli.rejects(args, 64, &format!("leasehold {corrected}\n"));
    }
    for args in ["run job --unknown", "show job ls", "run job -c ls ls"] {
        let error = stderr(cli.run(args).code(64));
        assert!(!error.contains("before the command"), "{error}");
    }
}

#[rstest]
#[ignore = "long level"]
fn usage_error_explains_the_mistake(cli: Cli) {
    for (args, text) in [
        ("run --ttl 1ms job -- true", "50 ms"),
        ("run '' -- true", "empty"),
        ("run a:lh:b -- true", ":lh:"),
        ("show a:lh:b", ":lh:"),
        ("list --url redis://:secret@a --redlock b", "--redlock"),
        ("run --sentinel mymaster job -- true", "comma"),
        (
            "once --schedule 'u:secret@host * * * *' job -- true",
            "five fields",
        ),
        ("list --watch", "terminal"),
        ("once --keep 1ms job -- true", "job \"job\": --keep"),
    ] {
        cli.fails(args, 64, text);
    }
}

#[rstest]
#[case::url("redis://:secret@host/")]
#[ignore = "long level"]
#[case::no_scheme("user:secret@host")]
#[ignore = "long level"]
#[case::no_host("user:secret")]
#[ignore = "long level"]
#[case::no_user("secret@host")]
#[ignore = "long level"]
#[case::like_a_duration("12secret3@host")]
#[ignore = "long level"]
#[case::assignment("PASSWORD=secret")]
#[ignore = "long level"]
#[case::quote("redis://:a'  secret@host/")]
#[ignore = "long level"]
#[case::control_characters("user:secret\x01\x1b[0m\n@host")]
fn usage_error_redacts_credentials(mut cli: Cli, #[case] argument: &str) {
    cli.set("ARG", argument);
    for (prefix, text) in [
        ("", "unrecognized subcommand '…'"),
        ("help ", "unrecognized subcommand '…'"),
        ("show job ", "unexpected argument '…'"),
        ("list --url:", "unexpected argument '…'"),
        ("list --json=", "'…' for '--json'"),
        ("unlock --kind ", "possible values"),
        ("run --ttl ", "seconds"),
        (
            "once job -c true --schedule @daily --timezone ",
            "unknown time zone",
        ),
        ("list --map-address =", "--map-address: expected"),
    ] {
        cli.rejects(&format!("{prefix}\"$ARG\""), 64, text);
    }
}

#[rstest]
fn invalid_schedule_is_answered_with_a_valid_example(cli: Cli) {
    for value in ["03:00", "daily 03:00", "@dayly", "03:00 user:secret"] {
        let once = format!("once --schedule '{value}' job -- true");
        let error = cli.fails(&once, 64, "such as '0 3 * * *'");
        assert!(!error.contains("secret"), "{error}");
    }
}

#[rstest]
#[ignore = "long level"]
fn invalid_option_is_reported_by_its_flag(cli: Cli) {
    for args in [
        "run --connect-timeout 0",
        "run --io-timeout 1h",
        "run --label 'a\tb'",
        "run --map-address a=b",
        "run --max-ttl 1m",
        "run --hold-at-least 0",
        "run --restart-quarantine --cluster redis://localhost",
        "run --min-replicas 1 --redlock redis://localhost",
        "once --ttl 1ms",
        "once --lease 1ms",
        "once --max-ttl 1ms",
        "once --keep 1ms",
    ] {
        let flag = args.split(' ').nth(1).unwrap();
        let error = cli.fails(&format!("{args} job -- true"), 64, flag);
        assert!(!error.contains('_'), "Rust identifier in: {error}");
    }
}

#[rstest]
fn flag_that_another_requires_is_named(cli: Cli) {
    cli.fails("list --user job", 64, "--password-file");
    cli.fails("list --cert file", 64, "--key");
    cli.fails("list --key file", 64, "--cert");
}

#[rstest]
fn advice_names_flags_instead_of_methods(cli: Cli) {
    cli.fails("list --url 'rediss://host/#insecure'", 64, "--insecure");
    cli.fails("list --url 'redis://host/?ssl=true'", 64, "--cacert");
    cli.fails("run -n --min-replicas 1 job -- true", 69, "--min-replicas");
    cli.redis("REPLICAOF 127.0.0.1 1");
    cli.fails("run -n job -- true", 69, "--sentinel");
    cli.run("doctor").code(1).stdout(contains("--sentinel"));
    cli.redis("CONFIG SET requirepass secret");
    cli.fails("list", 69, "--password-file");
}

#[rstest]
fn max_ttl_limits_every_lease(cli: Cli, #[values("ttl", "lease", "hold-at-least")] flag: &str) {
    let run = format!("run --restart-quarantine --{flag} 61s job -- true");
    cli.fails(&run, 64, "--max-ttl");
}

#[rstest]
fn user_data_that_resembles_an_option_is_not_rewritten(cli: Cli) {
    cli.redis("SET max_ttl_job data");
    cli.fails("run max_ttl_job -- true", 64, "\"max_ttl_job\"");
    cli.fails("run --lease 1ms lease_ttl -- true", 64, "\"lease_ttl\"");
    cli.fails("run job -- ./min_replicas", 127, "./min_replicas");
    cli.rejects("restart_quarantine", 64, "'restart_quarantine'");
    let run = r#"run --lease 1ms '": lease' -- true"#;
    cli.fails(run, 64, r#""\": lease": --lease: 1ms"#);
}

#[rstest]
#[ignore = "long level"]
fn spawn_failure_is_explained(cli: Cli) {
    cli.write_executable("crlf", "#!/bin/sh\r\n");
    cli.write("plain", "#!/bin/sh\n");
    for (program, code, text) in [
        ("no-such-program", 127, "$PATH"),
        ("/no/such/program", 127, "$PATH"),
        ("'./plain --flag'", 127, "-c"),
        ("./crlf", 127, "#! line"),
        ("./plain", 126, "chmod +x"),
        ("\"$PWD\"", 126, "chmod +x"),
    ] {
        cli.fails(&format!("run job -- {program}"), code, text);
        assert!(!cli.is_locked(), "{program}");
    }
}

#[rstest]
fn missing_or_malformed_url_is_explained(mut cli: Cli) {
    cli.env.remove("LEASEHOLD_URL");
    cli.fails("run -n job -- true", 64, "--url");
    for url in [
        "http://:secret@127.0.0.1/",
        "me:secret@host",
        "redis://:secret@127.0.0.1:port/",
        "redis://secret:4711#secret@127.0.0.1/",
        "secret",
    ] {
        cli.set("LEASEHOLD_URL", url);
        cli.fails("run -n job -- true", 64, "redis[s]://");
    }
}

#[rstest]
fn advice_for_a_url_is_given_once_and_in_terms_of_flags(cli: Cli) {
    let log = cli.fails("list --url 'redis://:a#secret@host'", 64, "%23");
    assert_eq!(log.matches("%23").count(), 1, "{log}");
    let log = cli.fails("list --url 'redis://host/?ssl=true'", 64, "--cacert");
    assert!(!log.contains("tls_roots"), "{log}");
}

#[rstest]
fn comma_in_a_password_is_explained_without_leaking_it(cli: Cli) {
    for list in ["--sentinel ", "--sentinel m,", "--cluster ", "--redlock "] {
        let args = format!("list {list}redis://default:12,secret,x@127.0.0.1:1");
        assert!(!cli.fails(&args, 64, "%2C").contains("secret"));
    }
}

#[rstest]
#[ignore = "long level"]
fn unreachable_server_is_reported_once(mut cli: Cli) {
    let port = Port::reserve().unwrap();
    let url = format!("redis://:secret@127.0.0.1:{}/", port.number());
    cli.set("LEASEHOLD_URL", url);
    cli.fails("run -n job -- true", 69, "refused");
    let mut waiter = cli.spawn("run job -- true");
    waiter.stderr.expect("refused");
    // Leaves time for more attempts.
    thread::sleep(secs(2));
    let log = stderr(waiter.signal(Signal::TERM).finish().code(143));
    assert_eq!(log.lines().count(), 1, "{log}");
}

#[rstest]
fn conflicting_key_is_left_intact(cli: Cli) {
    cli.redis("SET job data");
    cli.fails("run job -- true", 64, "another name");
    cli.fails("unlock --force --yes --kind mutex job", 64, "another name");
    assert_eq!(cli.server.query::<String>("GET job"), "data");
}

#[rstest]
fn closed_standard_streams_are_not_an_error(cli: Cli) {
    cli.run("run job -- true <&-").success().stderr("");
    cli.run("run job -- true <&- >&- 2>&-").success();
    cli.run("--help >&-").success().stderr("");
    // `yes` exits once the pipe is broken.
    let mut pipeline = cli.sh("(yes; leasehold show job; echo $? >&2) | true");
    pipeline.finish().stderr("0\n");
}

#[rstest]
#[cfg_attr(not(target_os = "linux"), ignore = "requires /dev/full")]
fn write_failure_exits_with_74(cli: Cli) {
    cli.fails("list --json >/dev/full", 74, "No space left");
}

/// Limits threads through address space, because `ulimit -u` is per user and exempts root.
#[rstest]
#[cfg_attr(not(target_os = "linux"), ignore = "requires ulimit -v")]
fn thread_limit_is_reported_without_a_panic(mut cli: Cli) {
    const STACK_KIB: u64 = 512 * 1024;
    cli.set("MALLOC_ARENA_MAX", "1");
    cli.set("RUST_MIN_STACK", (STACK_KIB * 1024).to_string());
    let required = (0..16).find(|threads| {
        let limit = threads * STACK_KIB + STACK_KIB / 2;
        let mut run = cli.sh(&format!("ulimit -v {limit}; leasehold run -n job -- true"));
        let (error, succeeded) = (stderr(run.finish()), run.wait().success());
        assert!(!error.contains("panicked"), "{error}");
        if !succeeded {
            assert_contains_all(&stderr(run.finish().code(69)), &["thread", "os error"]);
        }
        succeeded
    });
    assert!(required > Some(0), "{required:?}");
}

/// With `--url` alone, the run would lack the caller's namespace, and take another lock.
#[rstest]
#[case::sudo("SUDO_USER", "sudo --preserve-env=LEASEHOLD_URL,")]
#[case::ssh("SSH_CONNECTION", "ssh")]
fn advice_for_a_dropped_environment_keeps_the_namespace(
    mut cli: Cli,
    #[case] variable: &'static str,
    #[case] advice: &str,
) {
    cli.env.remove("LEASEHOLD_URL");
    cli.set(variable, "set");
    let error = cli.fails("run job -- true", 64, advice);
    assert_contains_all(&error, &["LEASEHOLD_NAMESPACE"]);
    assert!(!error.contains("--url"), "{error}");
}

#[rstest]
fn port_of_a_sentinel_is_recognized(mut cli: Cli) {
    let sentinel = start_sentinel(cli.server.port(), 1, NEVER_DOWN_MS);
    cli.set("LEASEHOLD_URL", sentinel.url());
    for args in ["run job -- true", "show job", "list", "doctor"] {
        let output = stderr(cli.run(&format!("{args} >&2")).failure());
        assert_contains_all(&output, &["may be a sentinel", "--sentinel"]);
        assert!(!output.contains("proxy"), "{output}");
    }
}

#[rstest]
fn unreachable_announced_address_suggests_a_mapping(cli: Cli) {
    // Both announce the address of their proxy.
    let sentinel = Sentinel::start();
    let cluster = Cluster::start();
    sentinel.proxy().refuse(true);
    cluster.proxy().refuse(true);
    for flag in [
        sentinel
            .spec()
            .replace("sentinel ", &format!("--sentinel {SERVICE_NAME},")),
        format!("--cluster {}", cluster.node().server.url()),
    ] {
        cli.fails(&format!("run -n {flag} job -- true"), 69, "--map-address");
    }
    let direct = format!("list --url {}", cluster.proxy().url());
    assert!(!cli.fails(&direct, 69, "refused").contains("--map-address"));
}

#[rstest]
fn missing_ca_bundle_is_not_blamed_on_the_server(mut cli: Cli) {
    cli.write("empty.pem", "");
    cli.set(
        "LEASEHOLD_URL",
        cli.server.url().replace("redis:", "rediss:"),
    );
    for bundle in ["empty.pem", "missing.pem"] {
        cli.set("SSL_CERT_FILE", bundle);
        assert_contains_all(&cli.fails("list", 69, "ca-certificates"), &["--cacert"]);
    }
}

#[rstest]
fn password_of_the_sentinels_belongs_in_their_urls(mut cli: Cli) {
    if skip_before((6, 2), "ACL commands on a sentinel") {
        return;
    }
    let config = format!("sentinel monitor main 127.0.0.1 {} 1\n", cli.server.port());
    let sentinel = Server::start_sentinel(&config).unwrap();
    sentinel.query::<()>("ACL SETUSER default resetpass >secret");
    cli.write("password", "secret");
    cli.set("LEASEHOLD_URL", "");
    cli.set("LEASEHOLD_SENTINEL", format!("main,{}", sentinel.url()));
    let output = stderr(cli.run("list --password-file password").failure());
    assert_contains_all(&output, &["each of their URLs", "redis://:PASSWORD@"]);

    let url = sentinel.url().replace("//", "//:secret@");
    cli.set("LEASEHOLD_SENTINEL", format!("main,{url}"));
    cli.ok("list");
}

#[rstest]
fn renamed_command_is_named_as_a_cause(cli: Cli) {
    let server = Server::start_with(["--rename-command", "EVALSHA", ""]).unwrap();
    cli.fails(
        &format!("show job --url {}", server.url()),
        64,
        "rename-command",
    );
}

#[rstest]
#[ignore = "long level"]
#[case("job\r", "a carriage return")]
#[ignore = "long level"]
#[case("\u{feff}job", "a byte order mark")]
#[ignore = "long level"]
#[case(" job", "begins with a space (U+0020)")]
#[ignore = "long level"]
#[case("job\t", "ends with a tab (U+0009)")]
#[ignore = "long level"]
#[case("job\u{a0}", "ends with a no-break space (U+00A0)")]
fn name_from_a_saved_list_can_be_removed_but_not_run(
    cli: Cli,
    #[case] name: &str,
    #[case] character: &str,
) {
    for subcommand in ["run", "run --shared", "run --permits 2", "once"] {
        cli.fails(&format!("{subcommand} '{name}' -- echo ran"), 64, character);
    }
    let run = cli.client.job(name).begin(TIMEOUT).unwrap().unwrap();
    run.complete().unwrap();
    for subcommand in ["status", "show", "history", "forget"] {
        cli.ok(&format!("{subcommand} '{name}'"));
    }
}
