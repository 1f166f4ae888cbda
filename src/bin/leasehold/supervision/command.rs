//! The user's command and its spawn errors.

use std::env;
use std::ffi::OsString;
use std::io::{Error, ErrorKind};
use std::path::Path;

use super::backstop::Backstop;
use super::process::{Process, Reaper};
use crate::args::Job;
use crate::failure::{Failure, LOST, NOT_EXECUTABLE, NOT_FOUND, Result, UNAVAILABLE};

/// The library's limit on labels, in bytes.
const MAX_LABEL_LEN: usize = 128;

pub(crate) struct Command {
    program: OsString,
    arguments: Vec<OsString>,
    reaper: Reaper,
}

impl Command {
    /// Also spawns the reaper, so that its startup overlaps with connecting.
    pub(crate) fn new(job: &Job) -> Result<Command> {
        let (program, arguments) = match job.command.split_first() {
            Some((program, arguments)) => (program.clone(), arguments.to_vec()),
            None => {
                let shell = env::var_os("SHELL").filter(|shell| !shell.is_empty());
                (
                    shell.unwrap_or_else(|| "/bin/sh".into()),
                    vec!["-c".into(), job.script.clone().unwrap_or_default()],
                )
            }
        };
        Ok(Command {
            program,
            arguments,
            reaper: Reaper::spawn().map_err(reaper_failure)?,
        })
    }

    /// Returns the program name as the holder's label. Arguments are omitted because they may
    /// contain secrets.
    pub(crate) fn label(&self) -> String {
        let name = Path::new(&self.program).file_name().unwrap_or_default();
        let name = name.to_string_lossy();
        let mut label: String = name.chars().filter(|c| !c.is_control()).collect();
        while label.len() > MAX_LABEL_LEN {
            label.pop();
        }
        label
    }

    /// Spawns the command with additional environment variables. Fails with [`LOST`] if the
    /// backstop is already due.
    pub(crate) fn spawn(
        self,
        variables: &[(&str, String)],
        backstop: impl Fn() -> Option<Backstop>,
    ) -> Result<Process> {
        let reaper = self.reaper.ensure_running().map_err(reaper_failure)?;
        Process::spawn(&self.program, &self.arguments, variables, backstop, reaper)
            .map_err(|e| Self::explain(self.program.as_ref(), &e))?
            .ok_or_else(|| Failure::new(LOST, "the lease expired before the command could start"))
    }

    fn explain(path: &Path, error: &Error) -> Failure {
        let program = path.to_string_lossy();
        let (code, message) = match error.kind() {
            ErrorKind::NotFound if program.contains('/') && path.exists() => (
                NOT_FOUND,
                "interpreter not found; check the #! line, including for a CRLF line ending",
            ),
            ErrorKind::NotFound => (NOT_FOUND, "not found; check the name and $PATH"),
            ErrorKind::PermissionDenied => (
                NOT_EXECUTABLE,
                "not executable; check its permissions (chmod +x)",
            ),
            ErrorKind::WouldBlock => (
                UNAVAILABLE,
                "process limit reached; raise it with ulimit -u",
            ),
            _ => {
                let message = format!("{program}: {error}; check that it is a program");
                return Failure::new(NOT_EXECUTABLE, message);
            }
        };
        Failure::new(code, format!("{program}: {message}"))
    }
}

fn reaper_failure(error: Error) -> Failure {
    Failure::new(
        UNAVAILABLE,
        format!("failed to spawn the reaper process: {error}"),
    )
}
