//! Terminal output and prompts. Color is disabled without a terminal or if `NO_COLOR` is set.

use std::io::{BufRead, ErrorKind, IsTerminal, Write, stderr, stdin};
use std::os::fd::AsFd;
use std::time::Duration;

use rustix::termios::tcgetpgrp;

use crate::failure::{Failure, IO_ERROR, Result, USAGE};

/// How often a live display queries the server.
pub(crate) const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Prints to standard output. A broken pipe, as caused by `head`, is not an error.
pub(crate) fn print(text: &str) -> Result<()> {
    let mut out = anstream::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(e) if e.kind() != ErrorKind::BrokenPipe => {
            let message = format!("failed to write to standard output: {e}");
            Err(Failure::new(IO_ERROR, message))
        }
        _ => Ok(()),
    }
}

/// Prompts for confirmation. Fails if the user declines or there is no terminal.
pub(crate) fn confirm(question: &str) -> Result<()> {
    if !stdin().is_terminal() || !stderr().is_terminal() {
        let message = format!("{question} Cannot prompt without a terminal; pass --yes");
        return Err(Failure::new(USAGE, message));
    }
    let _ = write!(anstream::stderr().lock(), "{question} [y/N] ");
    let mut answer = String::new();
    let _ = stdin().lock().read_line(&mut answer);
    match answer.trim() {
        "y" | "Y" | "yes" => Ok(()),
        _ => Err(Failure::new(1, "aborted")),
    }
}

/// Returns whether this process is known to be in the terminal's foreground process group.
///
/// Returns `false` if our group is from outside the PID namespace, because all such groups have
/// the ID 0.
#[expect(unsafe_code, reason = "rustix's `getpgrp` assumes a nonzero result")]
pub(crate) fn is_in_foreground(terminal: impl AsFd) -> bool {
    // SAFETY: The call has no preconditions.
    let own_group = unsafe { libc::getpgrp() };
    // Unlike its `getpgrp`, rustix's `tcgetpgrp` turns a 0 into an error.
    tcgetpgrp(terminal).is_ok_and(|group| group.as_raw_nonzero().get() == own_group)
}
