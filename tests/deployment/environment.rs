//! `Client::from_env` reads the same variables as the CLI.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;

use rstest::rstest;
use tempfile::TempDir;
use test_support::prelude::*;

use crate::deployment::helpers::*;

const LOCKED: &str = "locked";

/// Reports whether it could lock `job`, and keeps the lock until it is killed.
fn lock_from_env() {
    let guard = Client::from_env().and_then(|client| client.mutex("job").try_lock());
    match &guard {
        Ok(_) => send_line(LOCKED),
        Err(error) => send_line(format!("{:?}: {error}", error.kind())),
    }
    recv_line();
}
entry_point!(lock_from_env);

/// Spawns [`lock_from_env`] with `variables`, whose names omit `LEASEHOLD_`.
fn spawn(variables: &[(&str, &str)]) -> (Child, String) {
    let mut child = Child::builder(lock_from_env);
    for (name, value) in variables {
        child = child.env(format!("LEASEHOLD_{name}"), value);
    }
    let child = child.spawn();
    let outcome = child.recv_line(TIMEOUT);
    assert_no_secret(&outcome);
    (child, outcome)
}

fn outcome(variables: &[(&str, &str)]) -> String {
    spawn(variables).1
}

fn write(directory: &TempDir, name: &str, contents: &str) -> String {
    let path = directory.path().join(name);
    fs::write(&path, contents).unwrap();
    path.to_str().unwrap().to_owned()
}

#[test]
fn namespace_and_label_are_honored() -> TestResult {
    let server = Server::start()?;
    let url = server.url();
    let (_child, outcome) = spawn(&[("URL", &url), ("NAMESPACE", "shop"), ("LABEL", "web")]);
    assert_eq!(outcome, LOCKED);
    let client = Client::builder().url(&url).namespace("shop").build()?;
    let error = assert_fails(probe(&client, "job"), ErrorKind::WouldBlock);
    assert_contains(error, "held by web@");
    Ok(())
}

#[test]
fn options_that_must_match_across_hosts_are_honored() -> TestResult {
    let server = Server::start()?;
    let url = server.url();
    let replicated = outcome(&[("URL", &url), ("MIN_REPLICAS", "1")]);
    assert_contains(replicated, "Replication");
    let quarantine = [("RESTART_QUARANTINE", "true"), ("MAX_TTL", "1m 30s")];
    let quarantined = outcome(&[("URL", &url), quarantine[0], quarantine[1]]);
    assert_contains(quarantined, "quarantine for 150s");
    Ok(())
}

#[test]
fn credentials_and_certificates_are_honored() -> TestResult {
    let (ca, files) = (CertificateAuthority::generate(), TempDir::new()?);
    let tls = TlsServer::start(&ca, &ca.sign(&["localhost"], false), true);
    tls.server
        .query::<()>("ACL SETUSER job on >s3cret ~* +@all");
    tls.server.query::<()>("ACL SETUSER default -@scripting");
    let Identity { certificate, key } = ca.sign(&["job"], false);
    let common: [(&str, &str); 7] = [
        ("URL", &tls.url()),
        ("CONNECT_TIMEOUT", "20"),
        ("IO_TIMEOUT", "20"),
        ("USER", "job"),
        ("PASSWORD_FILE", &write(&files, "password", "s3cret\n")),
        ("CERT", &write(&files, "cert", &certificate)),
        ("KEY", &write(&files, "key", &key)),
    ];
    let with = |name, value| outcome(&[&common[..], &[(name, value)]].concat());
    let roots = write(&files, "roots", &ca.root_pem());
    assert_contains(with("INSECURE", "no"), "certificate");
    assert_eq!(with("CACERT", &roots), LOCKED);
    assert_contains(with("INSECURE", "yes"), "WouldBlock");
    Ok(())
}

#[rstest]
#[case("CONNECT_TIMEOUT", "2m", "connect_timeout: 120s")]
#[case("IO_TIMEOUT", "0", "io_timeout: 0ns")]
#[case("IO_TIMEOUT", SECRET, "LEASEHOLD_IO_TIMEOUT: not a duration")]
#[case("MAX_TTL", "10M", "LEASEHOLD_MAX_TTL: months")]
#[case("MIN_REPLICAS", "-1", "LEASEHOLD_MIN_REPLICAS")]
#[case("RESTART_QUARANTINE", "ture", "LEASEHOLD_RESTART_QUARANTINE")]
#[case("MAP_ADDRESS", "a", "LEASEHOLD_MAP_ADDRESS")]
#[case("MAP_ADDRESS", "a=b", "applies only to Sentinel or a cluster")]
#[case("USER", "job", "LEASEHOLD_PASSWORD_FILE: required")]
#[case("PASSWORD_FILE", "/missing", "LEASEHOLD_PASSWORD_FILE: \"/missing\"")]
#[case("KEY", "key", "LEASEHOLD_CERT: required with a private key")]
#[case("INSECURE", "1", "without TLS")]
#[case("CLUSTER", "redis://h", "mutually exclusive")]
fn invalid_variable_is_rejected(#[case] name: &str, #[case] value: &str, #[case] message: &str) {
    let outcome = outcome(&[("URL", CLOSED[0]), (name, value)]);
    assert_contains(&outcome, "InvalidOptions");
    assert_contains(&outcome, message);
}

#[test]
fn empty_variable_is_unset() -> TestResult {
    let server = Server::start()?;
    let variables = [("URL", &*server.url()), ("CLUSTER", ""), ("CACERT", "")];
    assert_eq!(outcome(&variables), LOCKED);
    Ok(())
}

#[test]
fn url_that_is_not_unicode_does_not_fall_back_to_another_server() {
    let url = OsStr::from_bytes(b"redis://:\xff@127.0.0.1:1");
    let child = Child::builder(lock_from_env).env("LEASEHOLD_URL", url);
    let child = child.env("REDIS_URL", CLOSED[1]).spawn();
    assert_contains(child.recv_line(TIMEOUT), "LEASEHOLD_URL: not valid UTF-8");
}
