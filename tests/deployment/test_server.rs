//! `leasehold::testing::Server`, and the `.ci/server` script that installs a server on demand.

use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::symlink;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use rstest::rstest;
use rustix::process::{Pid, WaitOptions, getpgid, waitpid};
use tempfile::TempDir;
use test_support::prelude::*;

use crate::deployment::helpers::*;

const SERVER_BIN: &str = "LEASEHOLD_SERVER_BIN";
const INSTALLER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../.ci/server");

fn is_listening(port: u16) -> bool {
    TcpStream::connect(("127.0.0.1", port)).is_ok()
}

fn directory(server: &Server) -> PathBuf {
    server.unix_socket().unwrap().parent().unwrap().to_owned()
}

fn config(server: &Server, name: &str) -> String {
    let (_, value): (String, _) = server.query(&format!("CONFIG GET {name}"));
    value
}

#[test]
fn concurrent_servers_are_isolated_and_not_persistent() -> TestResult {
    try_each(0..8, |_| {
        let server = Server::start()?;
        let info: String = server.query("INFO");
        assert_contains(&info, &format!("process_id:{}\r\n", server.pid()));
        assert_contains(&info, "connected_clients:1\r\n");
        assert_eq!(config(&server, "save"), "");
        assert_eq!(config(&server, "appendonly"), "no");
        assert!(server.unix_socket().unwrap().as_os_str().len() < 100);
        // Ctrl-C and Ctrl-Z go to our process group, so the server must be in another one, which a
        // child of ours leads. We cannot compare IDs, because ours may be 0 in a PID namespace, and
        // rustix's `getpgid` assumes a nonzero result.
        let leader = getpgid(Pid::from_raw(server.pid().cast_signed()))?;
        waitpid(Some(leader), WaitOptions::NOHANG).expect("the group's leader is not our child");
        Ok(())
    })
}

#[test]
fn failed_start_reports_the_cause() {
    let error = Server::start_with(["--no-such-setting", "1"]).unwrap_err();
    assert_contains(error, "no-such-setting");
}

#[test]
fn paused_server_is_unresponsive_until_resumed() -> TestResult {
    let server = Server::start()?;
    let mut raw = server.connection();
    raw.set_read_timeout(Some(ms(200)))?;
    server.pause()?;
    assert!(try_query::<()>(&mut raw, "PING").unwrap_err().is_timeout());
    server.resume()?;
    assert_eq!(server.query::<String>("PING"), "PONG");
    Ok(())
}

#[test]
#[ignore = "long level"]
fn restart_keeps_the_address_and_arguments_but_no_data() -> TestResult {
    let server = Server::start_with(["--maxmemory", "5000000"])?;
    let (port, pid, socket) = (server.port(), server.pid(), server.unix_socket());
    let restart = || {
        server.restart().unwrap();
        assert_eq!((server.port(), &server.unix_socket()), (port, &socket));
        assert_ne!(server.pid(), pid);
        assert_eq!(config(&server, "maxmemory"), "5000000");
        assert_eq!(server.query::<u8>("INCR starts"), 1);
    };
    (0..10).for_each(|_| restart());

    server.pause()?;
    server.kill()?;
    server.kill()?;
    assert!(!is_listening(port) && server.pause().is_err());
    assert_eq!(server.unix_socket(), None);
    restart();

    try_query::<()>(&mut server.connection(), "SHUTDOWN NOSAVE").unwrap_err();
    eventually("the server exits", || server.resume().is_err());
    restart();
    Ok(())
}

#[test]
fn restart_waits_until_the_port_is_free() -> TestResult {
    let server = Server::start()?;
    let log = directory(&server).join("log");
    server.kill()?;
    let squatter = TcpListener::bind(("127.0.0.1", server.port()))?;
    let restart = thread::spawn(move || server.restart().map(|()| server));
    let log = || fs::read_to_string(&log).unwrap_or_default();
    eventually("an attempt fails", || log().contains("in use"));
    drop(squatter);
    assert_eq!(join_thread(restart)?.query::<String>("PING"), "PONG");
    Ok(())
}

#[rstest]
fn drop_leaves_nothing_behind(#[values(false, true)] paused: bool) {
    let server = Server::start().unwrap();
    let (port, directory) = (server.port(), directory(&server));
    if paused {
        server.pause().unwrap();
    }
    drop(server);
    assert!(!is_listening(port) && !directory.exists());
}

#[test]
#[cfg(all(target_os = "linux", target_env = "gnu"))]
fn exit_is_detected_if_setsockopt_fails_as_on_macos() -> TestResult {
    let directory = TempDir::new()?;
    let library = directory.path().join("macos_sockets.so");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/deployment/macos_sockets.c");
    compile_preload(source, &library);
    let child = Child::builder(outlive_servers).env("LD_PRELOAD", library);
    child.spawn().assert_success(secs(60));
    Ok(())
}

fn outlive_servers() {
    let server = Server::start().unwrap();
    let socket = server.unix_socket().unwrap();
    let mut connection = connect(&format!("redis+unix://{}", socket.display()));
    server.kill().unwrap();
    set_timeout(&connection, Some(TIMEOUT));
    try_query::<()>(&mut connection, "PING").unwrap_err();
    server.restart().unwrap();

    let error = Server::start_with(["--no-such-setting", "1"]).unwrap_err();
    assert_contains(error, "exited during startup");
}
entry_point!(outlive_servers);

/// Sends either the error, or `started` followed by the server's port and directory.
fn own_server() {
    let paused = child_args() == ["true"];
    let server = match Server::start() {
        Ok(server) => server,
        Err(error) => return send_line(format!("{error:?}").replace('\n', " ")),
    };
    if paused {
        server.pause().unwrap();
    }
    send_line("started");
    send_line(server.port().to_string());
    send_line(directory(&server).to_str().unwrap());
    recv_line();
}
entry_point!(own_server);

#[track_caller]
fn assert_started(child: &Child) {
    assert_eq!(child.recv_line(secs(60)), "started", "{}", child.stderr());
}

fn wait_for_stderr(child: &Child, text: &str) {
    eventually(text, || child.stderr().contains(text));
}

#[rstest]
#[case::running("exec", false)]
#[case::paused("exec", true)]
#[case::forked_by_a_wrapper("", false)]
fn server_dies_with_its_owner(#[case] exec: &str, #[case] paused: bool) {
    let sandbox = Sandbox::new();
    sandbox.add_script("redis-server", &format!("{exec} payload \"$@\"\nexit"));
    let mut owner = sandbox.child().env_remove(SERVER_BIN).arg(paused).spawn();
    assert_started(&owner);
    let port = owner.recv_line(TIMEOUT).parse().unwrap();
    let directory = owner.recv_line(TIMEOUT);
    assert!(is_listening(port) && Path::new(&directory).exists());
    owner.kill();
    eventually("the server exits", || !is_listening(port));
    eventually("its files are gone", || !Path::new(&directory).exists());
}

/// Returns where a process with this `TMPDIR` creates a server's directory.
///
/// Ports are reserved in `TMPDIR` too, so that server could take the port of another test. A script
/// therefore takes its place, and only logs its directory, which the error then includes.
fn parent_directory(tmpdir: Option<&Path>) -> PathBuf {
    let sandbox = Sandbox::new();
    sandbox.add_script("redis-server", r#"echo "@$(pwd -P)@""#);
    let owner = sandbox.child().env_remove(SERVER_BIN);
    let owner = match tmpdir {
        Some(path) => owner.env("TMPDIR", path),
        None => owner.env_remove("TMPDIR"),
    };
    let error = owner.spawn().recv_line(TIMEOUT);
    let directory = error.split('@').nth(1).expect(&error);
    Path::new(directory).parent().unwrap().to_owned()
}

#[test]
fn files_are_in_memory_if_possible() {
    let parent = parent_directory(None);
    let is_in_memory = fs::canonicalize("/dev/shm").is_ok_and(|path| path == parent);
    let is_possible = TempDir::new_in("/dev/shm").is_ok();
    assert_eq!(is_in_memory, is_possible, "{parent:?}");
}

#[test]
fn files_are_in_tmpdir_if_it_is_set() -> TestResult {
    let tmpdir = TempDir::new_in("/tmp")?; // Our own `TMPDIR` may be too long for a socket.
    let path = tmpdir.path().canonicalize()?;
    assert_eq!(parent_directory(Some(&path)), path);
    Ok(())
}

fn own_data_directory() {
    let directory = DataDirectory::create();
    send_line(directory.path().to_str().unwrap());
    recv_line();
}
entry_point!(own_data_directory);

#[test]
fn data_directory_is_removed_if_its_owner_is_killed() -> TestResult {
    let mut owner = Child::builder(own_data_directory).spawn();
    let directory = PathBuf::from(owner.recv_line(TIMEOUT));
    fs::write(directory.join("dump.rdb"), "data")?;
    owner.kill();
    eventually("the directory is gone", || !directory.exists());
    Ok(())
}

/// Logs its arguments, blocks while `hold` exists, then installs `payload` as the server.
const FAKE_CONDA: &str = r#"
bin=${0%/*}
echo "$*" >>"$bin/installs"
while [ "$1" != -p ]; do shift; done
mkdir -p "$2/bin"
while [ -e "$bin/hold" ]; do sleep 0.05; done
ln -s "$bin/payload" "$2/bin/redis-server"
"#;

/// An empty target directory, and a `PATH` with a fake `micromamba` but no server.
struct Sandbox {
    bin: TempDir,
    target: TempDir,
}

impl Sandbox {
    fn new() -> Sandbox {
        // Completes any real installation before the caller starts a timeout.
        drop(Server::start().unwrap());
        let sandbox = Sandbox {
            bin: TempDir::new().unwrap(),
            target: TempDir::with_prefix("with space").unwrap(),
        };
        let [path, target, server] =
            ["PATH", "CARGO_TARGET_DIR", SERVER_BIN].map(|name| env::var(name).unwrap_or_default());
        for tool in "chmod env flock ln mkdir mktemp rm sleep tail uname".split(' ') {
            if let Some(dir) = env::split_paths(&path).find(|dir| dir.join(tool).exists()) {
                symlink(dir.join(tool), sandbox.file(tool)).unwrap();
            }
        }
        let payload = format!(
            r#"server='{server}'; export PATH='{path}' CARGO_TARGET_DIR='{target}'
            exec "${{server:-{INSTALLER}}}" "$@""#
        );
        sandbox.add_script("payload", &payload);
        sandbox.add_script("micromamba", FAKE_CONDA);
        sandbox
    }

    fn file(&self, name: &str) -> PathBuf {
        self.bin.path().join(name)
    }

    /// Writes from a subprocess. If this process opened the file, a concurrent fork could inherit
    /// the descriptor and make executing the script fail with `ETXTBSY`.
    fn add_script(&self, name: &str, body: &str) {
        let write = r#"printf '#!/bin/sh\n%s\n' "$1" >"$0" && chmod +x "$0""#;
        let mut sh = Command::new("sh");
        sh.args(["-c", write]).arg(self.file(name)).arg(body);
        assert!(sh.status().unwrap().success());
    }

    fn installs(&self) -> Vec<String> {
        let log = fs::read_to_string(self.file("installs")).unwrap_or_default();
        log.lines().map(str::to_owned).collect()
    }

    fn child(&self) -> ChildBuilder {
        Child::builder(own_server)
            .env("PATH", self.bin.path())
            .env("CARGO_TARGET_DIR", self.target.path())
            .env(SERVER_BIN, INSTALLER)
    }
}

#[test]
fn crate_installs_nothing_and_explains_how_to_get_a_server() {
    let sandbox = Sandbox::new();
    sandbox.add_script("python3", r#"echo "$*" >>"${0%/*}/installs""#);
    let child = sandbox.child().env_remove(SERVER_BIN).spawn();
    let error = child.recv_line(TIMEOUT);
    assert_contains(&error, SERVER_BIN);
    assert_contains(&error, "install redis-server");
    assert!(sandbox.installs().is_empty());
    assert_eq!(fs::read_dir(&sandbox.target).unwrap().count(), 0);
}

#[rstest]
#[case("/nowhere/redis-server", "No such file")]
#[case("/dev/null", "Permission denied")]
fn invalid_server_bin_is_reported(#[case] program: &str, #[case] cause: &str) {
    for value in [program, &format!("\u{feff} {program}\r\n")] {
        let child = Child::builder(own_server).env(SERVER_BIN, value).spawn();
        let error = child.recv_line(TIMEOUT);
        for expected in [SERVER_BIN, program, cause] {
            assert_contains(&error, expected);
        }
    }
}

#[rstest]
fn server_on_path_takes_precedence(#[values("redis-server", "valkey-server")] name: &str) {
    let sandbox = Sandbox::new();
    symlink("payload", sandbox.file(name)).unwrap();
    assert_started(&sandbox.child().spawn());
    assert_started(&sandbox.child().env_remove(SERVER_BIN).spawn());
    assert!(sandbox.installs().is_empty());
}

#[test]
#[ignore = "long level"]
fn slow_install_is_announced_and_does_not_time_out() {
    let sandbox = Sandbox::new();
    fs::write(sandbox.file("hold"), "").unwrap();
    let child = sandbox.child().spawn();
    wait_for_stderr(&child, "installing Redis into");
    assert_eq!(child.try_recv_line(secs(11)), None); // Outlasts the startup timeout.
    fs::remove_file(sandbox.file("hold")).unwrap();
    assert_started(&child);
    let pinned = "--override-channels -c conda-forge redis-server=";
    assert_contains(&sandbox.installs()[0], pinned);
}

#[rstest]
#[cfg_attr(target_os = "linux", case::with_flock(true, 1))]
#[case::without_flock(false, 4)]
fn concurrent_installs_are_safe_and_reused(#[case] flock: bool, #[case] installs: usize) {
    let sandbox = Sandbox::new();
    if !flock {
        let _ = fs::remove_file(sandbox.file("flock"));
    }
    fs::write(sandbox.file("hold"), "").unwrap();
    let children = [(); 4].map(|()| sandbox.child().spawn());
    eventually("installs start", || sandbox.installs().len() >= installs);
    fs::remove_file(sandbox.file("hold")).unwrap();
    children.iter().for_each(assert_started);
    assert_started(&sandbox.child().spawn());
    assert_eq!(sandbox.installs().len(), installs);
}

#[test]
fn failing_source_falls_back_to_the_next() {
    let sandbox = Sandbox::new();
    sandbox.add_script("micromamba", "echo channel unreachable; exit 1");
    sandbox.add_script("conda", FAKE_CONDA);
    let child = sandbox.child().spawn();
    assert_started(&child);
    wait_for_stderr(&child, "channel unreachable");
}

#[test]
fn broken_or_outdated_server_is_not_installed() {
    let sandbox = Sandbox::new();
    for payload in ["exit 3", "echo Redis server v=5.0.14"] {
        sandbox.add_script("payload", payload);
        let child = sandbox.child().spawn();
        assert_contains(child.recv_line(TIMEOUT), "failed to run");
        wait_for_stderr(&child, "installation with micromamba failed");
    }
    assert_eq!(sandbox.installs().len(), 2);
}

#[test]
fn killed_install_does_not_block_the_next() {
    let sandbox = Sandbox::new();
    sandbox.add_script("micromamba", "mkdir -p prefix/bin; kill -KILL 0");
    let mut installer = Command::new(INSTALLER);
    installer.process_group(0).env("PATH", sandbox.bin.path());
    installer.env("CARGO_TARGET_DIR", sandbox.target.path());
    assert_eq!(installer.output().unwrap().status.signal(), Some(9));
    sandbox.add_script("micromamba", FAKE_CONDA);
    assert_started(&sandbox.child().spawn());
}

#[test]
fn install_command_is_printed_when_no_source_is_available() {
    let sandbox = Sandbox::new();
    fs::remove_file(sandbox.file("micromamba")).unwrap();
    sandbox.add_script("dnf", "exit 1");
    let child = sandbox.child().spawn();
    assert_contains(child.recv_line(TIMEOUT), "failed to run");
    wait_for_stderr(&child, "sudo dnf install valkey");
}
