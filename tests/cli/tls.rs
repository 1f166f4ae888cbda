//! TLS flags and address mapping, with certificates from `openssl req -x509`.

use std::fs;
use std::process::Command;

use leasehold::testing::{Port, Server};
use tempfile::TempDir;
use test_support::prelude::*;

use crate::running::{Output, bare, output};

/// The extensions that the deployment guide recommends.
const END_ENTITY: &str =
    "-addext subjectAltName=DNS:localhost -addext basicConstraints=critical,CA:FALSE";

/// A TLS server. Its directory holds `server.crt`, `client.crt` and their keys.
struct TlsServer {
    server: Server,
    port: Port,
    directory: TempDir,
}

impl TlsServer {
    fn start(extensions: &str, settings: &str) -> Self {
        let (directory, port) = (TempDir::new().unwrap(), Port::reserve().unwrap());
        for (name, extensions) in [("server", extensions), ("client", END_ENTITY)] {
            let line = format!(
                "req -x509 -newkey rsa:2048 -nodes -keyout {name}.key -out {name}.crt \
                 -subj /CN=localhost/O={name} {extensions}"
            );
            let mut openssl = Command::new("openssl");
            openssl
                .args(line.split_whitespace())
                .current_dir(&directory);
            let shown = output(openssl);
            assert_eq!(shown.code, Some(0), "{shown:?}");
        }
        let settings = format!("--tls-port {} {settings}", port.number());
        let mut args: Vec<_> = settings.split_whitespace().map(String::from).collect();
        for (setting, file) in [
            ("cert", "server.crt"),
            ("key", "server.key"),
            ("ca-cert", "client.crt"),
        ] {
            args.push(format!("--tls-{setting}-file"));
            args.push(directory.path().join(file).display().to_string());
        }
        Self {
            server: Server::start_with(args).unwrap(),
            port,
            directory,
        }
    }

    fn url(&self) -> String {
        format!("rediss://localhost:{}/", self.port.number())
    }

    fn run(&self, flags: &str, variables: &[(&str, &str)]) -> Output {
        let mut command = bare(&["run", "-n", "job", "-c", "echo ran", "--connect-timeout=30"]);
        command
            .args(flags.split_whitespace())
            .current_dir(&self.directory);
        command
            .env("REDIS_URL", self.url())
            .envs(variables.iter().copied());
        output(command)
    }
}

#[track_caller]
fn assert_ran(shown: &Output) {
    assert_eq!((shown.code, &*shown.out), (Some(0), "ran\n"), "{shown:?}");
}

#[track_caller]
fn assert_failed(shown: &Output, code: i32, expected: &str) {
    assert_eq!((shown.code, &*shown.out), (Some(code), ""), "{shown:?}");
    assert!(shown.err.contains(expected), "{expected}: {shown:?}");
    assert!(!shown.err.contains('_'), "Rust identifier in {shown:?}");
}

#[test]
fn client_certificate_comes_from_flags_or_variables() {
    let tls = TlsServer::start(END_ENTITY, "--tls-auth-clients yes");
    assert_failed(&tls.run("", &[]), 69, "--cacert");
    assert_failed(&tls.run("--cacert server.crt", &[]), 69, "--cert");
    let shown = tls.run(
        "--verbose --cacert server.crt --cert client.crt --key client.key",
        &[],
    );
    assert_ran(&shown);
    let key = fs::read_to_string(tls.directory.path().join("client.key")).unwrap();
    assert!(!key.lines().any(|line| shown.err.contains(line)));
    let variables = [
        ("LEASEHOLD_CACERT", "server.crt"),
        ("LEASEHOLD_CERT", "client.crt"),
        ("LEASEHOLD_KEY", "client.key"),
    ];
    assert_ran(&tls.run("", &variables));
    assert_ran(&tls.run("--insecure", &variables[1..]));
}

#[test]
fn default_openssl_certificate_requires_insecure() {
    let tls = TlsServer::start("", "--tls-auth-clients no");
    assert_failed(&tls.run("--cacert server.crt", &[]), 69, "--insecure");
    assert_ran(&tls.run("--insecure", &[]));
    let with = |value| tls.run("", &[("LEASEHOLD_INSECURE", value)]);
    assert_ran(&with("1"));
    assert_failed(&with("false"), 69, "certificate");
    assert_failed(&with("flase"), 64, "--insecure");
}

#[test]
fn cluster_that_announces_an_ip_is_verified_against_the_mapped_host() {
    let settings = "--tls-auth-clients no --cluster-enabled yes --tls-cluster yes \
                    --cluster-announce-ip 127.0.0.1";
    let tls = TlsServer::start(END_ENTITY, settings);
    let admin = tls.server.url();
    let slots: Vec<_> = (0..16384).map(|slot| slot.to_string()).collect();
    query::<()>(
        &mut test_support::connect(&admin),
        &format!("CLUSTER ADDSLOTS {}", slots.join(" ")),
    );
    eventually("the cluster is up", || {
        query::<String>(&mut test_support::connect(&admin), "CLUSTER INFO")
            .contains("cluster_state:ok")
    });
    let flags = format!("--cluster {} --cacert server.crt", tls.url());
    assert_failed(&tls.run(&flags, &[]), 69, "--map-address");
    let mapped = format!("{flags} --map-address *=localhost --map-address a=b");
    assert_ran(&tls.run(&mapped, &[]));
    assert_ran(&tls.run(
        &flags,
        &[("LEASEHOLD_MAP_ADDRESS", "a=b,127.0.0.1=localhost")],
    ));
}

#[test]
fn bad_file_is_reported_by_name_before_the_command_starts() {
    let tls = TlsServer::start(END_ENTITY, "--tls-auth-clients no");
    let write = |name, data: &[u8]| fs::write(tls.directory.path().join(name), data).unwrap();
    write("empty", b"\n");
    write("binary", b"s3cret\xff");
    write(
        "corrupt",
        b"-----BEGIN CERTIFICATE-----\ns3cretAA\n-----END CERTIFICATE-----\n",
    );
    for (flag, others, invalid) in [
        ("--password-file", "", "/dev/stdin"),
        ("--cacert", "", "corrupt"),
        ("--cert", "--key client.key", "corrupt"),
        ("--key", "--cert client.crt", "server.key"),
    ] {
        for file in ["missing", ".", "empty", "binary", "/dev/zero", invalid] {
            let shown = tls.run(&format!("{flag} {file} {others}"), &[]);
            assert_failed(&shown, 64, &format!("{flag} {file:?}: "));
            assert!(!shown.err.contains("s3cret"), "{shown:?}");
        }
    }
}
