//! The calling thread's part of a batch, which carries out the scheduler's decisions.

use std::any::Any;
use std::time::{Duration, Instant};
use std::{panic, thread};

use crossbeam_channel::{Receiver, unbounded};

use super::reader::{Reader, Stored};
use super::scheduler::{Action, IdleLimit, Outcome, Scheduler};
use super::worker::{Report, Work, Workers};
use crate::error::{Error, ErrorKind, Result};
use crate::job::Job;
use crate::util::redact::redact;
use crate::wait::Wait;

const FAILED_HINT: &str = "fix the cause, and run the batch again";
const VANISHED_HINT: &str = "completions vanish if Redis loses data, or if their retention is \
    shorter than the batch; fix the cause, and run the batch again";

pub(super) struct Coordinator<'a> {
    /// Not empty, and all of one client.
    jobs: &'a [Job],
    threads: usize,
    wait: &'a Wait,
    scheduler: Scheduler,
    reader: Reader<'a>,
    on_progress: Box<dyn FnMut(u64) + 'a>,
    last_progress: Option<usize>,
    first_panic: Option<Box<dyn Any + Send>>,
}

impl<'a> Coordinator<'a> {
    pub(super) fn new(
        jobs: &'a [Job],
        threads: usize,
        retry_delays: Vec<Duration>,
        wait: &'a Wait,
        on_progress: Box<dyn FnMut(u64) + 'a>,
    ) -> Result<Self> {
        let max_wait = jobs[0].raw.client.settings.max_wait;
        let idle_limit = IdleLimit {
            wait: wait.clone(),
            max_wait,
        };
        Ok(Self {
            jobs,
            threads,
            wait,
            scheduler: Scheduler::new(
                jobs.len(),
                threads,
                retry_delays,
                idle_limit,
                Instant::now(),
            ),
            reader: Reader::new(jobs, wait.clone())?,
            on_progress,
            last_progress: None,
            first_panic: None,
        })
    }

    pub(super) fn run(mut self, work: &Work<'_>) -> Result<()> {
        let (sender, reports) = unbounded();
        let mut result = thread::scope(|scope| {
            let workers = Workers::spawn(scope, self.threads, self.jobs, work, self.wait, &sender)?;
            self.reader.stop_at(Some(workers.stop.clone()));
            self.reader.make_contact()?;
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
        self.reader.stop_at(None);
        self.check_completions()
    }

    /// Follows the scheduler until every item has completed or has been given up.
    fn dispatch(&mut self, workers: &Workers<'_>, reports: &Receiver<Report>) -> Result<()> {
        loop {
            match self.scheduler.next(Instant::now()) {
                Action::Attempt(index, outages) => workers.submit(index, outages),
                Action::Read(indexes) => {
                    let items = self.reader.read(&indexes)?;
                    self.scheduler.on_read(items, Instant::now());
                }
                Action::Probe(indexes) => {
                    let items = self.reader.poll(&indexes, true)?;
                    self.scheduler.on_probe(&items, Instant::now());
                }
                Action::Take(demand) => {
                    let portion = self.reader.take(demand)?;
                    self.scheduler.on_take(portion, Instant::now());
                }
                Action::Poll {
                    indexes,
                    with_locks,
                } => {
                    let items = self.reader.poll(&indexes, with_locks)?;
                    self.scheduler.on_poll(items, Instant::now());
                }
                Action::Wait(until) => {
                    if let Some(report) = self.jobs[0].raw.recv(reports, until, self.wait)? {
                        self.on_report(report)?;
                    }
                }
                Action::LogWait(index) => {
                    let reason = self.describe_holder(index)?;
                    self.jobs[index].raw.emit_waiting(&reason)?;
                }
                Action::TimeOut { index, waited } => {
                    let reason = self.describe_holder(index)?;
                    let message =
                        format!("the batch has made no progress for {waited:.1?}: {reason}");
                    let error = Error::new(ErrorKind::TimedOut, message);
                    return Err(error.about(self.jobs[index].raw.subject()));
                }
                Action::Finish => return Ok(()),
            }
            for report in reports.try_iter() {
                self.on_report(report)?;
            }
            self.show_progress(self.scheduler.completed());
        }
    }

    /// Says who is running an item that the last poll found busy.
    fn describe_holder(&mut self, index: usize) -> Result<String> {
        match self.reader.read(&[index])?.pop() {
            Some((_, Stored::Busy(reason))) => Ok(reason),
            _ => Ok("another caller was running it".into()),
        }
    }

    fn on_report(&mut self, report: Report) -> Result<()> {
        let index = report.index;
        if let Some(duration) = report.run_time {
            self.scheduler.on_run(duration);
        }
        let outcome = match report.result {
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
            telemetry.warn_of_failed_job(job.name(), &redact(reason), will_retry);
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
        let mut failed = Vec::new();
        let mut hint = FAILED_HINT;
        for index in self.reader.find_unfinished()? {
            let error = match self.scheduler.last_error(index) {
                Some(reason) => Error::new(ErrorKind::Exhausted, reason).with_hint(None),
                None => {
                    hint = VANISHED_HINT;
                    Error::new(ErrorKind::Exhausted, "its completion has vanished").with_hint(hint)
                }
            };
            failed.push(error.about(self.jobs[index].raw.subject()));
        }
        self.show_progress(self.jobs.len() - failed.len());
        let Some(first) = failed.first() else {
            return Ok(());
        };
        let message = format!(
            "{} of {} jobs did not complete; {}",
            failed.len(),
            self.jobs.len(),
            first.describe(None)
        );
        let error = Error::new(ErrorKind::Exhausted, message).with_hint(hint);
        Err(error.with_failed_jobs(failed))
    }
}
