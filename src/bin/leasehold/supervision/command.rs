//! The user's command: how it is spawned, and why that can fail.

use std::ffi::{OsStr, OsString};
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::{env, fs, iter, process};

use leasehold::__private::MAX_LABEL_LEN;
use rustix::io::Errno;
use rustix::process::Pid;
use serde::{Deserialize, Serialize};

use super::descendants::Group;
use crate::args::RunOptions;
use crate::failure::{Failure, NOT_EXECUTABLE, NOT_FOUND, UNAVAILABLE};

#[derive(Serialize, Deserialize)]
pub(crate) struct UserCommand {
    program: OsString,
    /// Whether the program is the shell for `-c`, which the user has not typed.
    is_shell: bool,
    arguments: Vec<OsString>,
    /// Changes to the environment. `None` removes a variable.
    variables: Vec<(String, Option<String>)>,
}

impl UserCommand {
    pub(crate) fn new(options: &RunOptions) -> UserCommand {
        let (program, arguments) = match options.command.split_first() {
            Some((program, arguments)) => (program.clone(), arguments.to_vec()),
            None => {
                let shell = env::var_os("SHELL").filter(|shell| !shell.is_empty());
                (
                    shell.unwrap_or_else(|| "/bin/sh".into()),
                    vec!["-c".into(), options.script.clone().unwrap_or_default()],
                )
            }
        };
        UserCommand {
            program,
            is_shell: options.command.is_empty(),
            arguments,
            variables: Vec::new(),
        }
    }

    pub(crate) fn export(&mut self, name: &str, value: impl ToString) {
        self.variables.push((name.into(), Some(value.to_string())));
    }

    pub(crate) fn unset(&mut self, name: &str) {
        self.variables.push((name.into(), None));
    }

    /// Returns the program for display. Arguments are omitted because they may contain secrets,
    /// and a quoting mistake makes them, a URL or a `PASSWORD=…` part of the program's name.
    fn display(&self) -> String {
        match self.first_word_if_quoted() {
            Some(word) => format!("{word}…"),
            None => self.program.to_string_lossy().into(),
        }
    }

    /// Returns the first word of the program's name if that name is really a quoted shell command,
    /// as in `-- 'make all'`. The path of an existing file is not one, even if it contains a space.
    fn first_word_if_quoted(&self) -> Option<String> {
        let program = self.program.to_string_lossy();
        let (word, _) = program.split_once([' ', '\t', '\n', '=', ':'])?;
        if Path::new(&self.program).exists() {
            return None;
        }
        Some(word.into())
    }

    /// Returns the program's file name as the holder's label.
    pub(crate) fn label(&self) -> String {
        let program = self.display();
        let name = program.rsplit('/').next().unwrap_or_default();
        let mut label: String = name.chars().filter(|c| !c.is_control()).collect();
        label.truncate(label.floor_char_boundary(MAX_LABEL_LEN));
        label
    }

    /// Returns whether the command is setsid(1), or a shell command that starts with it.
    pub(super) fn is_setsid(&self) -> bool {
        let mut program = self.program.as_os_str();
        if self.is_shell {
            let script = self.arguments.last().and_then(|script| script.to_str());
            let mut words = script.unwrap_or_default().split_whitespace();
            program = words
                .find(|word| *word != "exec")
                .unwrap_or_default()
                .as_ref();
        }
        Path::new(program).ends_with("setsid")
    }

    /// Runs in the reaper.
    pub(super) fn spawn(&self, group: Group) -> io::Result<Pid> {
        let program = &self.program;
        let spawn = |program: OsString, arguments: Vec<OsString>| {
            let mut command = process::Command::new(program);
            command.args(arguments);
            for (name, value) in &self.variables {
                match value {
                    Some(value) => command.env(name, value),
                    None => command.env_remove(name),
                };
            }
            if group == Group::Dedicated {
                command.process_group(0);
            }
            #[cfg(target_os = "linux")]
            die_with_parent(&mut command);
            command.spawn().map(|child| Pid::from_child(&child))
        };
        // glibc's `execvp` passes a script without a shebang to `sh` as is.
        let path = match program.as_encoded_bytes() {
            [b'-' | b'+', ..] => resolve(program),
            _ => program.clone(),
        };
        match spawn(path, self.arguments.clone()) {
            // Like flock(1), fall back to the shell for a script without a shebang.
            Err(e) if Errno::from_io_error(&e) == Some(Errno::NOEXEC) => {
                let script = iter::once(resolve(program)).chain(self.arguments.iter().cloned());
                spawn("/bin/sh".into(), script.collect())
            }
            spawned => spawned,
        }
    }

    /// Explains an error from [`spawn`](Self::spawn).
    pub(super) fn explain(&self, error: &io::Error) -> Failure {
        let path = Path::new(&self.program);
        if self.is_shell && error.kind() == ErrorKind::NotFound {
            // The quoted name reveals a stray space, a carriage return or a byte order mark.
            let shell = self.program.to_string_lossy();
            let message = format!("the shell {shell:?} was not found; check $SHELL");
            return Failure::new(NOT_FOUND, message);
        }
        let program = self.display();
        let (code, message) = match error.kind() {
            ErrorKind::NotFound if program.contains('/') && path.exists() => (
                NOT_FOUND,
                "interpreter not found; check the #! line, including for a CRLF line ending",
            ),
            ErrorKind::NotFound if self.first_word_if_quoted().is_some() => (
                NOT_FOUND,
                "not found; to pass a shell command as one string, use -c instead of --",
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

/// Ends at least the command itself if the reaper is killed along with `leasehold`.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "no safe API runs code before `exec`")]
fn die_with_parent(command: &mut process::Command) {
    use rustix::process::{Signal, set_parent_process_death_signal};

    let arm = || {
        let _ = set_parent_process_death_signal(Some(Signal::KILL));
        Ok(())
    };
    // SAFETY: The closure makes one system call. It does not allocate or lock.
    unsafe { command.pre_exec(arm) };
}

/// Resolves `program` through `PATH`, because `sh` would search the working directory first.
fn resolve(program: &OsStr) -> OsString {
    let is_executable = |path: &PathBuf| {
        fs::metadata(path)
            .is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
    };
    let is_path = program.as_encoded_bytes().contains(&b'/');
    let path = if is_path { None } else { env::var_os("PATH") };
    // An empty entry means the working directory. `./` keeps a name from being parsed as a flag.
    let mut candidates = path
        .iter()
        .flat_map(env::split_paths)
        .map(|directory| Path::new(".").join(directory).join(program));
    candidates
        .find(is_executable)
        .map_or(program.into(), PathBuf::into)
}
