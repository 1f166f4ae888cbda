//! Locates the server executable.

use std::env;
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf, absolute};
use std::process::{Command, Stdio};
use std::sync::LazyLock;

use super::unavailable;
use crate::Result;
use crate::util::text::trim_variable;

const SERVER_BIN_VAR: &str = "LEASEHOLD_SERVER_BIN";
const SERVER_NAMES: [&str; 2] = ["redis-server", "valkey-server"];
const INSTALL_HINT: &str = "install Redis or Valkey (for example, `apt-get install redis-server`, \
    `dnf install valkey` or `brew install redis`), or set LEASEHOLD_SERVER_BIN to its executable";

/// Returns the executable's path, which is absolute because each server has its own working
/// directory. The lookup runs once per process.
pub(super) fn server_program() -> Result<PathBuf> {
    static PROGRAM: LazyLock<Result<PathBuf, String>> = LazyLock::new(locate);
    PROGRAM
        .clone()
        .map_err(|message| unavailable(message).with_hint(INSTALL_HINT))
}

fn locate() -> Result<PathBuf, String> {
    if let Some(configured) = env::var_os(SERVER_BIN_VAR).and_then(trim_variable) {
        let program = resolve(&configured);
        probe(&program).map_err(|error| {
            let program = program.display();
            format!("failed to run {program} (from {SERVER_BIN_VAR}): {error}")
        })?;
        return Ok(program);
    }
    SERVER_NAMES
        .iter()
        .find_map(|name| search_path(OsStr::new(name)))
        .ok_or_else(|| "neither redis-server nor valkey-server is on PATH".to_owned())
}

/// Resolves a command as a shell does: a bare name is looked up on `PATH`.
fn resolve(command: &OsStr) -> PathBuf {
    let path = Path::new(command);
    if path.components().count() == 1
        && let Some(found) = search_path(command)
    {
        return found;
    }
    absolute(path).unwrap_or_else(|_| path.to_owned())
}

fn search_path(name: &OsStr) -> Option<PathBuf> {
    let path = env::var_os("PATH")?;
    env::split_paths(&path)
        .map(|dir| dir.join(name))
        .find(|program| is_executable(program))
        .and_then(|program| absolute(program).ok())
}

fn is_executable(program: &Path) -> bool {
    fs::metadata(program).is_ok_and(|meta| meta.is_file() && meta.permissions().mode() & 0o111 != 0)
}

/// Checks that `program --version` succeeds.
///
/// There is no timeout and stderr is inherited, so a wrapper script can do slow one-time setup here
/// and report its progress, even while the test harness captures output.
fn probe(program: &Path) -> io::Result<()> {
    let status = Command::new(program)
        .arg("--version")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .status()?;
    if status.success() {
        Ok(())
    } else {
        Err(io::Error::other(format!("`--version` failed ({status})")))
    }
}
