//! Progress reporting while waiting for a lock.

use std::io::{IsTerminal, Write, stderr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Once};
use std::thread;
use std::time::{Duration, Instant};

use leasehold::telemetry::{Event, EventKind};
use leasehold::{Client, ClientBuilder};
use rustix::process::getpgrp;
use rustix::termios::{tcgetpgrp, tcgetwinsize};

use crate::args::{Job, WaitPolicy};
use crate::failure::describe;
use crate::locks::Kind;
use crate::output::duration::rounded;
use crate::output::info::summary;
use crate::output::term::{in_background, report};

/// Shorter waits are not reported.
const DISPLAY_DELAY: Duration = Duration::from_millis(300);
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Avoids warning about a brief restart or failover.
const WARNING_DELAY: Duration = Duration::from_secs(3);

/// Makes the client print a single warning if an outage delays the acquire. A terminal has the
/// status line instead.
pub(super) fn warn_of_outage(builder: ClientBuilder) -> ClientBuilder {
    if stderr().is_terminal() {
        return builder;
    }
    let warning = Once::new();
    builder.observer(move |event: &Event| {
        if let EventKind::AcquireRetrying { outage, error, .. } = event.kind()
            && *outage >= WARNING_DELAY
        {
            warning.call_once(|| report(&format!("{}; retrying", describe(error))));
        }
    })
}

/// Clears the status line when dropped.
pub(super) struct Progress(Arc<StatusLine>);

#[derive(Default)]
struct StatusLine {
    /// Locked during terminal writes, which can block indefinitely after Ctrl-S.
    is_shown: Mutex<bool>,
    is_finished: AtomicBool,
}

impl Progress {
    pub(super) fn show(client: &Client, job: &Job, kind: Kind) -> Progress {
        let line = Arc::new(StatusLine::default());
        let reporter = Reporter {
            client: client.clone(),
            kind,
            name: job.name.clone(),
            line: line.clone(),
        };
        if stderr().is_terminal() && job.wait_policy() != WaitPolicy::NonBlocking {
            // Progress reporting is best effort.
            let _ = thread::Builder::new().spawn(move || reporter.update_status_line());
        }
        Progress(line)
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        let line = self.0.clone();
        line.is_finished.store(true, Ordering::SeqCst);
        in_background(move || {
            if line.is_shown.lock().is_ok_and(|is_shown| *is_shown) {
                let _ = write!(stderr(), "\r\x1b[K");
            }
        });
    }
}

struct Reporter {
    client: Client,
    kind: Kind,
    name: String,
    line: Arc<StatusLine>,
}

impl Reporter {
    fn is_finished(&self) -> bool {
        self.line.is_finished.load(Ordering::SeqCst)
    }

    /// Refreshes the terminal's status line until the wait finishes.
    fn update_status_line(&self) {
        let start = Instant::now();
        thread::sleep(DISPLAY_DELAY);
        while !self.is_finished() {
            let holder = match self.kind.inspect_blocker(&self.client, &self.name) {
                Ok(info) if info.is_locked() => summary(&info),
                Ok(_) => "free, but other waiters are queued".into(),
                Err(e) => describe(&e),
            };
            let waited = rounded(Duration::from_secs(start.elapsed().as_secs()));
            self.write(&format!("waited {waited} for {:?}, {holder}", self.name));
            thread::sleep(REFRESH_INTERVAL);
        }
    }

    fn write(&self, text: &str) {
        let Ok(mut is_shown) = self.line.is_shown.lock() else {
            return;
        };
        // A background job would overwrite the shell prompt.
        if self.is_finished() || tcgetpgrp(stderr()) != Ok(getpgrp()) {
            return;
        }
        *is_shown = true;
        // Truncate, because a wrapped line cannot be overwritten. A width of 0 means unknown.
        let width = tcgetwinsize(stderr()).map_or(0, |size| usize::from(size.ws_col));
        let max_width = width.checked_sub(1).unwrap_or(usize::MAX);
        let text: String = text.chars().take(max_width).collect();
        let _ = write!(stderr(), "\r{text}\x1b[K");
    }
}
