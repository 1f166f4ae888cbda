//! The second step of a run: waiting for the lock.

use std::io::{IsTerminal, stderr};

use leasehold::__private::{Admission, Skip};
use leasehold::inspect::LockState;

use super::guard::Guard;
use super::prepare::Runner;
use super::release::CLEANUP_TIMEOUT;
use super::{self_deadlock, skipped};
use crate::args::plan::Mode;
use crate::failure::{Failure, Result, exit_code};
use crate::locks::policy::WaitPolicy;
use crate::locks::summarize_blocker;
use crate::nested;
use crate::output::info::summary;
use crate::output::stderr::report;
use crate::supervision::signals::reraise_keyboard_signal;

impl Runner<'_> {
    /// Acquires the lock, or returns `None` for a job that is already done.
    pub(super) fn acquire(&self) -> Result<Option<Guard>> {
        match self.wait_for_lock() {
            Ok(Admission::Granted(guard)) => Ok(Some(guard)),
            Ok(Admission::Done(skip)) => {
                if let Mode::Job(once) = self.plan.mode {
                    skipped::explain(self, once, skip);
                }
                Ok(None)
            }
            Err(failure) => {
                // Let the library roll back an acquire that was interrupted or got no reply.
                self.client.flush(CLEANUP_TIMEOUT);
                Err(failure)
            }
        }
    }

    /// Fails if a signal arrives first, so that the command never starts after one.
    fn wait_for_lock(&self) -> Result<Admission<Guard, Skip>> {
        let Self { client, plan, .. } = self;
        // A reader can still join an enclosing reader, so try once before reporting a deadlock.
        let would_deadlock = self_deadlock::wait_would_deadlock(client, plan)?;
        let wait = if would_deadlock {
            WaitPolicy::NonBlocking
        } else {
            plan.options.wait_policy()
        };
        // With `--verbose`, the library logs the wait instead.
        if wait != WaitPolicy::NonBlocking && !self.connection.is_verbose() {
            self.progress.clone().show(client, plan);
        }
        let acquired = Guard::acquire(client, plan, wait);
        self.progress.finish();

        if !plan.is_job()
            && let Ok(Admission::Granted(guard)) = &acquired
        {
            self.warn_about_job(guard.lease().name());
        }
        if let Ok(signal) = self.signals.received.try_recv() {
            if let Ok(Admission::Granted(guard)) = acquired {
                guard.rollback();
            }
            if signal.is_from_keyboard {
                reraise_keyboard_signal(signal.number);
            }
            return Err(Failure::silent(exit_code(signal.number)));
        }
        match acquired {
            Err(e) if e.is_busy() && would_deadlock => Err(self_deadlock::failure(plan.name)),
            Err(e) if e.is_busy() => Err(self.conflict()),
            acquired => Ok(acquired?),
        }
    }

    /// Warns if a job has this name, because `run` looks like the way to rerun it by hand. An idle
    /// job counts too, since its scheduler may start it at any moment.
    fn warn_about_job(&self, name: &str) {
        if !nested::is_inside(name) && matches!(self.client.job(name).status(), Ok(Some(_))) {
            let hint = "to rerun the job, use 'leasehold once --force'";
            report(&format!("job {name:?} does not exclude this run; {hint}"));
        }
    }

    /// Reports a busy lock. A cron job that passes `--nonblock` or `-E 0` expects one, so it gets
    /// no message, and therefore no mail, unless it also passes `--verbose`.
    fn conflict(&self) -> Failure {
        let plan = self.plan;
        let code = plan.options.conflict_exit_code;
        let is_expected = plan.options.wait_policy() == WaitPolicy::NonBlocking || code == 0;
        let is_interactive = self.connection.is_verbose() || stderr().is_terminal();
        if is_expected && !is_interactive {
            return Failure::silent(code);
        }
        let name = plan.name;
        let hint = "increase --wait or retry later";
        if let Mode::Any(_) = plan.mode {
            return Failure::new(code, format!("all of the locks {name:?} are busy; {hint}"));
        }
        let state = match summarize_blocker(&self.client, plan.kind(), name) {
            // The value may be a secret, and this line may end up in a CI log or in cron's mail.
            Ok(info) if info.state == LockState::Foreign && !is_interactive => {
                "held by another program, or its name clashes with a key of your data".into()
            }
            Ok(info) if info.state == LockState::Held && plan.is_job() => {
                format!("{}, and still running", summary(&info))
            }
            Ok(info) if info.is_locked() => summary(&info),
            _ => "busy".into(),
        };
        let noun = if plan.is_job() { "job" } else { "lock" };
        Failure::new(code, format!("{noun} {name:?} is {state}; {hint}"))
    }
}
