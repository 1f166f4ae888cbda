//! The state machine that decides when to signal and kill the command and its descendants.
//!
//! It performs no I/O: orders, the time and the state of the processes go in, and the reaper's next
//! [`Action`] comes out.

use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use signal_hook::consts::{SIGKILL, SIGTERM};

use super::descendants::{KILL_INTERVAL, Target};
use super::protocol::{CHECK_INTERVAL, Event, Order, Policy};
use super::signals::Received;

/// How long the survivors of a failed job may take to exit by themselves. One of them may be a
/// logger that has yet to write the error message.
const DRAIN_TIME: Duration = Duration::from_secs(1);
/// How long background work may keep the lock in silence. It may be a forgotten daemon.
const NOTICE_DELAY: Duration = Duration::from_secs(2);

/// The state of the command and its descendants.
#[derive(Clone, Copy)]
pub(super) struct Processes {
    /// Set once the command has exited.
    pub(super) status: Option<ExitStatus>,
    /// Whether all that can be signaled have exited.
    pub(super) are_gone: bool,
    /// Whether any still has the command's pipe. Outside Linux, that one may be out of reach.
    pub(super) have_pipe: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Pass a signal on to the command.
    Forward(Received),
    /// Send SIGTERM.
    Terminate(Target),
    /// Report the timeout, and send SIGTERM.
    TimeOut(Target),
    Report(Event),
    /// Report which processes keep the lock.
    NameBackground,
    /// Sleep until an order arrives, a child exits or the pipe closes, but no longer than this.
    Wait(Duration),
    /// Kill all remaining processes, report this outcome, and exit.
    Finish(Event),
}

pub(super) struct Lifecycle {
    policy: Policy,
    timeout_at: Option<Duration>,
    phase: Phase,
}

/// How far the command is from being killed. The table shows the next phase after each event, and a
/// dash means that the variant stays the same.
///
/// | Phase | Termination signal | Exit with survivors | Timeout | Stop order |
/// |---|---|---|---|---|
/// | `Running` | `Signaled` | `Background`, `Detached`, `TerminateAt` or `KillAt` | `KillAt` | `KillAt` |
/// | `Background` | `Signaled` | - | `KillAt` | `KillAt` |
/// | `Detached` | `Signaled` | - | - | `KillAt` |
/// | `TerminateAt` | `Signaled` | - | `KillAt` | `KillAt` |
/// | `Signaled` | - | `KillAt` | `KillAt` | `KillAt` |
/// | `KillAt` | - | - | - | The earlier `KillAt` |
///
/// `Background` also becomes `Detached` when the pipe closes, and `TerminateAt` becomes `KillAt`
/// when its time arrives.
///
/// The lifecycle finishes when all processes are gone, when the time in `KillAt` arrives, or when
/// the lease expires. The expiry does not apply in `Detached`, or after a stop order.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Running,
    /// The command has exited, and has left processes behind that have its pipe. They are named at
    /// `notice_at`, unless they have been already.
    Background {
        notice_at: Option<Duration>,
    },
    /// The command has exited, and has left processes behind that need no lock.
    Detached,
    /// A job has failed, and has left processes behind that have until this time to exit.
    TerminateAt(Duration),
    /// The command has received a termination signal. Only the timeout and the lease limit it.
    /// The target is the processes that have yet to receive SIGTERM.
    Signaled(Target),
    /// All processes were asked to terminate.
    KillAt(Duration),
}

impl Phase {
    /// Returns the processes that have not had a SIGTERM.
    ///
    /// Many programs abort on a second one, and one event can cause two: in an outage, a nested
    /// `leasehold` loses its own lock, and is also told to stop by the enclosing one.
    fn awaiting_sigterm(self) -> Option<Target> {
        match self {
            Self::Running | Self::Background { .. } | Self::Detached | Self::TerminateAt(_) => {
                Some(Target::All)
            }
            Self::Signaled(target) => Some(target),
            Self::KillAt(_) => None,
        }
    }
}

impl Lifecycle {
    pub(super) fn new(policy: Policy, started_at: Duration) -> Self {
        Self {
            policy,
            timeout_at: policy.timeout.map(|timeout| started_at + timeout),
            phase: Phase::Running,
        }
    }

    pub(super) fn obey(&mut self, order: Order, now: Duration) -> Option<Action> {
        match order {
            Order::Extend { expiry } => {
                self.policy.expiry = Some(expiry);
                None
            }
            Order::Signal(signal) => {
                match self.phase.awaiting_sigterm() {
                    None if signal.number == SIGTERM => return None,
                    Some(_) if signal.number == SIGTERM => {
                        self.phase = Phase::Signaled(Target::Others);
                    }
                    Some(target) if signal.is_termination() => self.phase = Phase::Signaled(target),
                    _ => {}
                }
                Some(Action::Forward(signal))
            }
            Order::Stop { kill_at } => {
                let target = self.phase.awaiting_sigterm();
                self.policy.expiry = None;
                self.phase = match self.phase {
                    Phase::KillAt(earlier) => Phase::KillAt(earlier.min(kill_at)),
                    _ => Phase::KillAt(kill_at),
                };
                if now < kill_at {
                    target.map(Action::Terminate)
                } else {
                    // SIGKILL is already due, and the next poll sends it.
                    None
                }
            }
        }
    }

    /// Handles an enclosing reaper's request to terminate, and returns who still needs a SIGTERM.
    /// That reaper sends SIGKILL after its own grace period, so this sets no deadline.
    pub(super) fn terminate_tree(&mut self) -> Option<Target> {
        let target = self.phase.awaiting_sigterm()?;
        self.phase = Phase::KillAt(Duration::MAX);
        Some(target)
    }

    /// Returns whether all processes have been asked to terminate.
    pub(super) fn is_terminating(&self) -> bool {
        matches!(self.phase, Phase::KillAt(_))
    }

    /// Returns the next action. All orders that were sent before `now` must have been obeyed, so
    /// that a reaper that was stalled does not overlook a renewal.
    pub(super) fn poll(&mut self, now: Duration, processes: Processes) -> Action {
        let Processes {
            status,
            are_gone,
            have_pipe,
        } = processes;
        // A command that is still running when the lifecycle finishes is about to be killed.
        let wait_status = status.map_or(SIGKILL, ExitStatus::into_raw);
        let mut timeout = CHECK_INTERVAL;
        if let Some(status) = status {
            match self.phase {
                Phase::Running if have_pipe && self.may_leave_processes(status) => {
                    let notice_at = Some(now + NOTICE_DELAY);
                    self.phase = Phase::Background { notice_at };
                    return Action::Report(Event::Background);
                }
                // The lease and the timeout apply below, as they do to a running command.
                Phase::Background { notice_at } if have_pipe => match notice_at {
                    Some(at) if at <= now => {
                        self.phase = Phase::Background { notice_at: None };
                        return Action::NameBackground;
                    }
                    Some(at) => timeout = timeout.min(at - now),
                    None => {}
                },
                _ if are_gone => return Action::Finish(Event::Exited { wait_status }),
                Phase::Running | Phase::Background { .. } if self.may_leave_processes(status) => {
                    self.phase = Phase::Detached;
                    return Action::Report(Event::Detached { wait_status });
                }
                Phase::Running if status.signal().is_none() => {
                    self.phase = Phase::TerminateAt(self.end_of_drain(now));
                    return self.poll(now, processes);
                }
                Phase::TerminateAt(at) if now < at => timeout = KILL_INTERVAL.min(at - now),
                Phase::Running
                | Phase::Background { .. }
                | Phase::TerminateAt(_)
                | Phase::Signaled(_) => {
                    self.start_grace_period(now);
                    return Action::Terminate(Target::All);
                }
                Phase::Detached => return Action::Wait(timeout),
                // There is no notification when a process group becomes empty.
                Phase::KillAt(_) => timeout = KILL_INTERVAL,
            }
        }
        if let Some(expiry) = self.policy.expiry {
            if expiry <= now {
                return Action::Finish(Event::Expired);
            }
            timeout = timeout.min(expiry - now);
        }
        if let Phase::KillAt(kill_at) = self.phase {
            if kill_at <= now {
                return Action::Finish(Event::Exited { wait_status });
            }
            timeout = timeout.min(kill_at - now);
        } else if let Some(timeout_at) = self.timeout_at
            && let Some(target) = self.phase.awaiting_sigterm()
        {
            if timeout_at <= now {
                self.start_grace_period(now);
                return Action::TimeOut(target);
            }
            timeout = timeout.min(timeout_at - now);
        }
        Action::Wait(timeout)
    }

    fn may_leave_processes(&self, status: ExitStatus) -> bool {
        status.success() || (status.signal().is_none() && !self.policy.is_part_of_job)
    }

    /// Draining takes at most half of the time until a stop order is due. That order would make the
    /// job's failure look like a lost lock.
    fn end_of_drain(&self, now: Duration) -> Duration {
        let expiry = self.policy.expiry.unwrap_or(Duration::MAX);
        let until_stop = expiry.saturating_sub(now + self.policy.margin);
        let end = now + DRAIN_TIME.min(until_stop / 2);
        end.min(self.timeout_at.unwrap_or(Duration::MAX))
    }

    fn start_grace_period(&mut self, now: Duration) {
        self.phase = Phase::KillAt(now.saturating_add(self.policy.kill_after));
    }
}

#[cfg(test)]
mod tests {
    use signal_hook::consts::{SIGINT, SIGUSR1};

    use super::Action::{Finish, Forward, Report, Terminate, TimeOut, Wait};
    use super::*;

    const SUCCESS: i32 = 0;
    const FAILURE: i32 = 3 << 8;

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// The lease expires at 30 s, and the grace period is 5 s.
    fn lifecycle(is_part_of_job: bool) -> Lifecycle {
        Lifecycle::new(policy(is_part_of_job), ms(0))
    }

    fn policy(is_part_of_job: bool) -> Policy {
        Policy {
            expiry: Some(ms(30_000)),
            margin: ms(5000),
            timeout: None,
            kill_after: ms(5000),
            is_part_of_job,
        }
    }

    /// The command starts at 1 s, and times out at 11 s.
    fn with_timeout() -> Lifecycle {
        let mut policy = policy(false);
        policy.timeout = Some(ms(10_000));
        Lifecycle::new(policy, ms(1000))
    }

    fn exited(wait_status: i32) -> Action {
        Finish(Event::Exited { wait_status })
    }

    fn background(wait_status: i32) -> Processes {
        Processes {
            status: Some(ExitStatus::from_raw(wait_status)),
            are_gone: false,
            have_pipe: true,
        }
    }

    impl Lifecycle {
        fn running_at(&mut self, millis: u64) -> Action {
            let processes = Processes {
                status: None,
                ..background(SUCCESS)
            };
            self.poll(ms(millis), processes)
        }

        fn outlived_at(&mut self, millis: u64, wait_status: i32) -> Action {
            let processes = Processes {
                have_pipe: false,
                ..background(wait_status)
            };
            self.poll(ms(millis), processes)
        }

        fn background_at(&mut self, millis: u64, wait_status: i32) -> Action {
            self.poll(ms(millis), background(wait_status))
        }

        fn stop(&mut self, now: u64, kill_at: u64) -> Option<Action> {
            let kill_at = ms(kill_at);
            self.obey(Order::Stop { kill_at }, ms(now))
        }

        fn signal(&mut self, number: i32) {
            let signal = Received {
                number,
                is_from_keyboard: false,
            };
            let action = self.obey(Order::Signal(signal), ms(0));
            assert_eq!(action, Some(Forward(signal)));
        }
    }

    #[test]
    fn command_is_killed_at_the_latest_expiry() {
        let mut run = lifecycle(false);
        assert_eq!(run.running_at(0), Wait(CHECK_INTERVAL));
        assert_eq!(run.running_at(29_999), Wait(ms(1)));
        let expiry = ms(40_000);
        assert_eq!(run.obey(Order::Extend { expiry }, ms(35_000)), None);
        assert_eq!(run.running_at(39_999), Wait(ms(1)));
        assert_eq!(run.running_at(40_000), Finish(Event::Expired));
    }

    #[test]
    fn exit_without_survivors_is_reported_even_after_the_expiry() {
        for (is_part_of_job, wait_status) in [(true, FAILURE), (false, SUCCESS)] {
            let processes = Processes {
                are_gone: true,
                have_pipe: false,
                ..background(wait_status)
            };
            let action = lifecycle(is_part_of_job).poll(ms(31_000), processes);
            assert_eq!(action, exited(wait_status));
        }
    }

    #[test]
    fn background_work_is_named_once_and_awaited_until_the_pipe_closes() {
        for (is_part_of_job, wait_status) in [(false, SUCCESS), (false, FAILURE), (true, SUCCESS)] {
            let mut run = lifecycle(is_part_of_job);
            assert_eq!(
                run.background_at(1000, wait_status),
                Report(Event::Background)
            );
            assert_eq!(run.background_at(2999, wait_status), Wait(ms(1)));
            assert_eq!(run.background_at(3000, wait_status), Action::NameBackground);
            assert_eq!(run.background_at(9000, wait_status), Wait(CHECK_INTERVAL));
            let detached = Report(Event::Detached { wait_status });
            assert_eq!(run.outlived_at(9000, wait_status), detached);
        }
    }

    #[test]
    fn background_work_that_is_out_of_reach_is_awaited_too() {
        let mut run = lifecycle(false);
        let mut processes = Processes {
            are_gone: true,
            ..background(SUCCESS)
        };
        assert_eq!(run.poll(ms(0), processes), Report(Event::Background));
        assert_eq!(run.poll(ms(0), processes), Wait(CHECK_INTERVAL));
        processes.have_pipe = false;
        assert_eq!(run.poll(ms(0), processes), exited(SUCCESS));
    }

    #[test]
    fn background_work_ends_as_a_command_does() {
        let waiting = |mut run: Lifecycle| {
            run.background_at(1000, SUCCESS);
            assert_eq!(run.background_at(3000, SUCCESS), Action::NameBackground);
            run
        };
        let mut run = waiting(lifecycle(false));
        assert_eq!(run.background_at(30_000, SUCCESS), Finish(Event::Expired));

        let mut run = waiting(with_timeout());
        assert_eq!(run.background_at(11_000, SUCCESS), TimeOut(Target::All));
        assert_eq!(run.background_at(16_000, SUCCESS), exited(SUCCESS));

        let mut run = waiting(lifecycle(false));
        assert_eq!(run.stop(4000, 5000), Some(Terminate(Target::All)));
        assert_eq!(run.background_at(5000, SUCCESS), exited(SUCCESS));

        let mut run = waiting(lifecycle(false));
        run.signal(SIGTERM);
        assert_eq!(run.background_at(4000, SUCCESS), Terminate(Target::All));
        assert_eq!(run.background_at(9000, SUCCESS), exited(SUCCESS));
    }

    #[test]
    fn pipe_does_not_spare_the_survivors_of_a_failed_job_or_a_killed_command() {
        let mut job = lifecycle(true);
        assert_eq!(job.background_at(0, FAILURE), Wait(KILL_INTERVAL));
        assert_eq!(job.background_at(1000, FAILURE), Terminate(Target::All));
        assert_eq!(
            lifecycle(false).background_at(0, SIGKILL),
            Terminate(Target::All)
        );
    }

    #[test]
    fn daemons_outlive_the_lease() {
        for (is_part_of_job, wait_status) in [(false, SUCCESS), (false, FAILURE), (true, SUCCESS)] {
            let mut run = lifecycle(is_part_of_job);
            run.signal(SIGUSR1);
            let detached = Report(Event::Detached { wait_status });
            assert_eq!(run.outlived_at(0, wait_status), detached);
            assert_eq!(run.outlived_at(31_000, wait_status), Wait(CHECK_INTERVAL));
        }
    }

    #[test]
    fn survivors_of_a_failed_job_or_a_killed_command_get_a_grace_period() {
        for (is_part_of_job, status) in [(true, FAILURE), (true, SIGKILL), (false, SIGKILL)] {
            let mut run = lifecycle(is_part_of_job);
            if status == FAILURE {
                assert_eq!(run.outlived_at(0, status), Wait(KILL_INTERVAL));
                assert_eq!(run.outlived_at(999, status), Wait(ms(1)));
            }
            assert_eq!(run.outlived_at(1000, status), Terminate(Target::All));
            assert_eq!(run.outlived_at(2000, status), Wait(KILL_INTERVAL));
            assert_eq!(run.outlived_at(5999, status), Wait(ms(1)));
            assert_eq!(run.outlived_at(6000, status), exited(status));
        }
    }

    #[test]
    fn grace_period_ends_at_the_expiry() {
        let mut run = lifecycle(true);
        assert_eq!(run.outlived_at(29_000, SIGKILL), Terminate(Target::All));
        assert_eq!(run.outlived_at(30_000, SIGKILL), Finish(Event::Expired));
    }

    #[test]
    fn draining_ends_well_before_the_lease_or_at_a_timeout_or_a_stop() {
        let draining = |timeout| {
            let mut run = Lifecycle::new(
                Policy {
                    timeout,
                    ..policy(true)
                },
                ms(0),
            );
            assert_eq!(run.outlived_at(24_000, FAILURE), Wait(KILL_INTERVAL));
            run
        };
        assert_eq!(
            draining(None).outlived_at(24_500, FAILURE),
            Terminate(Target::All)
        );
        assert_eq!(
            draining(Some(ms(24_100))).outlived_at(24_100, FAILURE),
            Terminate(Target::All)
        );
        assert_eq!(
            draining(None).stop(24_100, 29_900),
            Some(Terminate(Target::All))
        );
    }

    #[test]
    fn grace_period_after_a_signal_starts_when_the_command_exits() {
        let mut run = lifecycle(false);
        run.signal(SIGTERM);
        assert_eq!(run.running_at(10_000), Wait(CHECK_INTERVAL));
        assert_eq!(run.outlived_at(10_000, SUCCESS), Terminate(Target::All));
        run.signal(SIGINT);
        assert_eq!(run.outlived_at(14_999, SUCCESS), Wait(ms(1)));
        assert_eq!(run.outlived_at(15_000, SUCCESS), exited(SUCCESS));
    }

    #[test]
    fn survivors_of_another_signal_get_sigterm_first() {
        let mut run = lifecycle(false);
        run.signal(SIGINT);
        assert_eq!(run.outlived_at(0, SUCCESS), Terminate(Target::All));
    }

    #[test]
    fn signal_that_crosses_the_exit_ends_the_daemons() {
        let mut run = lifecycle(true);
        assert!(matches!(run.outlived_at(0, SUCCESS), Report(_)));
        run.signal(SIGTERM);
        assert_eq!(run.outlived_at(0, SUCCESS), Terminate(Target::All));
        assert_eq!(run.outlived_at(5000, SUCCESS), exited(SUCCESS));
    }

    #[test]
    fn stop_replaces_the_expiry_and_spares_nothing() {
        let mut run = lifecycle(false);
        assert_eq!(run.stop(29_000, 34_000), Some(Terminate(Target::All)));
        assert_eq!(run.running_at(33_500), Wait(ms(500)));
        assert_eq!(run.outlived_at(33_999, SUCCESS), Wait(ms(1)));
        assert_eq!(run.outlived_at(34_000, SUCCESS), exited(SUCCESS));
    }

    #[test]
    fn timeout_counts_from_the_start_and_spares_nothing() {
        let mut run = with_timeout();
        assert_eq!(run.running_at(10_999), Wait(ms(1)));
        assert_eq!(run.running_at(11_000), TimeOut(Target::All));
        assert_eq!(run.running_at(11_000), Wait(CHECK_INTERVAL));
        assert_eq!(run.outlived_at(15_999, SUCCESS), Wait(ms(1)));
        assert_eq!(run.outlived_at(16_000, SUCCESS), exited(SUCCESS));
    }

    #[test]
    fn timeout_ends_a_command_that_ignores_a_signal() {
        let mut run = with_timeout();
        run.signal(SIGTERM);
        assert_eq!(run.running_at(11_000), TimeOut(Target::Others));
        assert_eq!(run.running_at(16_000), exited(SIGKILL));
    }

    #[test]
    fn timeout_does_not_apply_after_an_exit_or_a_stop() {
        let mut run = with_timeout();
        assert!(matches!(run.outlived_at(11_000, SUCCESS), Report(_)));
        assert_eq!(run.outlived_at(12_000, SUCCESS), Wait(CHECK_INTERVAL));

        let mut run = with_timeout();
        run.stop(10_000, 12_000);
        assert_eq!(run.running_at(11_500), Wait(ms(500)));
    }

    #[test]
    fn stop_does_not_postpone_a_kill() {
        let mut run = lifecycle(true);
        assert_eq!(run.outlived_at(0, SIGKILL), Terminate(Target::All));
        assert_eq!(run.stop(4000, 9000), None);
        assert_eq!(run.outlived_at(5000, SIGKILL), exited(SIGKILL));
    }

    #[test]
    fn stop_that_is_due_skips_sigterm() {
        let mut run = lifecycle(false);
        assert_eq!(run.stop(1000, 1000), None);
        assert_eq!(run.running_at(1000), exited(SIGKILL));
    }
}
