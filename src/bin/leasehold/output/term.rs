//! Terminal output and prompts. Color is disabled without a terminal or if `NO_COLOR` is set.

use std::io::{BufRead, ErrorKind, IsTerminal, Write, stderr, stdin};
use std::time::Duration;

use leasehold::crossbeam_channel::bounded;

use crate::failure::{Failure, IO_ERROR, Result, USAGE};

/// How often a live display queries the server.
pub(crate) const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Prints one line on standard error.
pub(crate) fn report(text: &str) {
    let style = anstyle::AnsiColor::Red.on_default().bold();
    // Standard error may be closed.
    let _ = writeln!(
        anstream::stderr().lock(),
        "{style}leasehold:{style:#} {text}"
    );
}

/// Like [`report`], but does not block on a paused terminal or a full pipe.
pub(crate) fn report_in_background(text: String) {
    in_background(move || report(&text));
}

/// Runs `write` on a new thread and waits briefly for it to finish.
pub(crate) fn in_background(write: impl FnOnce() + Send + 'static) {
    let (sender, is_done) = bounded::<()>(0);
    let write = move || {
        write();
        drop(sender);
    };
    if crate::thread::spawn("output", write).is_ok() {
        // Give the thread a chance to finish before the process exits.
        let _ = is_done.recv_timeout(Duration::from_millis(100));
    }
}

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
