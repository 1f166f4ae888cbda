//! A shell with `leasehold` on its `PATH`, a server and a temporary working directory.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{collections::HashMap, env, fs};

use leasehold::inspect::LockInfo;
use test_support::assert_cmd::assert::Assert;
use test_support::tempfile::TempDir;

use crate::prelude::*;

/// A script that reports that it is up, and then runs its traps until it is killed.
pub(crate) const IDLE: &str = "echo up; while :; do sleep 0.1; done";

pub(crate) struct Cli {
    pub(crate) client: Client,
    pub(crate) server: Server,
    /// The entire environment of each command.
    pub(crate) env: HashMap<&'static str, String>,
    directory: TempDir,
}

#[rstest::fixture]
pub(crate) fn cli() -> Cli {
    let server = Server::start().unwrap();
    let bin = Path::new(env!("CARGO_BIN_EXE_leasehold")).parent().unwrap();
    let path = format!("{}:{}", bin.display(), env::var("PATH").unwrap());
    Cli {
        client: server.client(),
        env: [("PATH", path), ("LEASEHOLD_URL", server.url())].into(),
        server,
        directory: TempDir::new().unwrap(),
    }
}

impl Cli {
    pub(crate) fn set(&mut self, variable: &'static str, value: impl Into<String>) {
        self.env.insert(variable, value.into());
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Replaces a file atomically.
    pub(crate) fn write(&self, name: &str, contents: impl AsRef<[u8]>) {
        fs::write(self.path("new"), contents).unwrap();
        fs::rename(self.path("new"), self.path(name)).unwrap();
    }

    /// Creates the file in a child process, because a concurrent fork could keep our own open for
    /// writing and cause `ETXTBSY`.
    pub(crate) fn write_executable(&self, name: &str, contents: &str) {
        self.write("source", contents);
        self.sh(&format!("cp source './{name}'")).finish().success();
        fs::set_permissions(self.path(name), PermissionsExt::from_mode(0o755)).unwrap();
    }

    fn command(&self, shell: &str, script: &str) -> Command {
        let mut command = Command::new(shell);
        command.args(["-c", &format!("ulimit -c 0; {script}")]);
        command.env_clear().envs(&self.env).env("SHELL", "/bin/sh");
        command.envs(env::vars_os().filter(|(name, _)| name == "LLVM_PROFILE_FILE"));
        command.current_dir(&self.directory);
        command
    }

    pub(crate) fn sh(&self, script: &str) -> Process {
        Process::piped(self.command("sh", script))
    }

    /// Spawns a bash script on a pseudoterminal.
    pub(crate) fn terminal(&self, script: &str) -> Process {
        Process::on_terminal(self.command("bash", script))
    }

    /// The command finds the CLI's PID in `$CLI`.
    pub(crate) fn spawn(&self, args: &str) -> Process {
        self.sh(&format!("export CLI=$$; exec leasehold {args}"))
    }

    /// Spawns `leasehold ARGS job -c SCRIPT`, and waits for the script to print `up`.
    #[track_caller]
    pub(crate) fn start(&self, args: &str, script: &str) -> Process {
        let script = script.replace('\'', r"'\''");
        let mut process = self.spawn(&format!("{args} job -c '{script}'"));
        process.stdout.expect("up\n");
        process
    }

    /// Starts a command that holds `job` until it reads a line.
    #[track_caller]
    pub(crate) fn hold(&self, args: &str) -> Process {
        self.start(args, "echo up; read line")
    }

    #[track_caller]
    pub(crate) fn run(&self, args: &str) -> Assert {
        self.spawn(args).finish()
    }

    /// Asserts success and returns standard output.
    #[track_caller]
    pub(crate) fn ok(&self, args: &str) -> String {
        String::from_utf8_lossy(&self.run(args).success().get_output().stdout).into()
    }

    #[track_caller]
    pub(crate) fn json(&self, args: &str) -> serde_json::Value {
        serde_json::from_str(&self.ok(&format!("{args} --json"))).unwrap()
    }

    /// Asserts that the only output is one uncolored error line containing `text`, and returns it.
    #[track_caller]
    pub(crate) fn fails(&self, args: &str, code: i32, text: &str) -> String {
        let error = stderr(self.run(args).code(code).stdout("").stderr(contains(text)));
        assert!(error.starts_with("leasehold: "), "{error}");
        assert!(!error.trim_end().contains(['\n', '\x1b']), "{error}");
        error
    }

    /// Like [`fails`](Self::fails), for arguments that clap may reject in its own format.
    #[track_caller]
    pub(crate) fn rejects(&self, args: &str, code: i32, text: &str) {
        stderr(self.run(args).code(code).stdout("").stderr(contains(text)));
    }

    pub(crate) fn redis(&self, command: &str) {
        self.server.query(command)
    }

    pub(crate) fn mutex(&self) -> leasehold::Mutex {
        self.client.mutex("job")
    }

    pub(crate) fn rw_lock(&self) -> leasehold::RwLock {
        self.client.rw_lock("job")
    }

    pub(crate) fn is_locked(&self) -> bool {
        self.mutex().is_locked().unwrap()
    }
}

/// Returns standard error, and asserts that it has no password. Test passwords contain `secret`.
#[track_caller]
pub(crate) fn stderr(run: Assert) -> String {
    let text = String::from_utf8_lossy(&run.get_output().stderr);
    assert!(!text.contains("secret"), "{text}");
    text.into()
}

#[track_caller]
pub(crate) fn assert_contains_all(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "no {part:?} in: {text}");
    }
}

#[track_caller]
pub(crate) fn wait_for_queue(length: u64, inspect: impl Fn() -> leasehold::Result<LockInfo>) {
    let is_queued = || inspect().unwrap().waiter_count == length;
    eventually("the waiters are queued", is_queued);
}

/// Returns the part of a holder's label that identifies the test process.
pub(crate) fn own_pid() -> String {
    format!("/{}/", std::process::id())
}
