//! Progress reporting while waiting for a lock.

use std::io::{IsTerminal, Write, stderr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Once};
use std::thread;
use std::time::{Duration, Instant};

use leasehold::inspect::LockInfo;
use leasehold::telemetry::{Event, EventKind};
use leasehold::{Client, ClientBuilder};
use rustix::process::getpgrp;
use rustix::termios::{tcgetpgrp, tcgetwinsize};

use super::lock::Mode;
use crate::args::Job;
use crate::failure::describe;
use crate::locks::Kind;
use crate::output::info::summary;
use crate::output::term::{REFRESH_INTERVAL, in_background, report};
use crate::output::time::rounded;
use crate::thread::spawn;

/// Shorter waits are not reported.
const DISPLAY_DELAY: Duration = Duration::from_millis(300);
/// Avoids warning about a brief restart or failover.
pub(super) const WARNING_DELAY: Duration = Duration::from_secs(3);
/// Longer than the backoff between two attempts, so an older failure means that the outage ended.
const MAX_FAILURE_AGE: Duration = Duration::from_secs(3);

/// The terminal's status line, and the failures that it explains.
#[derive(Default)]
pub(super) struct Progress {
    /// The latest attempt to acquire that failed, and when. Inspecting the lock cannot reveal this,
    /// because a server in restart quarantine answers queries while it refuses locks.
    failure: Mutex<Option<(Instant, String)>>,
    /// Locked during terminal writes, which can block indefinitely after Ctrl-S.
    is_shown: Mutex<bool>,
    is_finished: AtomicBool,
}

impl Progress {
    /// Makes the client report its failed attempts. Without a terminal for the status line, it
    /// prints a single warning instead.
    pub(super) fn observe(self: Arc<Self>, builder: ClientBuilder) -> ClientBuilder {
        let is_terminal = stderr().is_terminal();
        let warning = Once::new();
        builder.observer(move |event: &Event| {
            let EventKind::AcquireRetrying { outage, error, .. } = event.kind() else {
                return;
            };
            let message = format!("{}; retrying", describe(error));
            if !is_terminal && *outage >= WARNING_DELAY {
                warning.call_once(|| report(&message));
            }
            if let Ok(mut latest) = self.failure.lock() {
                *latest = Some((Instant::now(), message));
            }
        })
    }

    /// Returns when and why the latest attempt failed, if attempts are still failing.
    fn outage(&self) -> Option<(Instant, String)> {
        let (time, message) = self.failure.lock().ok()?.clone()?;
        (time.elapsed() < MAX_FAILURE_AGE).then_some((time, message))
    }

    /// Shows the status line at a terminal, until [`finish`](Self::finish) is called.
    pub(super) fn show(self: Arc<Self>, client: &Client, job: &Job, mode: Mode) {
        if stderr().is_terminal() {
            let client = client.clone();
            let names: Vec<_> = mode.names(job).into_iter().map(str::to_owned).collect();
            let kind = mode.kind();
            // Progress reporting is best effort.
            let _ = spawn("progress", move || self.refresh(&client, kind, &names));
        }
    }

    /// Clears the status line.
    pub(super) fn finish(self: Arc<Self>) {
        self.is_finished.store(true, Ordering::SeqCst);
        in_background(move || {
            if self.is_shown.lock().is_ok_and(|is_shown| *is_shown) {
                let _ = write!(stderr(), "\r\x1b[K");
            }
        });
    }

    fn is_finished(&self) -> bool {
        self.is_finished.load(Ordering::SeqCst)
    }

    /// Refreshes the terminal's status line until the wait finishes.
    fn refresh(&self, client: &Client, kind: Kind, names: &[String]) {
        let start = Instant::now();
        let explanation = Once::new();
        let mut last_answer = None;
        thread::sleep(DISPLAY_DELAY);
        let name = names.join(",");
        while !self.is_finished() {
            let inspection = kind.inspect_blocker(client, &names[0]);
            let outage = self.outage();
            if let (Ok(_), Some((failed_at, message))) = (&inspection, &outage) {
                // An earlier failure may only say that the restarting server was down.
                if last_answer.is_some_and(|answer| answer < *failed_at) {
                    explanation.call_once(|| self.write_above(message));
                }
            }
            let holder = match &inspection {
                Ok(info) => describe_blocker(info, names.len(), outage.is_some()),
                Err(error) => describe(error),
            };
            last_answer = inspection.is_ok().then(Instant::now);
            let waited = rounded(Duration::from_secs(start.elapsed().as_secs()));
            self.write(&format!("waited {waited} for {name:?}, {holder}"));
            thread::sleep(REFRESH_INTERVAL);
        }
    }

    /// Locks the status line, unless nothing should be written.
    fn lock_line(&self) -> Option<MutexGuard<'_, bool>> {
        let is_shown = self.is_shown.lock().ok()?;
        // A background job would overwrite the shell prompt.
        if self.is_finished() || tcgetpgrp(stderr()) != Ok(getpgrp()) {
            return None;
        }
        Some(is_shown)
    }

    /// Prints a message that is too long for the status line, and that stays on the screen.
    fn write_above(&self, message: &str) {
        if let Some(_line) = self.lock_line() {
            let _ = write!(stderr(), "\r\x1b[K");
            report(message);
        }
    }

    fn write(&self, text: &str) {
        let Some(mut is_shown) = self.lock_line() else {
            return;
        };
        *is_shown = true;
        // Truncate, because a wrapped line cannot be overwritten. A width of 0 means unknown.
        let width = tcgetwinsize(stderr()).map_or(0, |size| usize::from(size.ws_col));
        let max_width = width.checked_sub(1).unwrap_or(usize::MAX);
        let text: String = text.chars().take(max_width).collect();
        let _ = write!(stderr(), "\r{text}\x1b[K");
    }
}

/// Says why the wait continues. `info` describes the first of the names.
fn describe_blocker(info: &LockInfo, name_count: usize, is_failing: bool) -> String {
    if name_count == 1 && info.is_locked() {
        summary(info)
    } else if is_failing && !info.is_locked() {
        "free, but the server cannot grant it yet".into()
    } else if name_count > 1 {
        "all held or awaited by others".into()
    } else {
        "free, but other waiters are queued".into()
    }
}
