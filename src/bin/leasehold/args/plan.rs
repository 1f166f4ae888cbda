//! Turns the flags of `run` and `once` into a decision: what to lock, and for how long.

use std::slice;
use std::time::Duration;

use leasehold::__private::DEFAULT_TTL;
use leasehold::{Client, Job};

use super::{Once, Run, RunOptions};
use crate::locks::policy::{HoldLimit, HoldPolicy};
use crate::locks::{Kind, split_names};

/// What to lock, and how to run the command.
pub(crate) struct Plan<'a> {
    /// The name as the user wrote it.
    pub(crate) name: &'a str,
    pub(crate) mode: Mode<'a>,
    pub(crate) hold: HoldPolicy,
    pub(crate) options: &'a RunOptions,
}

/// What a run acquires.
pub(crate) enum Mode<'a> {
    Exclusive,
    Shared,
    /// One permit of a semaphore that has this many.
    Permits(u32),
    /// An exclusive lock on any one of these names.
    Any(Vec<&'a str>),
    Job(&'a Once),
}

impl<'a> Plan<'a> {
    pub(crate) fn for_run(Run { run, lock }: &'a Run) -> Self {
        // clap allows at most one of these flags.
        let mode = if let Some(permits) = lock.permits {
            Mode::Permits(permits)
        } else if lock.shared {
            Mode::Shared
        } else if lock.any {
            Mode::Any(split_names(&run.name))
        } else {
            Mode::Exclusive
        };
        Self::new(mode, lock.hold_at_least, run)
    }

    pub(crate) fn for_once(once: &'a Once) -> Self {
        Self::new(Mode::Job(once), None, &once.run)
    }

    fn new(mode: Mode<'a>, hold_at_least: Option<Duration>, options: &'a RunOptions) -> Self {
        Self {
            name: &options.name,
            mode,
            hold: HoldPolicy {
                at_least: hold_at_least,
                limit: hold_limit(options),
            },
            options,
        }
    }

    /// Returns the names of the locks that would satisfy the run. There is at least one.
    pub(crate) fn names(&self) -> &[&str] {
        match &self.mode {
            Mode::Any(names) => names,
            _ => slice::from_ref(&self.name),
        }
    }

    pub(crate) fn kind(&self) -> Kind {
        match self.mode {
            Mode::Exclusive | Mode::Any(_) => Kind::Mutex,
            Mode::Shared => Kind::RwLock,
            Mode::Permits(_) => Kind::Semaphore,
            Mode::Job(_) => Kind::Job,
        }
    }

    pub(crate) fn is_job(&self) -> bool {
        matches!(self.mode, Mode::Job(_))
    }
}

impl Once {
    pub(crate) fn has_schedule(&self) -> bool {
        self.schedule.is_some() || self.every.is_some()
    }

    /// Returns the job, with its schedule, its retention and its limit on attempts.
    pub(crate) fn job(&self, client: &Client) -> Job {
        let mut job = client.job(&self.run.name);
        if let Some(retention) = self.keep {
            job = job.with_retention(retention);
        } else if !self.has_schedule() {
            job = job.with_retention(Duration::MAX);
        }
        if let Some(max_attempts) = self.max_attempts {
            job = job.with_max_attempts(max_attempts);
        }
        match (&self.schedule, &self.timezone, self.every) {
            (Some(cron), Some(zone), _) => job.with_cron_in(cron, zone),
            (Some(cron), None, _) => job.with_cron(cron),
            (None, _, Some(period)) => job.every(period),
            (None, _, None) => job,
        }
    }
}

/// Returns the limit on the hold time that the library enforces.
///
/// The reaper enforces `--max-hold`. The library's limit only frees the lock if that fails or this
/// process hangs, so it must not cut the grace period short. It adds one TTL for starting and
/// killing the command, and 2% because the library deducts 1% for clock drift.
fn hold_limit(options: &RunOptions) -> Option<HoldLimit> {
    if let Some(lease) = options.lease {
        return Some(HoldLimit::FixedLease(lease));
    }
    let until_killed = options.max_hold? + options.kill_after;
    let ttl = options.ttl.unwrap_or(DEFAULT_TTL);
    Some(HoldLimit::MaxHold(until_killed * 102 / 100 + ttl))
}
