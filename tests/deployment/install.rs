//! Server discovery, and the `.ci/server` script that installs a server when there is none.
//!
//! Fake package managers inject failures and avoid the network. What they install is a wrapper
//! around a real server.

use std::env;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use leasehold::testing::Server;
use tempfile::TempDir;
use test_support::prelude::*;

const TIMEOUT: Duration = Duration::from_secs(60);
const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../.ci/server");

/// Logs its arguments, blocks while `hold` exists, then installs `payload` as the server.
const FAKE_CONDA: &str = r#"
bin=${0%/*}
echo "$*" >>"$bin/installs"
while [ "$1" != -p ]; do shift; done
mkdir -p "$2/bin"
while [ -e "$bin/hold" ]; do sleep 0.05; done
ln -s "$bin/payload" "$2/bin/redis-server"
"#;

/// Child role: prints `started`, or the error.
#[test]
#[ignore = "child process entry point"]
pub(crate) fn start_a_server() {
    exit_with_parent();
    match Server::start() {
        Ok(_) => send_line("started"),
        Err(error) => send_line(format!("{error:?}").replace('\n', " ")),
    }
}

/// Returns a shell command that runs this process's server from any environment.
pub(super) fn server_command() -> String {
    // Completes a first installation before the caller starts any timeout.
    drop(Server::start().unwrap());
    let var = |name| env::var(name).unwrap_or_default();
    let (path, target) = (var("PATH"), var("CARGO_TARGET_DIR"));
    let configured = var("LEASEHOLD_SERVER_BIN");
    let program = if configured.is_empty() {
        SCRIPT
    } else {
        &configured
    };
    format!("env PATH='{path}' CARGO_TARGET_DIR='{target}' '{program}' \"$@\"")
}

/// An empty target directory, and a `PATH` with neither a server nor a package manager.
struct Sandbox {
    bin: TempDir,
    target: TempDir,
}

impl Sandbox {
    fn new() -> Sandbox {
        let sandbox = Sandbox {
            bin: TempDir::new().unwrap(),
            target: TempDir::with_prefix("with space").unwrap(),
        };
        let path = env::var_os("PATH").unwrap();
        for tool in "chmod env flock ln mkdir mktemp rm sleep tail uname".split(' ') {
            let mut candidates = env::split_paths(&path).map(|dir| dir.join(tool));
            if let Some(program) = candidates.find(|program| program.exists()) {
                symlink(program, sandbox.file(tool)).unwrap();
            }
        }
        sandbox.add_script("payload", &format!("exec {}", server_command()));
        sandbox
    }

    fn with_micromamba() -> Sandbox {
        let sandbox = Sandbox::new();
        sandbox.add_script("micromamba", FAKE_CONDA);
        sandbox
    }

    fn file(&self, name: &str) -> PathBuf {
        self.bin.path().join(name)
    }

    /// Writes from a subprocess. If this process opened the file, a concurrent fork could inherit
    /// the descriptor and make executing the script fail with `ETXTBSY`.
    fn add_script(&self, name: &str, body: &str) {
        let status = Command::new("sh")
            .args([
                "-c",
                r#"printf '#!/bin/sh\n%s\n' "$1" >"$0" && chmod +x "$0""#,
            ])
            .arg(self.file(name))
            .arg(body)
            .status();
        assert!(status.unwrap().success());
    }

    fn install_log(&self) -> String {
        fs::read_to_string(self.file("installs")).unwrap_or_default()
    }

    fn installs(&self) -> usize {
        self.install_log().lines().count()
    }

    fn child(&self) -> ChildBuilder {
        Child::builder(start_a_server)
            .env("PATH", self.bin.path())
            .env("CARGO_TARGET_DIR", self.target.path())
            .env("LEASEHOLD_SERVER_BIN", SCRIPT)
    }
}

#[track_caller]
fn expect_started(child: &Child) {
    assert_eq!(child.recv_line(TIMEOUT), "started", "{}", child.stderr());
}

#[track_caller]
fn expect_error(child: &Child, parts: &[&str]) {
    let error = child.recv_line(TIMEOUT);
    assert!(parts.iter().all(|part| error.contains(part)), "{error}");
}

fn expect_stderr(child: &Child, text: &str) {
    eventually(text, || child.stderr().contains(text));
}

#[test]
fn crate_installs_nothing_and_explains_how_to_get_a_server() {
    let sandbox = Sandbox::with_micromamba();
    sandbox.add_script("python3", r#"echo "$*" >>"${0%/*}/installs""#);
    let child = sandbox.child().env_remove("LEASEHOLD_SERVER_BIN").spawn();
    expect_error(&child, &["LEASEHOLD_SERVER_BIN", "install redis-server"]);
    assert_eq!(sandbox.install_log(), "");
    assert_eq!(fs::read_dir(sandbox.target.path()).unwrap().count(), 0);
}

#[test]
fn invalid_server_bin_is_reported() {
    for (program, cause) in [
        ("/nowhere/redis-server", "No such file"),
        ("/dev/null", "Permission denied"),
    ] {
        let child = Child::builder(start_a_server).env("LEASEHOLD_SERVER_BIN", program);
        expect_error(&child.spawn(), &["LEASEHOLD_SERVER_BIN", program, cause]);
    }
}

#[test]
fn server_on_path_takes_precedence() {
    for name in ["redis-server", "valkey-server"] {
        let sandbox = Sandbox::with_micromamba();
        symlink("payload", sandbox.file(name)).unwrap();
        expect_started(&sandbox.child().spawn());
        expect_started(&sandbox.child().env_remove("LEASEHOLD_SERVER_BIN").spawn());
        assert_eq!(sandbox.install_log(), "");
    }
}

#[test]
fn slow_install_is_announced_and_does_not_time_out() {
    let sandbox = Sandbox::with_micromamba();
    fs::write(sandbox.file("hold"), "").unwrap();
    let child = sandbox.child().spawn();
    expect_stderr(&child, "installing Redis into");
    // Outlasts the 10 s startup timeout.
    assert_eq!(child.try_recv_line(Duration::from_secs(11)), None);
    fs::remove_file(sandbox.file("hold")).unwrap();
    expect_started(&child);
    let log = sandbox.install_log();
    assert!(
        log.contains("--override-channels -c conda-forge redis-server="),
        "{log}"
    );
}

/// Starts four processes at once, and then a fifth that must reuse their installation.
fn install_concurrently(sandbox: &Sandbox, expected_installs: usize) {
    fs::write(sandbox.file("hold"), "").unwrap();
    let children = [(); 4].map(|()| sandbox.child().spawn());
    eventually("installs start", || sandbox.installs() >= expected_installs);
    fs::remove_file(sandbox.file("hold")).unwrap();
    children.iter().for_each(expect_started);
    expect_started(&sandbox.child().spawn());
    assert_eq!(sandbox.installs(), expected_installs);
}

#[test]
#[cfg(target_os = "linux")]
fn concurrent_processes_install_once() {
    install_concurrently(&Sandbox::with_micromamba(), 1);
}

#[test]
fn concurrent_installs_are_safe_without_flock() {
    let sandbox = Sandbox::with_micromamba();
    let _ = fs::remove_file(sandbox.file("flock"));
    install_concurrently(&sandbox, 4);
}

#[test]
fn failing_source_falls_back_to_the_next() {
    let sandbox = Sandbox::new();
    sandbox.add_script("micromamba", "echo channel unreachable; exit 1");
    sandbox.add_script("conda", FAKE_CONDA);
    let child = sandbox.child().spawn();
    expect_started(&child);
    expect_stderr(&child, "channel unreachable");
}

#[test]
fn broken_or_outdated_server_is_not_installed() {
    let sandbox = Sandbox::with_micromamba();
    for payload in ["exit 3", "echo Redis server v=6.0.16"] {
        sandbox.add_script("payload", payload);
        let child = sandbox.child().spawn();
        expect_error(&child, &["failed to run"]);
        expect_stderr(&child, "installation with micromamba failed");
    }
    assert_eq!(sandbox.installs(), 2);
}

#[test]
fn killed_install_does_not_block_the_next() {
    use std::os::unix::process::{CommandExt, ExitStatusExt};

    let sandbox = Sandbox::new();
    sandbox.add_script("micromamba", "mkdir -p prefix/bin; kill -KILL 0");
    let status = Command::new(SCRIPT)
        .env("PATH", sandbox.bin.path())
        .env("CARGO_TARGET_DIR", sandbox.target.path())
        .process_group(0)
        .output()
        .unwrap()
        .status;
    assert_eq!(status.signal(), Some(9));
    sandbox.add_script("micromamba", FAKE_CONDA);
    expect_started(&sandbox.child().spawn());
}

#[test]
fn install_command_is_printed_when_no_source_is_available() {
    let sandbox = Sandbox::new();
    sandbox.add_script("dnf", "exit 1");
    let child = sandbox.child().spawn();
    expect_error(&child, &["failed to run"]);
    expect_stderr(&child, "sudo dnf install valkey");
}
