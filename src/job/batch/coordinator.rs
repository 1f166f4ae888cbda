//! The calling thread's part of a batch, which carries out the scheduler's decisions.

use std::any::Any;
use std::time::{Duration, Instant};
use std::{panic, thread};

use crossbeam_channel::{Receiver, unbounded};

use super::scheduler::{Action, Outcome, Scheduler, Stored};
use super::worker::{Report, Work, Workers};
use crate::admin::PIPELINE_DEPTH;
use crate::backend::Budget;
use crate::error::{Error, ErrorKind, Result};
use crate::job::Job;
use crate::job::status::is_completion_postdated;
use crate::protocol::{AttemptOutcome, StoredHistory};
use crate::wait::{CancellationToken, Wait};

const FAILED_HINT: &str = "fix the cause, and run the batch again";
const VANISHED_HINT: &str = "completions vanish if Redis loses data, or if their retention is \
    shorter than the batch; fix the cause, and run the batch again";

pub(super) struct Coordinator<'a> {
    /// Not empty, and all of one client.
    jobs: &'a [Job],
    threads: usize,
    scheduler: Scheduler,
    /// How long a read retries during an outage.
    read_wait: Wait,
    on_progress: Box<dyn FnMut(u64) + 'a>,
    last_progress: Option<usize>,
    first_panic: Option<Box<dyn Any + Send>>,
}

impl<'a> Coordinator<'a> {
    pub(super) fn new(
        jobs: &'a [Job],
        threads: usize,
        retry_delays: Vec<Duration>,
        on_progress: Box<dyn FnMut(u64) + 'a>,
    ) -> Self {
        let max_wait = jobs[0].raw.client.settings.max_wait;
        Self {
            jobs,
            threads,
            scheduler: Scheduler::new(jobs.len(), threads, retry_delays, max_wait, Instant::now()),
            read_wait: Wait::default(),
            on_progress,
            last_progress: None,
            first_panic: None,
        }
    }

    pub(super) fn run(mut self, work: &Work<'_>) -> Result<()> {
        let threads = self.threads.min(self.jobs.len());
        let (sender, reports) = unbounded();
        let mut result = thread::scope(|scope| {
            let workers = Workers::spawn(scope, threads, self.jobs, work, &sender)?;
            self.dispatch(&workers, &reports)
        });
        // If an error has ended the batch, the items that were still running may have completed or
        // panicked since. The first error stands, unless it is `Cancelled`: a worker that fails
        // cancels this thread's read, and only its report says why.
        for report in reports.try_iter() {
            if let Err(error) = self.on_report(report)
                && matches!(&result, Err(first) if first.kind() == ErrorKind::Cancelled)
            {
                result = Err(error);
            }
        }
        self.show_progress(self.scheduler.completed());
        if let Some(payload) = self.first_panic {
            panic::resume_unwind(payload);
        }
        result?;
        self.check_completions()
    }

    /// Follows the scheduler until every item has completed or has been given up.
    fn dispatch(&mut self, workers: &Workers<'_>, reports: &Receiver<Report>) -> Result<()> {
        loop {
            match self.scheduler.next(Instant::now()) {
                Action::Attempt(index, outages) => workers.submit(index, outages),
                Action::Read(indexes) => {
                    let items = self.read(&indexes, Some(&workers.stop))?;
                    self.scheduler.on_read(items, Instant::now());
                }
                Action::Poll(indexes) => {
                    let items = self.read(&indexes, Some(&workers.stop))?;
                    self.scheduler.on_poll(items, Instant::now());
                }
                Action::Wait(until) => {
                    let first = self.jobs[0].raw.recv(reports, until, &Wait::default())?;
                    for report in first.into_iter().chain(reports.try_iter()) {
                        self.on_report(report)?;
                    }
                }
                Action::LogWait { index, reason } => self.jobs[index].raw.emit_waiting(&reason)?,
                Action::TimeOut { index, message } => {
                    let error = Error::new(ErrorKind::TimedOut, message);
                    return Err(error.about(self.jobs[index].raw.subject()));
                }
                Action::Finish => return Ok(()),
            }
            self.show_progress(self.scheduler.completed());
        }
    }

    fn on_report(&mut self, Report { index, result }: Report) -> Result<()> {
        let outcome = match result {
            Ok(outcome) => outcome?,
            Err(payload) => {
                self.first_panic.get_or_insert(payload);
                Outcome::Failed {
                    reason: "panicked".into(),
                    may_retry: false,
                }
            }
        };
        if let Outcome::Failed { reason, may_retry } = &outcome {
            let will_retry = *may_retry && self.scheduler.retry_delay(index).is_some();
            let job = &self.jobs[index];
            let telemetry = &job.raw.client.context.telemetry;
            telemetry.warn_of_failed_job(job.name(), reason, will_retry);
        }
        self.scheduler.on_attempt(index, outcome, Instant::now());
        Ok(())
    }

    fn show_progress(&mut self, completed: usize) {
        if self.last_progress != Some(completed) {
            self.last_progress = Some(completed);
            (self.on_progress)(completed as u64);
        }
    }

    /// Decides the result of the batch from what Redis has now.
    ///
    /// What this call saw earlier may be out of date. Another host may have completed an item that
    /// this one gave up, and Redis may have lost a completion.
    fn check_completions(&mut self) -> Result<()> {
        let all: Vec<usize> = (0..self.jobs.len()).collect();
        let mut failed = Vec::new();
        let mut hint = FAILED_HINT;
        for (index, stored) in self.read(&all, None)? {
            if stored == Stored::Completed {
                continue;
            }
            let error = match self.scheduler.last_error(index) {
                Some(reason) => Error::new(ErrorKind::Exhausted, reason).with_hint(None),
                None => {
                    hint = VANISHED_HINT;
                    Error::new(ErrorKind::Exhausted, "its completion has vanished").with_hint(hint)
                }
            };
            failed.push(error.about(self.jobs[index].raw.subject()));
        }
        self.show_progress(all.len() - failed.len());
        let Some(first) = failed.first() else {
            return Ok(());
        };
        let message = format!(
            "{} of {} jobs did not complete; {}",
            failed.len(),
            all.len(),
            first.describe(None)
        );
        let error = Error::new(ErrorKind::Exhausted, message).with_hint(hint);
        Err(error.with_failed_jobs(failed))
    }

    /// Fetches what Redis has for each of the items, and retries during an outage until `stop`.
    fn read(
        &mut self,
        indexes: &[usize],
        stop: Option<&CancellationToken>,
    ) -> Result<Vec<(usize, Stored)>> {
        let mut items = Vec::with_capacity(indexes.len());
        for chunk in indexes.chunks(PIPELINE_DEPTH) {
            let wait = Wait {
                cancellation: stop.cloned(),
                ..self.read_wait
            };
            // Unlike `RawLock::retry`, this notices a cancellation between two chunks.
            let read_once = |budget| self.read_once(chunk, budget).map(Some);
            items.extend(self.jobs[chunk[0]].raw.poll(&wait, read_once)?);
            // The server has replied, so its address is right, and it is worth waiting for.
            self.read_wait = Wait::forever();
        }
        Ok(items)
    }

    fn read_once(&self, indexes: &[usize], budget: Budget) -> Result<Vec<(usize, Stored)>> {
        let backend = &self.jobs[0].raw.client.backend;
        let jobs = indexes.iter().map(|&index| &self.jobs[index]);
        let replies = backend.begin_all(jobs, budget, Job::request_history);
        let mut items = Vec::new();
        for (&index, reply) in indexes.iter().zip(replies) {
            let job = &self.jobs[index];
            let history = reply().map_err(|failure| failure.error.about(job.raw.subject()))?;
            items.push((index, classify(job, &history)));
        }
        Ok(items)
    }
}

fn classify(job: &Job, history: &StoredHistory) -> Stored {
    if can_skip(job, history) {
        return Stored::Completed;
    }
    let last = history.entries.first();
    // A key without a TTL would be busy forever, so it is left to an attempt, which reports it.
    if history.lock_expires_in.is_none_or(|left| left.is_zero()) {
        let last_attempt = last.map(|attempt| attempt.holder.acquired_at());
        return Stored::Available(last_attempt);
    }
    match last.filter(|attempt| attempt.outcome == AttemptOutcome::Running) {
        Some(attempt) => Stored::Busy(format!("held by {}", attempt.holder.identity)),
        None => Stored::Busy("another caller is about to run it".into()),
    }
}

/// Whether an attempt would do nothing but find that `job` has completed.
///
/// `job/acquire.lua` rejects a job that has run with a schedule, and a completion from the future.
/// It also makes a completion permanent if the job asks for that. Those cases need an attempt.
fn can_skip(job: &Job, history: &StoredHistory) -> bool {
    let Some(completion) = history.current_completion() else {
        return false;
    };
    let mut attempts = history.entries.iter();
    let has_schedule = completion.occurrence.is_some()
        || attempts.any(|attempt| attempt.occurrence.is_some() && !attempt.is_forgotten);
    let must_become_permanent = job.is_permanent() && completion.expires_in.is_some();
    !has_schedule && !must_become_permanent && !is_completion_postdated(history)
}
