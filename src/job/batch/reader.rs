//! The calling thread's requests to Redis: reads of the items, and calls to the counter.

use std::sync::Arc;
use std::time::Duration;

use crate::admin::PIPELINE_DEPTH;
use crate::error::Result;
use crate::job::Job;
use crate::protocol::{
    AttemptOutcome, CompletionTimes, CounterKeys, Demand, GetCompletionTimes, GetHistory,
    GetLockTtl, Keys, LastFailure, MAX_SKEW, Portion, StoredHistory, Take,
};
use crate::transport::{Budget, Bundle, Command, PendingReply, Primaries};
use crate::wait::{CancellationToken, Outages, Wait};

/// How many items a host reads at once. Colliding on so few costs less than sharing them.
pub(super) const CHUNK_LEN: usize = PIPELINE_DEPTH;
/// How many plain commands share a round trip.
pub(super) const POLL_DEPTH: usize = 4 * PIPELINE_DEPTH;

/// What a read has found for an item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Stored {
    Completed,
    /// Another caller holds the lock. The text says who.
    Busy(String),
    Available(LastFailure),
}

/// What a poll has found for an item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Polled {
    Completed,
    /// Another caller holds the lock, or the poll has not asked.
    Unfinished,
    Available,
}

pub(super) struct Reader<'a> {
    /// Not empty, and all of one client.
    jobs: &'a [Job],
    /// The keys of each job, at the same index.
    keys: Vec<Arc<Keys>>,
    counter: Arc<CounterKeys>,
    primaries: &'a Primaries,
    /// How long a read retries during an outage.
    wait: Wait,
}

impl<'a> Reader<'a> {
    pub(super) fn new(jobs: &'a [Job], wait: Wait) -> Result<Self> {
        let keys = jobs.iter().map(|job| job.raw.keys());
        let keys = keys.collect::<Result<Vec<_>>>()?;
        Ok(Self {
            jobs,
            counter: Arc::new(CounterKeys::new(&keys, jobs.iter().any(Job::is_permanent))),
            keys,
            primaries: jobs[0].raw.client.backend.primaries()?,
            wait,
        })
    }

    /// Makes `stop` end the wait for an outage.
    pub(super) fn stop_at(&mut self, stop: Option<CancellationToken>) {
        self.wait.stop = stop;
    }

    /// Fails unless the nodes of the first chunk reply, because later requests wait out any outage.
    ///
    /// A short batch does that with its first read. That of a long one covers too few items to reach
    /// every shard of a cluster.
    pub(super) fn make_contact(&mut self) -> Result<()> {
        if self.jobs.len() > CHUNK_LEN {
            let chunk: Vec<usize> = (0..CHUNK_LEN).collect();
            self.in_bundles(&chunk, POLL_DEPTH, Self::check_once)?;
        }
        Ok(())
    }

    /// Fetches all that Redis has for each of the items, with a script for each.
    pub(super) fn read(&mut self, indexes: &[usize]) -> Result<Vec<(usize, Stored)>> {
        self.in_bundles(indexes, PIPELINE_DEPTH, Self::read_once)
    }

    /// Finds out which of the items have completed and, `with_locks`, which others are available.
    pub(super) fn poll(
        &mut self,
        indexes: &[usize],
        with_locks: bool,
    ) -> Result<Vec<(usize, Polled)>> {
        let mut items = self.in_bundles(indexes, POLL_DEPTH, Self::poll_completions)?;
        if with_locks {
            let unfinished = items.extract_if(.., |(_, polled)| *polled == Polled::Unfinished);
            let unfinished: Vec<usize> = unfinished.map(|(index, _)| index).collect();
            items.extend(self.in_bundles(&unfinished, POLL_DEPTH, Self::poll_locks)?);
        }
        Ok(items)
    }

    /// Returns the items that have no completion now.
    pub(super) fn find_unfinished(&mut self) -> Result<Vec<usize>> {
        let all: Vec<usize> = (0..self.jobs.len()).collect();
        let items = self
            .in_bundles(&all, POLL_DEPTH, Self::check_once)?
            .into_iter();
        let unfinished = items.filter(|&(_, has_completed)| !has_completed);
        Ok(unfinished.map(|(index, _)| index).collect())
    }

    /// Calls the counter once. Returns `None` if that fails, because a batch can do without it.
    /// If the cause affects the items too, their own requests report it.
    pub(super) fn take(&self, demand: Demand) -> Result<Option<Portion>> {
        let keys = self.counter.clone();
        let take = Take { keys, demand };
        self.jobs[0].raw.poll(&self.wait, |budget| {
            let result = self.primaries.execute(&take, budget);
            if let Err(failure) = &result {
                log::debug!(target: "leasehold", "a batch's counter failed: {}", failure.error);
            }
            Ok(Some(result.ok()))
        })
    }

    /// Calls `request` with up to `depth` items at a time, and retries during an outage.
    fn in_bundles<T>(
        &mut self,
        indexes: &[usize],
        depth: usize,
        request: impl Fn(&Self, &[usize], Budget) -> Result<Vec<T>>,
    ) -> Result<Vec<(usize, T)>> {
        let mut items = Vec::with_capacity(indexes.len());
        for bundled in indexes.chunks(depth) {
            // Unlike `RawLock::retry`, this notices a cancellation between two bundles.
            let attempt = |budget| request(self, bundled, budget).map(Some);
            let results = self.jobs[bundled[0]].raw.poll(&self.wait, attempt)?;
            items.extend(bundled.iter().copied().zip(results));
            // The server has replied, so its address is right, and it is worth waiting for.
            self.wait.outages = Outages::Unlimited;
        }
        Ok(items)
    }

    fn read_once(&self, indexes: &[usize], budget: Budget) -> Result<Vec<Stored>> {
        let histories = self.request_all(indexes, budget, |keys| GetHistory { keys })?;
        let items = indexes.iter().zip(histories);
        Ok(items
            .map(|(&index, history)| classify(&self.jobs[index], &history))
            .collect())
    }

    fn poll_completions(&self, indexes: &[usize], budget: Budget) -> Result<Vec<Polled>> {
        let completions = self.get_completions(indexes, budget)?;
        let mut items = Vec::with_capacity(indexes.len());
        for (&index, (completion, now)) in indexes.iter().zip(completions) {
            if is_current(completion, now, self.jobs[index].is_permanent()) {
                items.push(Polled::Completed);
            } else {
                items.push(Polled::Unfinished);
            }
        }
        Ok(items)
    }

    fn poll_locks(&self, indexes: &[usize], budget: Budget) -> Result<Vec<Polled>> {
        let ttls = self.request_all(indexes, budget, GetLockTtl)?;
        // A key without a TTL is left to an attempt, as in `classify`.
        let classify = |ttl| {
            if ttl > 0 {
                Polled::Unfinished
            } else {
                Polled::Available
            }
        };
        Ok(ttls.into_iter().map(classify).collect())
    }

    fn check_once(&self, indexes: &[usize], budget: Budget) -> Result<Vec<bool>> {
        let completions = self.get_completions(indexes, budget)?.into_iter();
        Ok(completions
            .map(|(times, now)| times.is_valid(now))
            .collect())
    }

    /// Returns the completion of each item, with the time on its node.
    fn get_completions(
        &self,
        indexes: &[usize],
        budget: Budget,
    ) -> Result<Vec<(CompletionTimes, Duration)>> {
        let mut bundle = Bundle::new(indexes.len() + 1);
        let replies = self.begin_all(indexes, budget, &mut bundle, GetCompletionTimes);
        // One item of each node is also read in full. That reply includes `TIME`, and unlike a
        // plain `TIME`, it has a key by which a proxy can route it.
        let mut nodes = Vec::new();
        let mut clock_items = Vec::new();
        let mut node_of_item = Vec::with_capacity(indexes.len());
        for &index in indexes {
            let node = self.primaries.cached_primary(&*self.keys[index]);
            let node = node.as_ref().map(Arc::as_ptr);
            let position = nodes.iter().position(|known| *known == node);
            node_of_item.push(position.unwrap_or(nodes.len()));
            if position.is_none() {
                nodes.push(node);
                clock_items.push(index);
            }
        }
        let clocks = self.begin_all(&clock_items, budget, &mut bundle, |keys| GetHistory {
            keys,
        });
        drop(bundle);

        let replies = self.receive_all(indexes, budget, replies)?;
        let clocks = self.receive_all(&clock_items, budget, clocks)?;
        let times = node_of_item.into_iter().map(|node| clocks[node].now);
        Ok(replies.into_iter().zip(times).collect())
    }

    fn request_all<C: Command>(
        &self,
        indexes: &[usize],
        budget: Budget,
        command: impl Fn(Arc<Keys>) -> C,
    ) -> Result<Vec<C::Reply>> {
        let replies = self.begin_all(indexes, budget, &mut Bundle::new(indexes.len()), command);
        self.receive_all(indexes, budget, replies)
    }

    fn begin_all<C: Command>(
        &self,
        indexes: &[usize],
        budget: Budget,
        bundle: &mut Bundle,
        command: impl Fn(Arc<Keys>) -> C,
    ) -> Vec<PendingReply<'a, C::Reply>> {
        let commands = indexes
            .iter()
            .map(|&index| command(self.keys[index].clone()));
        commands
            .map(|command| self.primaries.begin(command, budget, bundle))
            .collect()
    }

    fn receive_all<T>(
        &self,
        indexes: &[usize],
        budget: Budget,
        replies: Vec<PendingReply<'_, T>>,
    ) -> Result<Vec<T>> {
        let receive = |(&index, reply): (&usize, PendingReply<'_, T>)| {
            reply(budget.restarted())
                .map_err(|failure| failure.error.about(self.jobs[index].raw.subject()))
        };
        indexes.iter().zip(replies).map(receive).collect()
    }
}

fn classify(job: &Job, history: &StoredHistory) -> Stored {
    if can_skip(job, history) {
        return Stored::Completed;
    }
    let last = history.entries.first();
    // A key without a TTL would be busy forever, so it is left to an attempt, which reports it.
    if history.lock_expires_in.is_none_or(|left| left.is_zero()) {
        // An item whose success has been forgotten or has expired counts as new.
        let failure = last.filter(|attempt| attempt.outcome != AttemptOutcome::Succeeded);
        return Stored::Available(failure.map(|attempt| attempt.holder.acquired_at()));
    }
    match last.filter(|attempt| attempt.outcome == AttemptOutcome::Running) {
        Some(attempt) => Stored::Busy(format!("held by {}", attempt.holder.identity)),
        None => Stored::Busy("another caller is about to run it".into()),
    }
}

/// Like [`is_current`], but also notices a schedule that only the attempts in the history have.
fn can_skip(job: &Job, history: &StoredHistory) -> bool {
    let Some(completion) = &history.completion else {
        return false;
    };
    let mut attempts = history.entries.iter();
    let times = CompletionTimes {
        expires_at: completion.expires_in.map(|left| history.now + left),
        completed_at: completion.completed_at,
        has_schedule: completion.occurrence.is_some()
            || attempts.any(|attempt| attempt.occurrence.is_some() && !attempt.is_forgotten),
    };
    is_current(times, history.now, job.is_permanent())
}

/// Whether an attempt would do nothing but find this completion. `now` is the time on its node.
///
/// `job/acquire.lua` rejects a job that has run with a schedule, and a completion from the future.
/// It also makes a completion permanent if the job `keeps_forever`. Those cases need an attempt.
fn is_current(completion: CompletionTimes, now: Duration, keeps_forever: bool) -> bool {
    if completion.has_schedule || !completion.is_valid(now) {
        return false;
    }
    let is_permanent = completion.expires_at.is_none();
    is_permanent || (!keeps_forever && completion.completed_at <= now + MAX_SKEW)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ZERO: Duration = Duration::ZERO;
    const NOW: Duration = Duration::from_secs(1_800_000_000);
    const MOMENT: Duration = Duration::from_millis(1);

    #[test]
    fn completion_is_current_only_if_an_attempt_would_add_nothing() {
        let later = Some(NOW + MOMENT);
        let future = NOW + MAX_SKEW + MOMENT;
        // The last column is for a job that keeps its completion for a while, and forever.
        for (case, expires_at, completed_at, has_schedule, expected) in [
            ("missing", Some(ZERO), ZERO, false, [false; 2]),
            ("expired", Some(NOW), NOW, false, [false; 2]),
            ("temporary", later, NOW, false, [true, false]),
            ("skewed", later, NOW + MAX_SKEW, false, [true, false]),
            ("postdated", later, future, false, [false; 2]),
            ("permanent", None, NOW, false, [true; 2]),
            ("permanent and postdated", None, future, false, [true; 2]),
            ("scheduled", later, NOW, true, [false; 2]),
            ("permanent and scheduled", None, NOW, true, [false; 2]),
        ] {
            let completion = CompletionTimes {
                expires_at,
                completed_at,
                has_schedule,
            };
            let actual = [false, true].map(|forever| is_current(completion, NOW, forever));
            assert_eq!(actual, expected, "{case}");
        }
    }
}
