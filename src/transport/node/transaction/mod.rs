//! One attempt at a transaction on one node.
//!
//! An attempt takes two round trips, which a [`Watched`] builds. The first watches and checks its
//! conditions, and contains none of the application's commands, so it is safe to repeat. The second
//! contains those commands and `EXEC`, and is sent at most once. A read may [combine](RoundTrips)
//! the two.
//!
//! `WATCH` and `MULTI` belong to the socket, so both round trips have to use the same one.
//!
//! A write often follows a read. A read therefore checks its conditions last, and returns its socket
//! to the pool inside the `MULTI`. A write with the same conditions that gets this socket skips its
//! first round trip. That is as safe as making it, because the `WATCH` has been in force ever since
//! the check. The socket is not reserved for that write, or slow callers would starve the pool.
//!
//! A single command without conditions needs neither `WATCH` nor `MULTI` to be correct. Its first
//! round trip only shows that the socket works, so one that has just worked goes without.
//!
//! A single write still has its `MULTI`, which tells a rejection from an error that a script makes
//! up. A single read omits it, because it can always be repeated, and so works behind any proxy.

mod lone;
mod replies;
mod watch;

use std::mem;
use std::ops::ControlFlow::{self, Break, Continue};
use std::time::{Duration, Instant};

pub(crate) use self::replies::Commit;
use self::replies::{
    check_accepted, check_conditions, check_multi, interpret_commit, remove_probe,
};
pub(super) use self::watch::honors_watch;
use super::confirmation::{Operation, Reply, Stakes};
use super::hold::Hold;
use super::replica_wait::ReplicaWait;
use super::replicas::{Replicas, probe_write, question};
use super::request::Request;
use super::routing::Addressing;
use super::{Node, direct, lookup, overflow, preparation};
use crate::error::{Delivery, Error, ErrorKind};
use crate::timing::MAX_REPLICA_HOLD;
use crate::transport::command::Watched;
use crate::transport::connection::{Capability, Connection, OpenTransaction};
use crate::transport::replication::Acks;
use crate::transport::{Budget, Failure, Scope};

/// Returns how long the caller still waits for an `EXEC` that has been sent. A cancellation can
/// shorten that at any time. The `EXEC` gets at least one I/O timeout.
type CommitTimeout<'a> = &'a dyn Fn() -> Duration;

/// How an attempt has ended, and the result of the `WAIT` behind its commit.
type Outcome = (Commit, Option<Result<Acks, Failure>>);

/// What has become of the `MULTI` that ends the first half.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Multi {
    Accepted,
    Unsent,
    /// The command goes by itself.
    Omitted,
}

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

/// The verdict on a commit that replicas lack is awaited for as long as the commit itself.
impl Hold for RoundTrips<'_> {
    fn time_left(&self, waited: Duration) -> Duration {
        let at_least = MAX_REPLICA_HOLD.saturating_sub(waited);
        match self {
            Self::One => at_least,
            Self::Two(timeout) => at_least.max(timeout()),
        }
    }
}

impl Operation for dyn Watched + '_ {
    type Reply = Commit;

    fn stakes(&self, commit: &Commit) -> Stakes<'_> {
        let has_run = matches!(commit, Commit::Committed(_) | Commit::Unreplicated(_));
        Stakes {
            written: (has_run && !self.is_read()).then(|| self.keys()),
            replicas: match commit {
                Commit::Committed(_) if !self.is_read() => Scope::All,
                _ => Scope::None,
            },
            is_durable: has_run && self.is_durable(),
            is_tracked: false,
        }
    }
}

impl Node {
    /// Runs `transaction` once, and leaves its connection fit for the next request.
    pub(in crate::transport) fn transact(
        &self,
        transaction: &dyn Watched,
        addressing: Addressing,
        round_trips: RoundTrips<'_>,
        mut budget: Budget,
    ) -> Result<Reply<Commit>, Failure> {
        if !transaction.is_read() {
            let checkout = || Ok((&self.pool, self.pool.checkout(budget)?));
            budget = self.replicas.survey(checkout, budget)?;
        }
        let mut pooled = overflow::checkout(&self.pool, self.overflow.as_ref(), budget)?;
        // The first round trip can be repeated, so it needs no `PING`, and it acquires nothing.
        let is_lookup = transaction.is_read() && !transaction.is_conditional();
        let RoundTrips::Two(timeout) = round_trips else {
            let mut is_retry = false;
            return direct::run_idempotent(&self.endpoint, budget, || {
                preparation::prepare(&self.pool, &mut pooled, false, || None, budget)?;
                if mem::replace(&mut is_retry, true) && is_lookup {
                    lookup::check_role(&self.pool, &mut pooled, budget)?;
                }
                let connection = pooled.managed.connection()?;
                if is_lookup && transaction.is_single() {
                    let commit = lone::read(connection, transaction, addressing, budget)?;
                    return Ok(Reply::new(commit, connection.term(), None, budget));
                }
                let result = read(connection, transaction, budget);
                finish(connection, result, budget)
            });
        };
        let prepared = direct::run_idempotent(&self.endpoint, budget, || {
            preparation::prepare(&self.pool, &mut pooled, false, || None, budget)?;
            if is_lookup {
                lookup::check_role(&self.pool, &mut pooled, budget)?;
                if transaction.is_single() {
                    return Ok(Continue(Multi::Omitted));
                }
            }
            prepare(
                pooled.managed.connection()?,
                transaction,
                &self.replicas,
                budget,
            )
        });
        let connection = match pooled.managed.connection() {
            Ok(connection) => connection,
            // Connecting has failed, and `prepared` says why.
            Err(closed) => return Err(prepared.err().unwrap_or(closed)),
        };
        let commit = |connection: &mut Connection, multi| {
            self.commit(connection, transaction, addressing, multi, timeout, budget)
        };
        let mut multi = Multi::Accepted;
        let mut result = prepared.and_then(|prepared| match prepared {
            Break(refusal) => Ok((refusal, None)),
            Continue(prepared) => {
                multi = prepared;
                commit(connection, multi)
            }
        });
        if multi != Multi::Omitted && lone::may_succeed(transaction, &result) {
            multi = Multi::Omitted;
            result = commit(connection, multi);
        }
        match result {
            // There is no transaction to end.
            Err(failure) if multi == Multi::Omitted && failure.delivery == Delivery::NotApplied => {
                Err(failure)
            }
            result => finish(connection, result, budget),
        }
    }

    /// Makes the second round trip, and waits for the replicas if it commits a write.
    ///
    /// This never calls `Request::prepare_resend`, so the `EXEC` is sent at most once.
    fn commit(
        &self,
        connection: &mut Connection,
        transaction: &dyn Watched,
        addressing: Addressing,
        multi: Multi,
        timeout: CommitTimeout<'_>,
        budget: Budget,
    ) -> Result<Outcome, Failure> {
        let primacy = &self.replicas.primacy;
        let term = connection.term();
        // A commit on a replaced primary would be indeterminate, so it is not even sent. If the first
        // round trip has met a dead socket, only a count may reveal that.
        let checked = self
            .replicas
            .ensure_counted(budget)
            .and_then(|_| primacy.check(term));
        checked.map_err(|failure| failure.with_delivery(Delivery::NotApplied))?;

        // Giving up on a reply makes the outcome indeterminate, so each gets a long time. In a
        // planned failover, the old primary is about to reject the `EXEC`, which makes it safe to
        // repeat, so even a replaced server gets one more I/O timeout.
        let io = if transaction.is_read() {
            budget.io_timeout().max(connection.min_timeout())
        } else {
            self.pool.config.timeouts.io
        };
        let timeout = || timeout().max(io);
        let read = |connection: &mut Connection, _| {
            let limit = timeout();
            let receive = |timeout| connection.read_within(timeout).transpose();
            let reply = primacy.await_reply(term, timeout, io, receive);
            reply.unwrap_or_else(|| Err(connection.time_out(limit)))
        };
        let scope = if transaction.is_read() {
            Scope::None
        } else {
            Scope::All
        };
        let mut request = Request::new(redis::pipe(), budget);
        if multi == Multi::Unsent {
            transaction.prepare(&mut request.commands);
        }
        let wait = self.replicas.wait(scope, false, term, io);
        // `WAIT` covers only what precedes this socket's last write, and a script may write
        // nothing:
        //
        // 1. A script commits, but its reply is lost, and no replica has it yet.
        // 2. The caller starts over on another socket, where the script finds its work done.
        //
        // Without a probe, step 2 would confirm work that a failover can still undo. Under a lock,
        // the acquire of step 2 serves the same purpose. The probe is part of the transaction, so
        // a migrating slot or an ACL that refuses its key aborts the commit too.
        let has_probe =
            wait.as_ref().is_some_and(ReplicaWait::waits) && !transaction.is_conditional();
        if has_probe {
            let key = transaction.keys().probe();
            request.commands.add_command(probe_write(&key));
        }
        if multi == Multi::Omitted {
            lone::add(transaction, addressing, &mut request.commands);
        } else {
            transaction.commit(&mut request.commands);
        }
        direct::send_with(connection, &mut request, wait, read);
        let mut replies = request.take_replies()?;
        if multi == Multi::Unsent {
            check_multi(connection, replies.remove(0))?;
        }
        let mut commit = if multi == Multi::Omitted {
            lone::interpret(connection, transaction, addressing, replies)?
        } else {
            interpret_commit(connection, transaction, replies)?
        };
        if has_probe {
            commit = remove_probe(connection, commit);
        }
        if !matches!(commit, Commit::Committed(_)) {
            return Ok((commit, None));
        }

        // The replicas that `min_replicas` requires get much longer than that first `WAIT` took.
        if let Some(Err(failure)) = &request.acks
            && failure.error.kind() == ErrorKind::Replication
        {
            request.commands.clear();
            let wait = self.replicas.wait(Scope::Minimum, false, term, timeout());
            direct::send_with(connection, &mut request, wait, read);
        }
        match request.acks {
            Some(Err(failure)) if self.pool.config.min_replicas > 0 => {
                Ok((Commit::Unreplicated(failure), None))
            }
            acks => Ok((commit, acks)),
        }
    }
}

/// Makes the first round trip if that is needed. Breaks with the end of an attempt that must not
/// commit.
fn prepare(
    connection: &mut Connection,
    transaction: &dyn Watched,
    replicas: &Replicas,
    budget: Budget,
) -> Result<ControlFlow<Commit, Multi>, Failure> {
    let needs_watch = transaction.is_conditional() && !transaction.is_read();
    if needs_watch && !honors_watch(connection, transaction.keys(), budget)? {
        return Err(Error::ignored_watch(&connection.address()).into());
    }
    let has_survey = replicas.take_survey();
    let needs_multi = transaction.is_conditional() || !transaction.is_single();
    // A write that has been sent is awaited regardless of the caller's time limit. One who has
    // little time therefore finds out first whether the server still answers.
    let has_time = budget.began_with_full_io_timeout();
    if !needs_multi && !has_survey && has_time && connection.has_just_worked() {
        return Ok(Continue(Multi::Unsent));
    }
    let mut commands = redis::pipe();
    if has_survey {
        commands.add_command(question(&replicas.primacy.endpoint));
    }
    transaction.prepare(&mut commands);
    // The same request can ask about another holder, so the replies have to be judged again.
    let suits = |open: &OpenTransaction| {
        open.request == commands.get_packed_pipeline()
            && transaction.unmet_condition(&open.replies).is_none()
    };
    if connection.resume(suits) {
        return Ok(Continue(Multi::Accepted));
    }
    let asked_at = Instant::now();
    let mut replies = connection.send_pipeline(&commands, budget)?;
    if has_survey {
        replicas.record_answer(connection.term(), asked_at, Ok(&replies.remove(0)));
    }
    let refusal = check_conditions(connection, transaction, &replies)?;
    Ok(refusal.map_or(Continue(Multi::Accepted), Break))
}

/// Makes both round trips as one, in reverse order. An owner never gets back a lock that it has
/// lost, so a fence that holds after the read has also held during it.
fn read(
    connection: &mut Connection,
    transaction: &dyn Watched,
    budget: Budget,
) -> Result<Outcome, Failure> {
    assert!(transaction.is_read(), "a write must wait for its fences");
    if !transaction.is_conditional() {
        return look_up(connection, transaction, budget);
    }
    let mut first_half = redis::pipe();
    transaction.prepare(&mut first_half);
    // A write can follow only if the server honors `WATCH`, which the client's first write tests.
    let stays_open = connection.has(Capability::Watch) == Some(true);

    let mut commands = redis::pipe();
    transaction.commit(commands.cmd("MULTI"));
    let read_len = commands.len();
    transaction.prepare(&mut commands);
    if !stays_open {
        commands.cmd("EXEC");
    }
    let mut results = connection.send_pipeline(&commands, budget)?;
    let mut replies = results.split_off(read_len);
    replies.truncate(first_half.len());

    check_accepted(connection, transaction, &[results.remove(0)])?;
    let refusal = check_conditions(connection, transaction, &replies)?;
    // This comes first, because a proxy that drops commands may misreport the fences too.
    let commit = interpret_commit(connection, transaction, results)?;
    if stays_open {
        connection.leave_open(first_half.get_packed_pipeline(), replies);
    }
    Ok((refusal.unwrap_or(commit), None))
}

/// Makes a read without conditions.
fn look_up(
    connection: &mut Connection,
    transaction: &dyn Watched,
    budget: Budget,
) -> Result<Outcome, Failure> {
    let mut commands = redis::pipe();
    transaction.commit(commands.cmd("MULTI"));
    let mut results = lookup::send(connection, &commands, budget)?;
    check_accepted(connection, transaction, &[results.remove(0)])?;
    Ok((interpret_commit(connection, transaction, results)?, None))
}

/// Leaves `connection` fit for the next request or closes it, and seals the `result`.
fn finish(
    connection: &mut Connection,
    result: Result<Outcome, Failure>,
    budget: Budget,
) -> Result<Reply<Commit>, Failure> {
    connection.free_buffer();
    match &result {
        // `EXEC` ends the `WATCH` and the `MULTI`, even if it aborts. The next request sends one
        // if a read has left its transaction open.
        Ok((Commit::Committed(_) | Commit::Unreplicated(_) | Commit::Aborted, _)) => {}
        // A late reply to `EXEC` may be pending.
        Err(failure) if failure.delivery == Delivery::MaybeApplied => connection.close(),
        // The attempt may have stopped between `MULTI` and `EXEC`.
        Ok((Commit::Unmet(_), _)) | Err(_) => connection.reset(budget),
    }
    result.map(|(commit, acks)| Reply::new(commit, connection.term(), acks, budget))
}
