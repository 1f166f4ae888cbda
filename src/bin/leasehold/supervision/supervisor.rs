//! Supervises the running command and terminates it before its lease expires.

use std::process::ExitStatus;
use std::time::{Duration, Instant};

use leasehold::Lease;
use leasehold::crossbeam_channel::{never, select};
use rustix::process::Signal;

use super::backstop::{Backstop, CHECK_INTERVAL, Spare};
use super::descendants::{Descendants, Group, KILL_INTERVAL, KILL_TIMEOUT};
use super::process::Process;
use super::signals::{Origin, Received, Signals};
use crate::args::{Job, OnLost};
use crate::failure::describe;
use crate::locks::Kind;
use crate::output::duration::rounded;
use crate::output::term::{report, report_in_background};

const DEFAULT_TTL: Duration = Duration::from_secs(30);
/// How long the other threads get to catch up before an expiring lease terminates the command.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(50);

pub(crate) enum Outcome {
    Exited(ExitStatus),
    /// A job exited with 0 after this termination signal, so its work may be unfinished.
    Interrupted(i32),
    /// The lock was lost or about to expire while the command was running.
    LockLost,
    /// A process survived SIGKILL, so the lock must not be released.
    Unkillable,
}

pub(crate) struct Supervisor<'a> {
    process: Process,
    leases: [&'a Lease; 2],
    job: &'a Job,
    kind: Kind,
    /// How long before the lease expires to start terminating the command.
    margin: Duration,
    /// Whether the lease has been lost or is about to expire.
    is_lost: bool,
    state: State,
}

/// Progress in terminating the command.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Running,
    /// A termination signal was forwarded to the command.
    Terminating,
    /// The descendants were asked to terminate, and SIGKILL is scheduled.
    KillAt(Instant),
    /// SIGKILL is repeated until all descendants are gone, or until this deadline.
    KillingUntil(Instant),
}

impl Supervisor<'_> {
    pub(crate) fn new<'a>(
        process: Process,
        leases: [&'a Lease; 2],
        job: &'a Job,
        kind: Kind,
    ) -> Supervisor<'a> {
        Supervisor {
            process,
            leases,
            job,
            kind,
            margin: margin(job),
            is_lost: false,
            state: State::Running,
        }
    }

    /// Blocks until the command has exited and its descendants are gone, unless they may live on.
    pub(crate) fn run(mut self, signals: &Signals) -> Outcome {
        let outcome = self.supervise(signals);
        self.process.detach();
        outcome
    }

    fn supervise(&mut self, signals: &Signals) -> Outcome {
        let nothing = never();
        let mut lost = self.leases.map(Lease::ended);
        loop {
            if self.process.has_expired && !self.is_lost {
                self.is_lost = true;
                self.handle_expiry();
            }
            if let Some(status) = self.process.status {
                let termination = signals.termination.get().copied();
                let is_spared = termination.is_none() && self.spare().applies_to(status);
                if is_spared || !self.process.has_survivors() {
                    return self.outcome(status, termination);
                }
                self.terminate_survivors();
            }
            if !self.is_lost && self.is_expiring() {
                // After a suspension, the command's exit or a renewal may be about to arrive.
                let timeout = CATCH_UP_TIMEOUT.min(self.lease().remaining() / 10);
                if self.process.catch_up(timeout) || !self.is_expiring() {
                    continue;
                }
                self.is_lost = true;
                self.handle_loss();
            }
            self.extend_backstop();
            let now = Instant::now();
            if matches!(self.state, State::KillAt(at) if at <= now) {
                self.state = State::KillingUntil(now + KILL_TIMEOUT);
            }
            if let State::KillingUntil(deadline) = self.state {
                if deadline <= now {
                    self.report_survivors();
                    return Outcome::Unkillable;
                }
                self.process.descendants.signal_all(Signal::KILL);
            }
            let (events, timeout) = (self.process.events(), self.next_timeout());
            select! {
                recv(events) -> event => self.process.update(event.ok()),
                // A disconnected channel is always ready, so stop selecting on it.
                recv(lost[0]) -> _ => lost[0] = &nothing,
                recv(lost[1]) -> _ => lost[1] = &nothing,
                recv(signals.received) -> signal => if let Ok(signal) = signal {
                    self.forward(signal);
                },
                default(timeout) => {}
            }
        }
    }

    fn is_expiring(&self) -> bool {
        self.lease().check_for(self.margin).is_err()
    }

    fn spare(&self) -> Spare {
        if self.state == State::Running {
            Spare::for_kind(self.kind)
        } else {
            Spare::Never
        }
    }

    /// Tells the reaper about any renewal, and about a termination that has started.
    fn extend_backstop(&mut self) {
        let backstop = Backstop::at_expiry(self.leases, self.job, self.spare());
        self.process.extend_backstop(backstop);
    }

    fn outcome(&self, status: ExitStatus, termination: Option<i32>) -> Outcome {
        if self.is_lost && self.job.on_lost != OnLost::Ignore {
            return Outcome::LockLost;
        }
        match termination {
            Some(signal) if self.kind == Kind::Job && status.success() => {
                Outcome::Interrupted(signal)
            }
            _ => Outcome::Exited(status),
        }
    }

    /// Sends SIGTERM to the processes that outlive the command, unless they were already signaled.
    fn terminate_survivors(&mut self) {
        match self.state {
            State::Running => self.terminate(Descendants::signal_all, Signal::TERM),
            State::Terminating => self.terminate(Descendants::signal_others, Signal::TERM),
            State::KillAt(_) | State::KillingUntil(_) => {}
        }
        self.kill_within(self.job.kill_after);
    }

    /// Sends a termination signal, followed by SIGCONT so that a stopped process handles it.
    fn terminate(&self, send: fn(&Descendants, Signal), signal: Signal) {
        send(&self.process.descendants, signal);
        send(&self.process.descendants, Signal::CONT);
    }

    fn report_survivors(&self) {
        let (name, survivors) = (self.lease().name(), self.process.descendants.describe());
        report(&format!(
            "failed to kill {survivors}, which may belong to another user; \
             lock {name:?} is left to expire"
        ));
    }

    /// Returns the lease that is lost, or else the one that expires first.
    fn lease(&self) -> &Lease {
        let [first, second] = self.leases;
        std::cmp::min_by_key(first, second, |lease| (lease.is_held(), lease.remaining()))
    }

    /// Returns the time until the next deadline.
    fn next_timeout(&self) -> Duration {
        // There is no notification when a process group becomes empty.
        if self.process.status.is_some() {
            return KILL_INTERVAL;
        }
        let lease = if self.is_lost {
            CHECK_INTERVAL
        } else {
            // A renewal sends no notification, and must reach the reaper well before the deadline.
            let poll_interval = lease_duration(self.job) / 10;
            let until_margin = self.lease().remaining().saturating_sub(self.margin);
            until_margin.min(poll_interval)
        };
        let kill = match self.state {
            State::KillAt(at) => at.saturating_duration_since(Instant::now()),
            State::KillingUntil(_) => KILL_INTERVAL,
            State::Running | State::Terminating => CHECK_INTERVAL,
        };
        lease.min(kill).min(CHECK_INTERVAL)
    }

    /// Schedules SIGKILL after `grace`, unless it is already due sooner.
    fn kill_within(&mut self, grace: Duration) {
        let at = Instant::now() + grace;
        self.state = match self.state {
            State::Running | State::Terminating => State::KillAt(at),
            State::KillAt(earlier) => State::KillAt(earlier.min(at)),
            killing @ State::KillingUntil(_) => killing,
        };
    }

    fn forward(&mut self, signal: Received) {
        if signal.is_termination() && self.state == State::Running {
            self.state = State::Terminating;
            self.extend_backstop();
        }
        // The terminal has already delivered this signal to the command.
        if signal.origin == Origin::Keyboard && self.process.group() == Group::Inherited {
            return;
        }
        if let Some(number) = Signal::from_named_raw(signal.number) {
            if signal.is_termination() {
                self.terminate(Descendants::signal_command, number);
            } else {
                self.process.descendants.signal_command(number);
            }
        }
    }

    fn handle_loss(&mut self) {
        let loss = self.lease().check().err();
        let grace = match loss {
            Some(_) => self.job.kill_after,
            // The command must exit before another client can acquire the lock.
            None => (self.lease().remaining() * 3 / 4).min(self.job.kill_after),
        };
        self.process.replace_backstop(Backstop::after(grace));
        let action = match self.job.on_lost {
            OnLost::Term => {
                self.terminate(Descendants::signal_all, Signal::TERM);
                self.kill_within(grace);
                "sending SIGTERM to the command"
            }
            OnLost::Kill => {
                self.process.descendants.signal_all(Signal::KILL);
                self.kill_within(Duration::ZERO);
                "sending SIGKILL to the command"
            }
            OnLost::Ignore => "the command continues without the lock",
        };
        let others = self.warning_about_children();
        let message = match loss {
            Some(loss) => describe(&loss),
            None => self.expiry_message(),
        };
        report_in_background(format!("{message}; {action}{others}"));
    }

    fn warning_about_children(&self) -> &'static str {
        let descendants = &self.process.descendants;
        let is_command_only = descendants.root.is_none() && descendants.group.is_none();
        if is_command_only && self.state != State::Running {
            ", but its child processes may keep running"
        } else {
            ""
        }
    }

    /// Handles a lease that expired before this process could react.
    fn handle_expiry(&mut self) {
        self.process.descendants.signal_all(Signal::KILL);
        self.kill_within(Duration::ZERO);
        let reason = match (self.job.lease, self.job.max_hold) {
            (Some(_), _) => "--lease ran out",
            (_, Some(_)) => "--max-hold ran out or it was not renewed",
            (None, None) => "it was not renewed",
        };
        let (name, others) = (self.lease().name(), self.warning_about_children());
        // Blocking is safe, because SIGKILL has been sent.
        report(&format!(
            "lock {name:?} expired because {reason} while leasehold was suspended or stalled; \
             sent SIGKILL to the command{others}"
        ));
    }

    fn expiry_message(&self) -> String {
        let reason = match (self.job.lease, self.job.max_hold) {
            (Some(_), _) => "--lease is running out",
            (_, Some(_)) => "--max-hold is running out or it could not be renewed",
            (None, None) => "it could not be renewed",
        };
        let (name, remaining) = (self.lease().name(), rounded(self.lease().remaining()));
        let message = format!("lock {name:?} expires in {remaining} because {reason}");
        let error = self.lease().check_for(self.margin).err();
        match error.as_ref().and_then(std::error::Error::source) {
            Some(cause) => format!("{message}; last renewal error: {cause}"),
            None => message,
        }
    }
}

/// Clamps `--kill-after` between a tenth of the lease (at most 3 s) and a third of it. A healthy
/// lease has two thirds remaining, so it never triggers termination.
fn margin(job: &Job) -> Duration {
    if job.on_lost == OnLost::Ignore {
        return Duration::ZERO;
    }
    let lease = lease_duration(job);
    let min = (lease / 10).min(Duration::from_secs(3));
    job.kill_after.clamp(min, lease / 3)
}

fn lease_duration(job: &Job) -> Duration {
    let ttl = job.ttl.unwrap_or(DEFAULT_TTL);
    let renewed = job.max_hold.map_or(ttl, |max| max.min(ttl));
    job.lease.unwrap_or(renewed)
}
