//! `leasehold run` and `leasehold once`: run a command while holding a lock.

mod guard;
mod progress;
mod release;
mod self_deadlock;
mod skipped;

use std::io::{IsTerminal, stderr};
use std::mem;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::SystemTime;

use leasehold::__private::{Admission, Skip};
use leasehold::inspect::LockState;
use leasehold::{Client, Predecessor};
use signal_hook::consts::SIGPIPE;

use crate::args::plan::{Mode, Plan};
use crate::connection::ConnectionArgs;
use crate::failure::{Failure, LOST, Result, TIMED_OUT, UNAVAILABLE, exit_code};
use crate::locks::policy::WaitPolicy;
use crate::locks::{Kind, inspect_blocker};
use crate::nested;
use crate::output::info::summary;
use crate::output::stderr::report;
use crate::output::time::exact_timestamp;
use crate::supervision::command::UserCommand;
use crate::supervision::descendants::Group;
use crate::supervision::handle::ReaperHandle;
use crate::supervision::signals::{Signals, reraise_keyboard_signal};
use crate::supervision::supervisor::{Outcome, supervise};
use guard::Guard;
use progress::Progress;
use release::{CLEANUP_TIMEOUT, Exit, abandon, release};

/// Returns the exit status of the command, unless it timed out or the lock was lost.
pub(super) fn run(connection: &ConnectionArgs, plan: &Plan) -> Result<u8> {
    let start = SystemTime::now();
    if !matches!(plan.mode, Mode::Any(_) | Mode::Job(_)) && plan.name.contains(',') {
        let hint = "only --any treats it as a list";
        report(&format!("{:?} names a single lock; {hint}", plan.name));
    }
    // Install handlers first, so that a signal cannot leak the lock.
    let signals = Signals::listen().map_err(|e| {
        Failure::new(
            UNAVAILABLE,
            format!("failed to install signal handlers: {e}"),
        )
    })?;
    // Its startup overlaps with connecting.
    let reaper = ReaperHandle::spawn()?;
    let mut command = UserCommand::new(plan.options);
    let mut builder = connection.builder()?.cancelled_by(&signals.cancellation);
    if let Some(ttl) = plan.options.ttl {
        builder = builder.ttl(ttl);
    }
    if !connection.has_label() {
        builder = builder.label(command.label());
    }
    let progress = Arc::new(Progress::default());
    let builder = progress.clone().observe(builder);
    let client = connection.build(builder)?;
    let acquired = acquire(connection, &client, plan, &signals, progress);
    if acquired.is_err() {
        // Let the library roll back an acquire that was interrupted or whose reply was lost.
        client.flush(CLEANUP_TIMEOUT);
    }
    let guard = match acquired? {
        Admission::Granted(guard) => guard,
        Admission::Done(skip) => {
            if let Mode::Job(options) = plan.mode {
                skipped::explain(connection, &client, options, skip, start);
            }
            return Ok(0);
        }
    };
    export_variables(&mut command, &guard);
    let is_job = plan.is_job();
    let chosen = connection.chosen_by_flags(&client);
    let runs = nested::runs(guard.lease().name(), is_job, chosen);
    command.export(nested::RUNS, runs);
    let is_part_of_job = is_job || nested::is_inside_job();
    let group = reaper.group;
    match supervise(
        reaper,
        command,
        &guard.leases(),
        plan.options,
        is_part_of_job,
        &signals,
    ) {
        Ok(Outcome::Exited(status)) => {
            let mut exit = exit(status);
            // The work of a job that exits with 0 after a termination signal may be unfinished.
            if is_job
                && status.success()
                && let Some(signal) = signals.termination()
            {
                let name = plan.name;
                report(&format!(
                    "job {name:?} was interrupted by signal {signal} and is not completed"
                ));
                exit = Exit::new(exit_code(signal), format!("interrupted by signal {signal}"));
            }
            let code = release(guard, &client, plan.options, &signals, exit);
            if let Some(signal) = status.signal()
                && group == Group::Inherited
            {
                reraise_keyboard_signal(signal);
            }
            Ok(code)
        }
        Ok(Outcome::TimedOut { reason }) => {
            let exit = Exit::crash(TIMED_OUT, reason);
            Ok(release(guard, &client, plan.options, &signals, exit))
        }
        Ok(Outcome::LockLost) => {
            abandon(guard, &client);
            Ok(LOST)
        }
        Ok(Outcome::Unkillable) => {
            // The watchdog ends with this process, and the next holder sees an abandoned lock.
            mem::forget(guard);
            Ok(LOST)
        }
        // A command that is missing from cron's PATH must appear in the history.
        Err(failure) if is_job && failure.code != LOST => {
            let exit = Exit::new(failure.code, failure.message.clone().unwrap_or_default());
            release(guard, &client, plan.options, &signals, exit);
            Err(failure)
        }
        Err(failure) => {
            guard.rollback();
            client.flush(CLEANUP_TIMEOUT);
            Err(failure)
        }
    }
}

/// Acquires the lock. Fails if a signal arrives first, so that the command never starts after one.
fn acquire(
    connection: &ConnectionArgs,
    client: &Client,
    plan: &Plan,
    signals: &Signals,
    progress: Arc<Progress>,
) -> Result<Admission<Guard, Skip>> {
    // A reader can still join an enclosing reader, so make one attempt before reporting a deadlock.
    let would_deadlock = self_deadlock::wait_would_deadlock(client, plan)?;
    let policy = if would_deadlock {
        WaitPolicy::NonBlocking
    } else {
        plan.options.wait_policy()
    };
    // With `--verbose`, the library logs the wait instead.
    if policy != WaitPolicy::NonBlocking && !connection.is_verbose() {
        progress.clone().show(client, plan);
    }
    let acquired = Guard::acquire(client, plan, policy);
    progress.finish();
    if !plan.is_job()
        && let Ok(Admission::Granted(guard)) = &acquired
    {
        warn_about_job(client, guard.lease().name());
    }
    if let Ok(signal) = signals.received.try_recv() {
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
        Err(e) if e.is_busy() => Err(conflict(connection, client, plan)),
        acquired => Ok(acquired?),
    }
}

/// Warns if a job has this name, because `run` looks like the way to rerun it by hand. An idle job
/// counts too, since its scheduler may start it at any moment.
fn warn_about_job(client: &Client, name: &str) {
    if !nested::is_inside(name) && matches!(client.job(name).status(), Ok(Some(_))) {
        report(&format!(
            "job {name:?} does not exclude this run; to rerun the job, use 'leasehold once --force'"
        ));
    }
}

/// Reports a busy lock. A cron job that passes `--nonblock` or `-E 0` expects one, so it gets no
/// message, and therefore no mail, unless it also passes `--verbose`.
fn conflict(connection: &ConnectionArgs, client: &Client, plan: &Plan) -> Failure {
    let code = plan.options.conflict_exit_code;
    let is_expected = plan.options.wait_policy() == WaitPolicy::NonBlocking || code == 0;
    let is_interactive = connection.is_verbose() || stderr().is_terminal();
    if is_expected && !is_interactive {
        return Failure::silent(code);
    }
    let name = plan.name;
    let hint = "increase --wait or retry later";
    if let Mode::Any(_) = plan.mode {
        return Failure::new(code, format!("all of the locks {name:?} are busy; {hint}"));
    }
    let kind = plan.kind();
    let state = match inspect_blocker(client, kind, name) {
        // The value may be a secret, and this line may end up in a CI log or in cron's mail.
        Ok(info) if info.state == LockState::Foreign && !is_interactive => {
            format!("held by another program, or its name clashes with a key of your data; {hint}")
        }
        Ok(info) if info.state == LockState::Held && kind == Kind::Job => {
            format!("{}, and still running; {hint}", summary(&info))
        }
        Ok(info) if info.is_locked() => format!("{}; {hint}", summary(&info)),
        _ => format!("busy; {hint}"),
    };
    Failure::new(
        code,
        format!(
            "{} {name:?} is {state}",
            if kind == Kind::Job { "job" } else { "lock" }
        ),
    )
}

fn export_variables(command: &mut UserCommand, guard: &Guard) {
    let lease = guard.lease();
    command.export("LEASEHOLD_NAME", lease.name());
    command.export("LEASEHOLD_FENCING_TOKEN", guard.fencing_token());
    let predecessor = match guard.predecessor() {
        Predecessor::Clean => "clean",
        Predecessor::Panicked { .. } => "panicked",
        _ => "abandoned",
    };
    command.export("LEASEHOLD_PREDECESSOR", predecessor);
    // A `run` inside a job is a step of that job, so it passes the occurrence on.
    if let Guard::Job(run) = guard {
        match run.occurrence() {
            Some(time) => command.export("LEASEHOLD_OCCURRENCE", exact_timestamp(time)),
            None => command.unset("LEASEHOLD_OCCURRENCE"),
        }
    }
}

fn exit(status: ExitStatus) -> Exit {
    let Some(signal) = status.signal() else {
        let code = status.code().unwrap_or(-1) as u8;
        return Exit::new(code, format!("exit code {code}"));
    };
    let code = exit_code(signal);
    let reason = format!("killed by signal {signal}");
    // A reader that has seen enough, such as `head`, ends a command in the ordinary way.
    if signal == SIGPIPE {
        Exit::new(code, reason)
    } else {
        Exit::crash(code, reason)
    }
}
