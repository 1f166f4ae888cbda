//! Keeps the reaper informed of the lease and of signals, and waits for its outcome.

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use humantime::format_duration;
use leasehold::__private::{renewal_error, ttl};
use leasehold::Lease;
use leasehold::crossbeam_channel::{RecvTimeoutError, never, select};
use signal_hook::consts::{SIGKILL, SIGTERM};

use super::REAPER_NAME;
use super::command::UserCommand;
use super::descendants::{Descendants, KILL_TIMEOUT, notice};
use super::handle::ReaperHandle;
use super::protocol::{CHECK_INTERVAL, Event, Order, Policy, Request, boot_time};
use super::signals::{Received, Signals};
use crate::args::{OnLost, RunOptions};
use crate::failure::{Failure, LOST, Result, problem, problem_and_advice};
use crate::output::stderr::report;
use crate::output::time::rounded;

/// How long the other threads get to catch up before an expiring lease terminates the command.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(50);

pub(crate) enum Outcome {
    Exited(ExitStatus),
    /// The command was terminated because of `--max-hold`.
    TimedOut {
        reason: String,
        leftovers: Option<Leftovers>,
    },
    /// The command had exited, and this signal ended its background work.
    Interrupted {
        signal: i32,
        leftovers: Option<Leftovers>,
    },
    /// The lock was lost or about to expire while the command was running.
    LockLost,
    /// A process survived SIGKILL, so the lock must not be released.
    Unkillable,
}

/// The background processes that were stopped after their command had exited with 0.
pub(crate) struct Leftovers {
    /// Not every system can name them.
    pub(crate) names: Option<String>,
}

/// Runs `command` until it and its background work have exited, and its other descendants are gone
/// or may live on. It depends on one or two `leases`.
///
/// Fails if the command was not spawned. The exit code is [`LOST`] if the lease expired first.
pub(crate) fn supervise(
    reaper: ReaperHandle,
    command: UserCommand,
    leases: &[&Lease],
    options: &RunOptions,
    is_part_of_job: bool,
    signals: &Signals,
) -> Result<Outcome> {
    assert!(matches!(leases.len(), 1 | 2));
    let reaper = reaper.ensure_running()?;
    let ttl = shortest(leases, ttl);
    let policy = Policy {
        expiry: if options.on_lost == OnLost::Ignore {
            None
        } else {
            Some(expiry(leases))
        },
        margin: margin(options, ttl),
        timeout: options.max_hold,
        kill_after: options.kill_after,
        is_part_of_job,
    };
    let request = Request {
        command,
        group: reaper.group,
        has_pipe: !options.close,
        policy,
    };
    reaper.start(&request);
    let mut supervisor = Supervisor {
        reaper,
        leases,
        ttl,
        margin: policy.margin,
        options,
        signals,
        deadline: policy.expiry,
        is_lost: false,
        is_part_of_job,
        stage: Stage::Command,
    };
    let outcome = supervisor.run(&request.command);
    supervisor.reaper.detach();
    outcome
}

struct Supervisor<'a> {
    reaper: ReaperHandle,
    leases: &'a [&'a Lease],
    ttl: Duration,
    margin: Duration,
    options: &'a RunOptions,
    signals: &'a Signals,
    /// When the reaper's outcome is due, unless the command may outlive the lease. Until the lease
    /// is lost, this is the expiry that the reaper knows.
    deadline: Option<Duration>,
    /// Whether the lease has been lost or is about to expire.
    is_lost: bool,
    is_part_of_job: bool,
    stage: Stage,
}

/// What the lock is being held for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Command,
    /// The command has exited before any termination signal, and has left background work.
    Background,
    /// This signal is ending that work, so the command's status no longer describes the result.
    Interrupted(i32),
}

impl Supervisor<'_> {
    fn run(&mut self, command: &UserCommand) -> Result<Outcome> {
        let mut timed_out = None;
        let mut names = None;
        loop {
            let event = self.next_event();
            match event.unwrap_or_else(|error| self.take_over(error)) {
                Event::Spawned { pid, is_subreaper } => self.reaper.record_spawn(pid, is_subreaper),
                Event::Notice(notice) => report(&notice),
                Event::Terminated { processes } => {
                    report(&notice("SIGTERM", &processes));
                    names = Some(processes);
                }
                Event::TimedOut => {
                    let limit = format_duration(self.options.max_hold.unwrap_or_default());
                    let name = self.lease().name();
                    let reason = format!("timed out after {limit}");
                    let subject = match self.stage {
                        Stage::Command => "the command",
                        _ => "the background work",
                    };
                    report(&format!("{subject} for {name:?} {reason} (--max-hold)"));
                    timed_out = Some(reason);
                }
                // A command can handle Ctrl-C and exit before the reaper has learned of the signal.
                // Its status then stands, as it does if the order arrives first.
                Event::Background if self.signals.termination().is_some() => {}
                Event::Background => self.stage = Stage::Background,
                Event::LongBackground { processes } => {
                    self.report_background(processes.as_deref());
                    names = processes;
                }
                // This event can cross an order:
                //
                // 1. The command exits and leaves processes behind, which the reaper reports.
                // 2. Before it reads that report, this process gets a signal or loses the lock.
                //
                // Returning now would kill the reaper, and those processes would live on. Instead,
                // wait for the outcome that follows once the reaper has obeyed the order.
                Event::Detached { .. } if self.is_stopping() || self.interruption().is_some() => {}
                Event::Detached { .. } if self.signals.termination().is_some() => {}
                Event::Exited { .. } | Event::Expired if self.is_stopping() => {
                    return Ok(Outcome::LockLost);
                }
                Event::Exited { wait_status } | Event::Detached { wait_status } => {
                    let status = ExitStatus::from_raw(wait_status);
                    // A command that exits with 0 once it is told to stop has not succeeded. The
                    // reaper reports no background work for it, so the stage does not change.
                    let has_succeeded = status.success() && self.stage != Stage::Command;
                    let leftovers = has_succeeded.then_some(Leftovers { names });
                    return Ok(match (timed_out, self.interruption()) {
                        (Some(reason), _) => Outcome::TimedOut { reason, leftovers },
                        (None, Some(signal)) => Outcome::Interrupted { signal, leftovers },
                        (None, None) => Outcome::Exited(status),
                    });
                }
                Event::Expired if self.reaper.descendants.is_none() => {
                    let message = "the lease expired before the command could start";
                    return Err(Failure::new(LOST, message));
                }
                Event::Expired => {
                    self.report_expiry();
                    return Ok(Outcome::LockLost);
                }
                Event::Failed { errno } => {
                    return Err(command.explain(&io::Error::from_raw_os_error(errno)));
                }
                Event::Unkillable { survivors } => {
                    let name = self.lease().name();
                    report(&format!(
                        "failed to kill {survivors}, which may belong to another user or be stuck \
                         on a mount; lock {name:?} is left to expire"
                    ));
                    return Ok(Outcome::Unkillable);
                }
            }
        }
    }

    /// Sends orders until the reaper replies. Fails if it dies or misses the deadline.
    fn next_event(&mut self) -> std::result::Result<Event, RecvTimeoutError> {
        let events = self.reaper.events.clone();
        let nothing = never();
        // `select!` needs a fixed number of channels.
        let mut lost = [&nothing; 2];
        for (index, lease) in self.leases.iter().enumerate() {
            lost[index] = lease.ended();
        }
        loop {
            self.extend_deadline();
            if self.stage != Stage::Command {
                self.reaper.forget_command();
            }
            // A renewal sends no notification, and must reach the reaper well before the deadline.
            let mut timeout = CHECK_INTERVAL.min(self.ttl / 10);
            if let Some(deadline) = self.deadline {
                match deadline.checked_sub(boot_time()) {
                    Some(remaining) => timeout = timeout.min(remaining),
                    None if self.is_lost => return events.recv_timeout(Duration::ZERO),
                    // This process was suspended. The reaper may have been too, and needs time.
                    None => return events.recv_timeout(KILL_TIMEOUT),
                }
            }
            if !self.is_lost && self.reaper.descendants.is_some() {
                if self.is_expiring() {
                    // After a suspension, the outcome or a renewal may be about to arrive:
                    //
                    // 1. This process is stopped, and the command succeeds in the meantime.
                    // 2. It resumes shortly before the expiry, and this thread runs first.
                    //
                    // Without this wait, it would report a loss before the other threads could
                    // read the outcome or renew the lease.
                    match events.recv_timeout(CATCH_UP_TIMEOUT.min(self.lease().remaining() / 10)) {
                        Err(RecvTimeoutError::Timeout) if self.is_expiring() => self.handle_loss(),
                        Err(RecvTimeoutError::Timeout) => {}
                        event => return event,
                    }
                    continue;
                }
                timeout = timeout.min(self.lease().remaining().saturating_sub(self.margin));
            }
            select! {
                recv(events) -> event => return Ok(event?),
                // A disconnected channel is always ready, so stop selecting on it.
                recv(lost[0]) -> _ => lost[0] = &nothing,
                recv(lost[1]) -> _ => lost[1] = &nothing,
                recv(self.signals.received) -> signal => if let Ok(signal) = signal {
                    self.forward(signal);
                },
                default(timeout) => {}
            }
        }
    }

    /// Passes a signal on. Once the command has exited, nobody can handle it, so it ends the work.
    fn forward(&mut self, mut signal: Received) {
        if self.stage == Stage::Background {
            self.stage = Stage::Interrupted(signal.number);
            signal = Received {
                number: SIGTERM,
                is_from_keyboard: false,
            };
        }
        self.reaper.order(Order::Signal(signal));
    }

    /// Returns the signal that has cut the background work short, if any.
    fn interruption(&self) -> Option<i32> {
        match self.stage {
            Stage::Command => None,
            // Ctrl-C reaches the work directly, and can end it before this thread has forwarded it.
            Stage::Background => self.signals.termination(),
            Stage::Interrupted(signal) => Some(signal),
        }
    }

    fn report_background(&self, processes: Option<&str>) {
        let name = self.lease().name();
        let processes = processes.map_or(String::new(), |names| format!(": {names}"));
        let job = if self.is_part_of_job {
            "; the job is not complete until they exit"
        } else {
            ""
        };
        report(&format!(
            "the command for {name:?} has exited; waiting for its background processes\
             {processes}{job}; to leave a daemon running without the lock, pass --close"
        ));
    }

    /// Kills everything, and returns the outcome in place of the reaper.
    fn take_over(&mut self, error: RecvTimeoutError) -> Event {
        match self.reaper.kill_all() {
            Ok(Some(notice)) => report(&notice),
            Ok(None) => {}
            Err(survivors) => return Event::Unkillable { survivors },
        }
        if error.is_timeout() {
            return Event::Expired;
        }
        report(&format!("{REAPER_NAME} died, so the command was killed"));
        Event::Exited {
            wait_status: SIGKILL,
        }
    }

    /// Tells the reaper about any renewal.
    fn extend_deadline(&mut self) {
        let expiry = expiry(self.leases);
        if !self.is_lost
            && self.deadline.is_some_and(|deadline| deadline < expiry)
            && self.lease().is_held()
            && self.reaper.order(Order::Extend { expiry })
        {
            self.deadline = Some(expiry);
        }
    }

    fn is_expiring(&self) -> bool {
        self.lease().check_for(self.margin).is_err()
    }

    /// Returns whether the reaper was ordered to stop the command.
    fn is_stopping(&self) -> bool {
        self.is_lost && self.options.on_lost != OnLost::Ignore
    }

    /// Returns the lease that is lost, or else the one that expires first.
    fn lease(&self) -> &Lease {
        self.leases
            .iter()
            .min_by_key(|lease| (lease.is_held(), lease.remaining()))
            .expect("there is at least one lease")
    }

    fn handle_loss(&mut self) {
        self.is_lost = true;
        // As in `expiry`, reading the clock first keeps a stall from postponing the kill.
        let now = boot_time();
        let remaining = self.lease().remaining();
        let (mut grace, action) = match self.options.on_lost {
            OnLost::Term => (self.options.kill_after, "sending SIGTERM to the command"),
            OnLost::Kill => (Duration::ZERO, "sending SIGKILL to the command"),
            OnLost::Ignore => (Duration::ZERO, "the command continues without the lock"),
        };
        let (message, timeout) = match self.lease().check() {
            Err(loss) => (
                problem_and_advice(&loss),
                grace.saturating_add(KILL_TIMEOUT + CHECK_INTERVAL),
            ),
            // The command must be gone before another client can acquire the lock, even if the
            // reaper fails.
            Ok(()) => {
                grace = grace.min(remaining * 3 / 4);
                (self.expiry_message(), remaining * 7 / 8)
            }
        };
        if self.is_stopping() {
            let kill_at = now.saturating_add(grace);
            self.reaper.order(Order::Stop { kill_at });
            self.deadline = Some(now.saturating_add(timeout));
        }
        let others = self.warning_about_children();
        report(&format!("{message}; {action}{others}"));
    }

    fn warning_about_children(&self) -> &'static str {
        let is_command_only = self
            .reaper
            .descendants
            .is_some_and(Descendants::is_command_only);
        if is_command_only && self.options.on_lost != OnLost::Ignore {
            ", but its child processes may keep running"
        } else {
            ""
        }
    }

    /// Reports a lease that expired before this process could react.
    fn report_expiry(&self) {
        let reason = match self.options.lease {
            Some(_) => "--lease ran out",
            None => "it was not renewed",
        };
        let name = self.lease().name();
        let others = self.warning_about_children();
        report(&format!(
            "lock {name:?} expired because {reason} while leasehold was suspended or stalled; \
             sent SIGKILL to the command{others}"
        ));
    }

    fn expiry_message(&self) -> String {
        let reason = match self.options.lease {
            Some(_) => "--lease is running out",
            None => "it could not be renewed",
        };
        let name = self.lease().name();
        let remaining = rounded(self.lease().remaining());
        let message = format!("lock {name:?} expires in {remaining} because {reason}");
        match renewal_error(self.lease()) {
            Some(error) => format!("{message}; last renewal error: {}", problem(&error)),
            None => message,
        }
    }
}

/// Returns the earliest expiry, as a reading of the boot clock.
fn expiry(leases: &[&Lease]) -> Duration {
    // Read the clock first, so that a stall makes the result early rather than late.
    boot_time() + shortest(leases, Lease::remaining)
}

fn shortest(leases: &[&Lease], duration: fn(&Lease) -> Duration) -> Duration {
    leases
        .iter()
        .copied()
        .map(duration)
        .min()
        .unwrap_or_default()
}

/// Returns how long before the lease expires to start terminating the command.
///
/// This is `--kill-after`, clamped between a tenth of the lease (at most 3 s) and a third of it. A
/// healthy lease has two thirds remaining, so it never triggers termination.
fn margin(options: &RunOptions, lease: Duration) -> Duration {
    if options.on_lost == OnLost::Ignore {
        return Duration::ZERO;
    }
    let min = (lease / 10).min(Duration::from_secs(3));
    options.kill_after.clamp(min, lease / 3)
}
