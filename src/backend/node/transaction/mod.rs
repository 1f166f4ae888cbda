//! One attempt at a fenced transaction on one node.
//!
//! An attempt takes two round trips, which [`Transaction`] builds. The first watches and checks the
//! locks, and contains none of the application's commands, so it is safe to repeat. The second
//! contains those commands and `EXEC`, and is sent at most once. A read may [combine](RoundTrips)
//! the two.
//!
//! `WATCH` and `MULTI` belong to the socket, so both round trips have to use the same one, and it
//! must not return to the pool in between. If it went back inside a `MULTI`, the server would queue
//! the next caller's script instead of running it.

mod replies;
mod watch;

use std::time::{Duration, Instant};

use redis::Value;

pub(crate) use self::replies::Commit;
use self::replies::{check_fences, interpret_commit};
pub(super) use self::watch::honors_watch;
use super::direct::run_idempotent;
use super::pool::Pooled;
use super::replicas::{Replicas, Shortfall};
use super::replication::ReplicaWait;
use super::{Node, overflow};
use crate::backend::budget::Budget;
use crate::backend::classify::ignored_watch;
use crate::backend::config::NodeConfig;
use crate::backend::connection::{Acks, Connection, Reply, Term};
use crate::backend::failure::Failure;
use crate::error::{Delivery, ErrorKind};
use crate::protocol::Transaction;
use crate::timing::{MAX_REPLICA_HOLD, PRIMARY_POLL_INTERVAL};
use crate::util::signal::Signal;

/// Returns how long the caller still waits for an `EXEC` that has been sent. A cancellation can
/// shorten that at any time. The `EXEC` gets at least one I/O timeout.
type CommitTimeout<'a> = &'a dyn Fn() -> Duration;

/// How an attempt sends the two halves of a transaction.
#[derive(Clone, Copy)]
pub(crate) enum RoundTrips<'a> {
    /// Together, with the ordinary I/O timeout. The commands then run even if a fence does not
    /// hold, so they must only read.
    One,
    /// In turn. The first reply shows that the connection works, so the second can be awaited
    /// for much longer.
    Two(CommitTimeout<'a>),
}

impl RoundTrips<'_> {
    /// Waits for the verdict on a commit that replicas lack, for as long as for the commit itself.
    pub(crate) fn await_verdict(self, shortfall: &Shortfall) -> Result<(), Failure> {
        let mut until = Instant::now() + MAX_REPLICA_HOLD;
        while !Signal::wait_for_any(&[shortfall.ended()], until)
            && let Self::Two(timeout) = self
            && !timeout().is_zero()
        {
            until = Instant::now() + timeout().min(PRIMARY_POLL_INTERVAL);
        }
        shortfall.verdict()
    }
}

/// Tells an attempt whether its server is still worth waiting for.
pub(crate) trait Monitor {
    /// Fails if the server of `term` is known to have been replaced. This performs no I/O.
    fn check(&self, term: Term) -> Result<(), Failure>;

    /// Asks who the primary is, so that `check` knows of a failover that has happened by now.
    fn refresh(&self, budget: Budget) -> Result<(), Failure>;
}

/// Runs the transaction once, and leaves its connection fit for the next request.
pub(super) fn attempt(
    node: &Node,
    transaction: &Transaction,
    round_trips: RoundTrips<'_>,
    monitor: &dyn Monitor,
    budget: Budget,
) -> Result<Reply<Commit>, Failure> {
    let pool = &node.pool;
    let checkout = || overflow::checkout(pool, node.overflow.as_ref(), budget);
    match round_trips {
        RoundTrips::One => run_idempotent(pool, &mut checkout()?, budget, |connection| {
            read(connection, transaction, monitor, budget)
        }),
        RoundTrips::Two(timeout) => {
            let replicas = node.replicas.as_deref().filter(|_| !transaction.is_read());
            if let Some(replicas) = replicas {
                replicas.survey(pool, budget)?;
            }
            let wait = CommitWait {
                config: &pool.config,
                replicas,
                timeout,
                monitor,
            };
            prepare_and_commit(node, checkout()?, transaction, &wait, budget)
        }
    }
}

fn read(
    connection: &mut Connection,
    transaction: &Transaction,
    monitor: &dyn Monitor,
    budget: Budget,
) -> Result<Reply<Commit>, Failure> {
    assert!(transaction.is_read(), "a write must wait for its fences");
    let mut pipeline = transaction.prepare();
    let first_half = pipeline.len();
    for command in transaction.commit().cmd_iter() {
        pipeline.add_command(command.clone());
    }
    let mut replies = connection.send_pipeline(&pipeline, budget)?;
    let second_half = replies.split_off(first_half);
    let result = check_fences(connection, transaction, &replies).and_then(|broken_fence| {
        // This comes first, because a proxy that drops commands may misreport the fences too.
        let commit = interpret_commit(connection, transaction, second_half)?;
        Ok(broken_fence.map_or(commit, Commit::NotHeld))
    });
    clean_up(connection, result.as_ref(), budget);
    let commit = result?;
    // A replaced primary cannot tell whether the lock has been lost.
    monitor.check(connection.term())?;
    Ok(connection.reply(commit))
}

fn prepare_and_commit(
    node: &Node,
    mut pooled: Pooled,
    transaction: &Transaction,
    wait: &CommitWait<'_>,
    budget: Budget,
) -> Result<Reply<Commit>, Failure> {
    let prepared = run_idempotent(&node.pool, &mut pooled, budget, |connection| {
        if !transaction.is_read() && !honors_watch(connection, transaction.keys(), budget)? {
            return Err(ignored_watch(&connection.address()).into());
        }
        let replies = connection.send_pipeline(&transaction.prepare(), budget)?;
        check_fences(connection, transaction, &replies)
    });
    let connection = match pooled.managed.connection() {
        Ok(connection) => connection,
        // Connecting has failed, and `prepared` says why.
        Err(closed) => return Err(prepared.err().unwrap_or(closed)),
    };
    let result = prepared.and_then(|broken_fence| {
        // A commit on a replaced primary would be indeterminate, so it is not even sent.
        if let Err(failure) = wait.monitor.check(connection.term()) {
            return Err(failure.with_delivery(Delivery::NotApplied));
        }
        match broken_fence {
            Some(index) => Ok(connection.reply(Commit::NotHeld(index))),
            None => commit(connection, transaction, wait),
        }
    });
    clean_up(
        connection,
        result.as_ref().map(|reply| &reply.value),
        budget,
    );
    result
}

/// Leaves `connection` fit for the next request, or closes it.
fn clean_up(connection: &mut Connection, result: Result<&Commit, &Failure>, budget: Budget) {
    match result {
        // `EXEC` ends the `WATCH` and the `MULTI`, even if it aborts.
        Ok(Commit::Committed(_) | Commit::Unreplicated(_) | Commit::Aborted) => {}
        // A late reply to `EXEC` may be pending.
        Err(failure) if failure.delivery == Delivery::MaybeApplied => connection.close(),
        // The attempt may have stopped between `MULTI` and `EXEC`.
        Ok(Commit::NotHeld(_)) | Err(_) => connection.reset(budget),
    }
}

/// The wait for the replies to an `EXEC` and its `WAIT`. Giving up on those makes the outcome
/// indeterminate, so it can last much longer than an I/O timeout.
struct CommitWait<'a> {
    config: &'a NodeConfig,
    /// Set if the commit has to reach every replica that is in sync.
    replicas: Option<&'a Replicas>,
    timeout: CommitTimeout<'a>,
    monitor: &'a dyn Monitor,
}

impl CommitWait<'_> {
    /// Returns the timeout for a reply, from now.
    fn timeout(&self) -> Duration {
        (self.timeout)().max(self.config.timeouts.io)
    }

    /// Reads one reply. A server that has been replaced gets only one more I/O timeout.
    fn read(&self, connection: &mut Connection) -> Result<Value, Failure> {
        let began_at = Instant::now();
        let mut give_up_at = began_at + self.timeout();
        loop {
            let remaining = give_up_at.saturating_duration_since(Instant::now());
            if let Some(reply) = connection.read_within(remaining.min(PRIMARY_POLL_INTERVAL))? {
                return Ok(reply);
            }
            if remaining <= PRIMARY_POLL_INTERVAL {
                return Err(connection.time_out(give_up_at - began_at));
            }
            give_up_at = give_up_at.min(Instant::now() + self.timeout());
            // This may be the client's only request, so nothing else would notice a failover. If
            // nobody can say who the primary is, the reply is still worth waiting for.
            let next_refresh = give_up_at.min(Instant::now() + PRIMARY_POLL_INTERVAL);
            let budget = self.config.timeouts.budget().capped_at(next_refresh);
            let _ = self.monitor.refresh(budget);
            // In a planned failover, the old primary is about to reject the `EXEC`, which makes it
            // safe to repeat. If it commits instead, the caller's `Judge` distrusts that reply.
            if self.monitor.check(connection.term()).is_err() {
                give_up_at = give_up_at.min(Instant::now() + self.config.timeouts.io);
            }
            // A cancellation during the refresh must not wait for another interval.
            give_up_at = give_up_at.min(Instant::now() + self.timeout());
        }
    }

    /// Reads the reply to `wait`, which has been written.
    fn read_acks(&self, connection: &mut Connection, wait: &ReplicaWait) -> Result<Acks, Failure> {
        let written_at = Instant::now();
        let reply = self.read(connection).and_then(|reply| {
            let reply = reply.extract_error();
            reply.map_err(|error| connection.handle_error(error))
        });
        let result = wait.conclude(connection.endpoint(), written_at, reply);
        connection.close_if_malformed(result)
    }

    /// Returns how many replicas have the commit, given the result of a `pipelined` wait. Those that
    /// `min_replicas` requires get much longer than that took.
    fn replicate(
        &self,
        connection: &mut Connection,
        pipelined: Option<Result<Acks, Failure>>,
    ) -> Result<Option<Acks>, Failure> {
        match pipelined {
            Some(Err(failure)) if failure.error.kind() == ErrorKind::Replication => {}
            Some(result) => return result.map(Some),
            None => {}
        }
        let Some(wait) = ReplicaWait::for_minimum(self.config, self.timeout()) else {
            return Ok(None);
        };
        let sent = connection.write(&wait.encode());
        sent.map_err(|failure| failure.with_delivery(Delivery::MaybeApplied))?;
        self.read_acks(connection, &wait).map(Some)
    }
}

/// Makes the second round trip, and waits for the replicas if it commits a write.
fn commit(
    connection: &mut Connection,
    transaction: &Transaction,
    wait: &CommitWait<'_>,
) -> Result<Reply<Commit>, Failure> {
    let pipeline = transaction.commit();
    let for_all = |replicas: &Replicas| replicas.wait(connection.term(), wait.config.timeouts.io);
    let behind = wait.replicas.and_then(for_all);
    let mut bytes = pipeline.get_packed_pipeline();
    bytes.extend(behind.iter().flat_map(ReplicaWait::encode));
    connection.write(&bytes)?;
    let mut replies = Vec::new();
    for _ in 0..pipeline.len() {
        replies.push(wait.read(connection)?);
    }
    let pipelined = behind.map(|behind| wait.read_acks(connection, &behind));
    let commit = interpret_commit(connection, transaction, replies)?;
    if !matches!(commit, Commit::Committed(_)) || transaction.is_read() {
        return Ok(connection.reply(commit));
    }
    match wait.replicate(connection, pipelined) {
        Ok(acks) => Ok(Reply {
            acks,
            ..connection.reply(commit)
        }),
        Err(failure) if wait.config.min_replicas > 0 => {
            Ok(connection.reply(Commit::Unreplicated(failure)))
        }
        // The primary may have been replaced, so this is like a lost reply to the `EXEC`.
        Err(failure) => Err(failure),
    }
}
