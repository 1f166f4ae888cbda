//! `--password-file` against a server with ACL users.

use std::fs;
use std::process::Command;

use leasehold::testing::Server;
use tempfile::TempDir;
use test_support::prelude::*;

use crate::running::{Running, bare, leasehold, output};

/// A server whose user `job` has the password `s3cret0`.
struct Fixture {
    server: Server,
    directory: TempDir,
}

impl Fixture {
    fn new() -> Self {
        let fixture = Self {
            server: Server::start().unwrap(),
            directory: TempDir::new().unwrap(),
        };
        fixture.query::<()>("ACL SETUSER job on >s3cret0 ~* &* +@all");
        // The CLI must not succeed anonymously.
        fixture.query::<()>("ACL SETUSER default -@scripting");
        fixture.write_password("s3cret0\r\n");
        fixture
    }

    fn query<T: redis::FromRedisValue>(&self, command: &str) -> T {
        self.server.query(command)
    }

    fn write_password(&self, password: &str) {
        let path = |name| self.directory.path().join(name);
        fs::write(path("new"), password).unwrap();
        fs::rename(path("new"), path("password")).unwrap();
    }

    fn command(&self) -> Command {
        let run = ["run", "--ttl=6", "job", "-c", "echo up; read go"];
        let mut command = leasehold(&self.server, &run);
        command
            .env("LEASEHOLD_USER", "job")
            .env("LEASEHOLD_PASSWORD_FILE", "password");
        command.current_dir(&self.directory);
        command
    }

    fn start(&self, flags: &[&str]) -> Running {
        let mut command = self.command();
        command.args(flags);
        let running = Running::start(command);
        assert_eq!(running.expect_line(), "up");
        running
    }

    fn wait_for_renewal(&self) {
        let mut previous = i64::MAX;
        eventually("the lease is renewed", || {
            let ttl: i64 = self.query("PTTL job");
            assert!(ttl > 0, "the lock was lost");
            ttl > std::mem::replace(&mut previous, ttl)
        });
    }

    fn finish(&self, mut running: Running) {
        running.write("go\n");
        let (code, log) = (running.wait().code(), running.errors());
        assert_eq!(code, Some(0), "{log}");
        assert!(log.contains("job") && !log.contains("s3cret"), "{log}");
        assert!(!self.query::<bool>("EXISTS job"), "{log}");
    }
}

#[test]
fn job_survives_ten_rotations_with_forced_reconnects() {
    let fixture = Fixture::new();
    let running = fixture.start(&["--verbose"]);
    for round in 1..=10 {
        fixture.query::<()>(&format!("ACL SETUSER job resetpass >s3cret{round}"));
        fixture.write_password(&format!("s3cret{round}\n"));
        assert!(fixture.query::<u32>("CLIENT KILL USER job") > 0);
        fixture.wait_for_renewal();
    }
    fixture.finish(running);
}

#[test]
fn job_finishes_while_new_connections_are_rejected() {
    let fixture = Fixture::new();
    let running = fixture.start(&["--verbose"]);
    fixture.query::<()>("ACL SETUSER job <s3cret0 >s3cret1");
    for _ in 0..4 {
        fixture.wait_for_renewal();
    }
    fixture.finish(running);
}

#[test]
fn lost_lock_reports_the_last_renewal_error() {
    let fixture = Fixture::new();
    let mut running = fixture.start(&[]);
    fixture.query::<()>("ACL SETUSER job <s3cret0 >s3cret1");
    fixture.query::<()>("CLIENT KILL USER job");
    assert_eq!(running.wait().code(), Some(75));
    let log = running.errors();
    assert!(
        log.contains("WRONGPASS") && !log.contains("s3cret"),
        "{log}"
    );
}

#[test]
fn rejected_password_is_not_logged() {
    let fixture = Fixture::new();
    fixture.write_password("s3cret1");
    let mut command = fixture.command();
    command.arg("--verbose");
    let shown = output(command);
    assert_eq!((shown.code, &*shown.out), (Some(69), ""));
    assert!(
        shown.err.contains("WRONGPASS") && !shown.err.contains("s3cret"),
        "{shown:?}"
    );
}

#[test]
fn help_names_variables_without_their_values() {
    let names = "URL USER PASSWORD_FILE CACERT CERT KEY INSECURE MAP_ADDRESS CONNECT_TIMEOUT \
                 IO_TIMEOUT LABEL";
    for name in names.split(' ') {
        let variable = format!("LEASEHOLD_{name}");
        let mut command = bare(&["run", "--help"]);
        command.env(&variable, "s3cret");
        let help = output(command).out;
        assert!(
            help.contains(&variable) && !help.contains("s3cret"),
            "{help}"
        );
    }
}
