//! Connection options: timeouts, labels, credentials and TLS.

use std::{fs, mem};

use crate::prelude::*;

#[rstest]
#[case::during_auth("--connect-timeout", "//job:secret@")]
#[ignore = "long level"]
#[case::during_request("--io-timeout", "//")]
fn timeout_flag_outlasts_a_stall(mut cli: Cli, #[case] flag: &str, #[case] prefix: &str) {
    cli.redis("ACL SETUSER job on >secret ~* +@all");
    cli.set("LEASEHOLD_URL", cli.server.url().replace("//", prefix));
    cli.server.pause().unwrap();
    let mut list = cli.spawn(&format!("list {flag} 60"));
    cli.fails("list", 69, "timed out");
    thread::sleep(secs(1));
    cli.server.resume().unwrap();
    list.finish().success();
}

#[rstest]
#[case("run", "nightly@")]
#[case("run --label manual", "manual@")]
#[case("--label manual run", "manual@")]
fn label_flag_overrides_its_variable(mut cli: Cli, #[case] args: &str, #[case] label: &str) {
    cli.set("LEASEHOLD_LABEL", "nightly");
    let _holder = cli.hold(args);
    assert_contains_all(&cli.ok("show job"), &[label]);
}

#[rstest]
#[ignore = "long level"]
fn min_replicas_is_enforced(mut cli: Cli) {
    cli.fails("run -n --min-replicas 1 job -- true", 69, "replicas");
    cli.set("LEASEHOLD_MIN_REPLICAS", "1");
    cli.fails("run -n job -- true", 69, "replicas");
    cli.ok("run -n --min-replicas 0 job -- true");
}

#[rstest]
#[ignore = "long level"]
fn server_that_may_evict_needs_the_flag_or_the_variable(mut cli: Cli) {
    cli.redis("CONFIG SET maxmemory 100mb");
    cli.redis("CONFIG SET maxmemory-policy volatile-lru");
    for command in ["run job -- true", "once task -- true"] {
        let error = cli.fails(command, 64, "volatile-lru");
        assert_contains_all(&error, &["noeviction", "--allow-eviction"]);
    }
    cli.ok("list");
    let report = cli.run("doctor").code(1);
    report.stdout(predicates::str::contains("--allow-eviction"));
    cli.ok("run --allow-eviction job -- true");
    cli.set("LEASEHOLD_ALLOW_EVICTION", "true");
    cli.ok("once task -- true");
}

#[rstest]
fn restart_quarantine_comes_from_variables(mut cli: Cli) {
    cli.set("LEASEHOLD_RESTART_QUARANTINE", "true");
    cli.set("LEASEHOLD_MAX_TTL", "90");
    cli.fails("run -n job -- true", 69, "quarantine for 150s");
}

#[rstest]
fn lock_is_in_the_database_and_namespace_of_the_environment(mut cli: Cli) {
    let builder = Client::builder().url(cli.server.url() + "2");
    let client = builder.namespace("shop").build().unwrap();
    let _guard = client.mutex("job").lock().unwrap();
    cli.set("LEASEHOLD_URL", cli.server.url() + "?db=2");
    cli.set("LEASEHOLD_NAMESPACE", "shop");
    cli.run("run -n job -- true").code(1);
    cli.ok("run -n --namespace other job -- true");
    cli.ok("run -n --namespace '' job -- true");
}

#[rstest]
fn invalid_setting_is_reported_by_its_source(mut cli: Cli) {
    cli.set("LEASEHOLD_IO_TIMEOUT", "secret");
    cli.fails("list", 64, "LEASEHOLD_IO_TIMEOUT");
    cli.fails("list --io-timeout x", 64, "--io-timeout");
    cli.ok("list --io-timeout 20");
    cli.set("LEASEHOLD_CLUSTER", "redis://host");
    cli.fails("list", 64, "LEASEHOLD_CLUSTER");
}

#[rstest]
#[case("LEASEHOLD_MAX_TTL", "90", 64, "LEASEHOLD_MAX_TTL")]
#[case("LEASEHOLD_INSECURE", "true", 64, "LEASEHOLD_INSECURE")]
#[case("LEASEHOLD_PASSWORD_FILE", "password", 69, "connect without one")]
fn inapplicable_variable_is_explained(
    mut cli: Cli,
    #[case] variable: &'static str,
    #[case] value: &str,
    #[case] code: i32,
    #[case] text: &str,
) {
    cli.write("password", "secret");
    cli.set(variable, value);
    cli.fails("list", code, text);
    cli.fails("run job -- true", code, text);
}

#[rstest]
#[ignore = "long level"]
fn help_names_variables_without_their_values(cli: Cli) {
    let names = "URL USER PASSWORD_FILE CACERT CERT KEY INSECURE MAP_ADDRESS CONNECT_TIMEOUT \
                 IO_TIMEOUT LABEL NAMESPACE MIN_REPLICAS RESTART_QUARANTINE MAX_TTL";
    for variable in names.split(' ').map(|name| format!("LEASEHOLD_{name}")) {
        let mut help = cli.sh(&format!("{variable}=secret leasehold --help >&2"));
        assert_contains_all(&stderr(help.finish()), &[&variable]);
    }
}

#[rstest]
fn password_in_the_url_is_never_logged(mut cli: Cli) {
    cli.redis("CONFIG SET requirepass secret");
    let url = cli.server.url();
    cli.set("LEASEHOLD_URL", url.replace("//", "//:secret@"));
    let log = stderr(cli.run("run --verbose job -- true").success());
    assert_contains_all(&log, &["token"]);
    cli.set("LEASEHOLD_URL", url.replace("//", "//:wrong-secret@"));
    cli.fails("run -n job -- true", 69, "password");
    cli.fails("show job", 69, "password");
}

fn with_password_file() -> Cli {
    let mut cli = cli();
    cli.redis(&portable_acl("ACL SETUSER job on >secret ~* &* +@all"));
    // The CLI must not succeed anonymously.
    cli.redis("ACL SETUSER default -@scripting");
    cli.write("password", "secret\r\n");
    cli.set("LEASEHOLD_USER", "job");
    cli.set("LEASEHOLD_PASSWORD_FILE", "password");
    cli
}

#[rstest]
#[ignore = "long level"]
#[case::with_forced_reconnects(10, true)]
#[ignore = "long level"]
#[case::with_a_stale_file(4, false)]
fn job_survives_password_rotation(#[case] rotations: u32, #[case] reconnect: bool) {
    let cli = with_password_file();
    let mut admin = connect(&cli.server.url());
    let mut run = cli.hold("run --ttl 6 --verbose");
    for n in 0..rotations {
        cli.redis(&format!("ACL SETUSER job resetpass >secret{n}"));
        if reconnect {
            cli.write("password", format!("secret{n}\n"));
            assert!(query::<u32>(&mut admin, "CLIENT KILL USER job") > 0);
        }
        let mut previous = i64::MAX;
        eventually("the lease is renewed", || {
            thread::sleep(ms(50));
            let ttl: i64 = query(&mut admin, "PTTL job");
            ttl > mem::replace(&mut previous, ttl)
        });
    }
    assert_contains_all(&stderr(run.send("\n").finish().success()), &["job"]);
    assert!(!exists(&mut admin, "job"));
}

#[test]
#[ignore = "long level"]
fn rejected_password_is_reported_on_renewal_and_on_acquire() {
    let cli = with_password_file();
    let mut run = cli.hold("run --ttl 6");
    cli.redis("ACL SETUSER job resetpass >other");
    cli.redis("CLIENT KILL USER job");
    assert_contains_all(&stderr(run.finish().code(75)), &["WRONGPASS"]);
    let run = cli.run("run --verbose job -- echo ran");
    assert_contains_all(&stderr(run.code(69).stdout("")), &["WRONGPASS"]);
}

/// Writes `ca.crt`, `ca.key`, `client.crt` and `client.key`.
fn with_certificates() -> (Cli, CertificateAuthority) {
    let (mut cli, ca) = (cli(), CertificateAuthority::generate());
    let client = ca.sign(&["client"], false);
    for (name, identity) in [("ca", ca.self_signed()), ("client", client)] {
        cli.write(&format!("{name}.crt"), identity.certificate);
        cli.write(&format!("{name}.key"), identity.key);
    }
    cli.env.remove("LEASEHOLD_URL");
    cli.set("LEASEHOLD_CONNECT_TIMEOUT", "30");
    (cli, ca)
}

#[track_caller]
fn assert_rejected(cli: &Cli, flags: &str, code: i32, text: &str) {
    let error = cli.fails(&format!("run -n {flags} job -- echo ran"), code, text);
    assert!(!error.contains('_'), "Rust identifier in: {error}");
}

/// See <https://github.com/envoyproxy/ratelimit/issues/328>.
#[test]
#[ignore = "long level"]
fn client_certificate_comes_from_flags_or_variables() {
    let (mut cli, ca) = with_certificates();
    let server = TlsServer::start(&ca, &ca.sign(&["localhost"], false), true);
    cli.set("REDIS_URL", server.url());
    assert_rejected(&cli, "", 69, "--cacert");
    assert_rejected(&cli, "--cacert ca.crt", 69, "--cert");
    let run = "run --verbose --cacert ca.crt --cert client.crt --key client.key job -- true";
    let log = stderr(cli.run(run).success());
    let key = fs::read_to_string(cli.path("client.key")).unwrap();
    assert!(!key.lines().any(|line| log.contains(line)), "{log}");

    cli.set("LEASEHOLD_CERT", "client.crt");
    cli.set("LEASEHOLD_KEY", "client.key");
    cli.ok("run -n --insecure job -- true");
    cli.set("LEASEHOLD_CACERT", "ca.crt");
    cli.ok("run -n job -- true");
}

#[test]
fn password_hint_does_not_suggest_plaintext() {
    let (cli, ca) = with_certificates();
    let tls = TlsServer::start(&ca, &ca.sign(&["localhost"], false), false);
    tls.server.query::<()>("CONFIG SET requirepass secret");
    let list = format!("list --cacert ca.crt --url {}", tls.url());
    let error = cli.fails(&list, 69, ":PASSWORD@");
    assert!(!error.contains("redis://"), "{error}");
}

#[test]
#[ignore = "long level"]
fn ca_certificate_on_the_server_requires_insecure() {
    let (mut cli, ca) = with_certificates();
    let server = TlsServer::start(&ca, &ca.self_signed(), false);
    cli.set("REDIS_URL", server.url());
    assert_rejected(&cli, "--cacert ca.crt", 69, "--insecure");
    assert_rejected(&cli, "--cacert ca.crt --insecure", 64, "--insecure");
    cli.ok("run -n --insecure job -- true");
    cli.set("LEASEHOLD_INSECURE", "1");
    cli.ok("run -n job -- true");
    cli.set("LEASEHOLD_INSECURE", "false");
    assert_rejected(&cli, "", 69, "certificate");
    cli.set("LEASEHOLD_INSECURE", "flase");
    cli.fails("list", 64, "LEASEHOLD_INSECURE");
}

/// `tls_roots` recommends this kind of certificate.
#[test]
fn self_signed_end_entity_certificate_is_accepted() {
    let (cli, ca) = with_certificates();
    let identity = Identity::self_signed_end_entity("localhost");
    cli.write("crt", &identity.certificate);
    let server = TlsServer::start(&ca, &identity, false);
    cli.ok(&format!("list --cacert crt --url {}", server.url()));
}

#[test]
#[ignore = "long level, because it requires openssl"]
fn certificate_from_the_command_in_the_deployment_guide_is_accepted() {
    let (cli, ca) = with_certificates();
    let openssl = "openssl req -x509 -newkey rsa:2048 -nodes -keyout key -out crt -subj /CN=redis \
                   -addext subjectAltName=DNS:localhost -addext basicConstraints=critical,CA:FALSE";
    cli.sh(openssl).finish().success();
    let [certificate, key] = ["crt", "key"].map(|file| fs::read_to_string(cli.path(file)).unwrap());
    let server = TlsServer::start(&ca, &Identity { certificate, key }, false);
    cli.ok(&format!("list --cacert crt --url {}", server.url()));
}

#[test]
#[ignore = "long level"]
fn announced_ip_is_verified_against_the_mapped_host() {
    if skip_before((7, 0), "announcing another port at run time") {
        return;
    }
    let (mut cli, ca) = with_certificates();
    let args = ["--cluster-enabled", "yes"];
    let node = TlsServer::start_with(&ca, &ca.sign(&["localhost"], false), false, &args);
    let mut admin = connect(&node.server.url());
    // At startup, this would derive the bus port from the TLS port, where a conflict is fatal.
    if node.has_native_tls() {
        query::<()>(&mut admin, "CONFIG SET tls-cluster yes");
    }
    assign_slots(&mut admin, node.port, 0..SLOTS);
    eventually("the cluster is ready", || is_cluster_ready(&mut admin));
    let flags = format!("--cluster {} --cacert ca.crt", node.url());
    assert_rejected(&cli, &flags, 69, "--map-address");
    let rules = "--map-address '*=localhost' --map-address a=b";
    cli.ok(&format!("run -n {flags} {rules} job -- true"));
    cli.set("LEASEHOLD_MAP_ADDRESS", "a=b,127.0.0.1=localhost");
    cli.ok(&format!("run -n {flags} job -- true"));
}

#[rstest]
#[case("--password-file", "", "/dev/stdin")]
#[ignore = "long level"]
#[case("--cacert", "", "corrupt")]
#[ignore = "long level"]
#[case("--cert", "--key client.key", "corrupt")]
#[ignore = "long level"]
#[case("--key", "--cert client.crt", "ca.key")]
fn invalid_file_is_reported_by_name(#[case] flag: &str, #[case] rest: &str, #[case] invalid: &str) {
    let (cli, _) = with_certificates();
    let corrupt = "-----BEGIN CERTIFICATE-----\nsecretAA\n-----END CERTIFICATE-----\n";
    cli.write("corrupt", corrupt);
    cli.write("empty", "\n");
    cli.write("binary", b"secret\xff");
    for file in ["missing", ".", "empty", "binary", "/dev/zero", invalid] {
        let flags = format!("--url rediss://localhost:1 {flag} {file} {rest}");
        assert_rejected(&cli, &flags, 64, &format!("{flag}: {file:?}: "));
    }
}

#[test]
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[ignore = "long level"]
fn slow_dns_is_waited_for_or_named_as_the_cause() {
    let (mut cli, ca) = with_certificates();
    let tls = TlsServer::start(&ca, &ca.sign(&[SLOW_NAME], false), false);
    cli.env.remove("LEASEHOLD_CONNECT_TIMEOUT");
    let dns = FakeDns::compile();
    cli.set("LD_PRELOAD", dns.library().to_str().unwrap());
    let plain = format!("--url redis://{SLOW_NAME}:{}", tls.server.port());
    let secure = format!("--url rediss://{SLOW_NAME}:{} --cacert ca.crt", tls.port);
    for_each([("plain", plain), ("secure", secure)], |(name, flags)| {
        let mut waiting = cli.spawn(&format!("run {flags} {name} -- true"));
        let hung = flags.replace(SLOW_NAME, HUNG_NAME);
        let cause = format!("DNS lookup of {HUNG_NAME} timed out");
        cli.fails(&format!("run -n {hung} job -- true"), 69, &cause);
        let gave_up = cli.run(&format!("run --wait 2 {hung} job -- true"));
        gave_up.code(69).stderr(contains(cause));
        waiting.finish().success();
    });
}
