//! Releases the lock after the command.

use std::time::{Duration, Instant};
use std::{process, thread};

use leasehold::crossbeam_channel::{RecvTimeoutError, bounded, select};
use leasehold::{Client, ErrorKind};

use super::lock::Guard;
use crate::args::{Job, OnLost};
use crate::failure::{LOST, describe};
use crate::output::duration::rounded;
use crate::output::term::report;
use crate::supervision::signals::Signals;

/// How long to wait for a release that is being retried in the background.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
/// Avoids warning about a completion that is delayed by a brief restart.
const WARNING_DELAY: Duration = Duration::from_secs(3);
pub(super) const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for slow Redlock nodes once a quorum has released the lock.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(200);
const SIGNAL_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Releases a lock under which no command ran. This starts no cooldown and preserves the record of
/// a crashed predecessor.
pub(super) fn rollback(guard: Guard, client: &Client) {
    client.flush(match guard.rollback() {
        Ok(()) => STRAGGLER_TIMEOUT,
        Err(_) => ROLLBACK_TIMEOUT,
    });
}

/// Releases the lock after the command has exited with `code`, and returns the CLI's exit code.
pub(super) fn release(guard: Guard, client: &Client, job: &Job, signals: &Signals, code: u8) -> u8 {
    let (start, remaining) = (Instant::now(), guard.lease().remaining());
    let is_completion = code == 0 && matches!(guard, Guard::Job(_));
    let result = if is_completion {
        complete(guard, &job.name, signals)
    } else {
        guard.finish(code)
    };
    let Err(error) = result else {
        client.flush(STRAGGLER_TIMEOUT);
        return code;
    };
    if error.is_lost() || error.kind() == ErrorKind::Indeterminate {
        if job.on_lost == OnLost::Ignore {
            return code;
        }
        let message = describe(&error);
        report(&format!("{message}; the command exited with {code}"));
        return LOST;
    }
    if is_completion {
        report(&format!("{error}; {}", unconfirmed(&job.name)));
        return code;
    }
    // Background retries stop when this process exits, so wait for them.
    let timeout = remaining.min(RELEASE_TIMEOUT);
    report(&format!("{error}; retrying for up to {}", rounded(timeout)));
    while !client.flush(SIGNAL_POLL_INTERVAL)
        && start.elapsed() < timeout
        && signals.received.is_empty()
    {}
    let name = &job.name;
    if !client.flush(Duration::ZERO) {
        let remaining = rounded(remaining.saturating_sub(start.elapsed()));
        report(&format!(
            "lock {name:?} was not released; it expires in {remaining}"
        ));
    }
    code
}

/// Completes a job. During an outage the library blocks for up to one TTL, so another thread
/// explains the delay and lets a signal end it.
fn complete(guard: Guard, name: &str, signals: &Signals) -> leasehold::Result<()> {
    let (in_progress, finished) = bounded::<()>(0);
    let watch = || {
        if finished.recv_timeout(WARNING_DELAY) != Err(RecvTimeoutError::Timeout) {
            return;
        }
        report(&format!(
            "the completion of {name:?} is not confirmed yet; retrying"
        ));
        select! {
            recv(finished) -> _ => {}
            recv(signals.received) -> _ => {
                report(&unconfirmed(name));
                process::exit(0);
            }
        }
    };
    thread::scope(|scope| {
        // The completion does not depend on this thread.
        let _ = thread::Builder::new().spawn_scoped(scope, watch);
        let result = guard.finish(0);
        drop(in_progress);
        result
    })
}

fn unconfirmed(name: &str) -> String {
    format!("failed to confirm the completion of {name:?}; another host may run it again")
}
