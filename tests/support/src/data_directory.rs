//! A place for the data that a server keeps across restarts.

use std::env;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;

const PREFIX: &str = "lh-data-";

/// A temporary directory for a server's `--dir`. A restart erases only the server's own directory.
///
/// Both are in memory if possible, because a busy disk can stall an `fsync` for seconds. Docker
/// mounts `/dev/shm` with `noexec` and limits it to 64 MB, which all running tests share.
pub struct DataDirectory {
    directory: TempDir,
    /// Ctrl-C runs no destructors, so interrupted tests would fill up `/dev/shm`. This shell has
    /// its own process group, and removes the directory when our exit closes its standard input.
    cleaner: Child,
}

impl DataDirectory {
    pub fn create() -> Self {
        if env::var_os("TMPDIR").is_none()
            && let Ok(in_memory) = TempDir::with_prefix_in(PREFIX, "/dev/shm")
        {
            return Self::with_cleaner(in_memory);
        }
        Self::on_disk()
    }

    /// Creates a directory for data that may not fit in `/dev/shm`.
    pub fn on_disk() -> Self {
        Self::with_cleaner(TempDir::with_prefix(PREFIX).unwrap())
    }

    fn with_cleaner(directory: TempDir) -> Self {
        let cleaner = Command::new("sh")
            .args(["-c", r#"read -r _; rm -rf -- "$0""#])
            .arg(directory.path())
            .stdin(Stdio::piped())
            .process_group(0)
            .spawn()
            .unwrap();
        Self { directory, cleaner }
    }

    pub fn path(&self) -> &Path {
        self.directory.path()
    }
}

impl Drop for DataDirectory {
    fn drop(&mut self) {
        // `TempDir` removes the directory, so the cleaner is no longer needed.
        let _ = self.cleaner.kill();
        let _ = self.cleaner.wait();
    }
}
