//! Many processes use one lock. Some of them are killed or stopped, or have a bad connection. The history of all operations must be one
//! that the model of the lock allows, and no two holders that exclude each other may have believed in their lock at the same time.

// Some of these tests run only in CI, because the campaign uses the same locks.
#![cfg_attr(not(every_kind), allow(dead_code))]

pub(crate) mod crowd;
mod moves;
pub(crate) mod session;

use crate::history::{Call, Mode, Model, Op, Outcome};
use crowd::Crowd;

/// Counts the acquisitions and conversions that succeeded.
fn count(ops: &[Op], wanted: impl Fn(&Call) -> bool) -> usize {
    let done = |op: &&Op| op.is_granted() && wanted(&op.call);
    ops.iter().filter(done).count()
}

fn took(mode: Mode) -> impl Fn(&Call) -> bool {
    move |call| matches!(call, Call::Take { mode: m, .. } if *m == mode)
}

fn became(mode: Mode) -> impl Fn(&Call) -> bool {
    move |call| matches!(call, Call::Swap { mode: m, .. } if *m == mode)
}

/// Counts the acquisitions that have the fencing token of another one.
fn nested(ops: &[Op]) -> usize {
    let tokens = ops.iter().filter_map(|op| match (op.call, op.outcome) {
        (Call::Take { .. }, Outcome::Granted { token }) => Some(token),
        _ => None,
    });
    let mut tokens: Vec<u64> = tokens.collect();
    let all = tokens.len();
    tokens.sort_unstable();
    tokens.dedup();
    all - tokens.len()
}

#[test]
fn mutex_has_one_holder_and_rising_fencing_tokens() {
    let ops = Crowd::new("mutex").run();
    crowd::judge(&ops, Model::Fenced);
}

/// redisson#3712, #7251.
#[test]
fn reentrant_mutex_has_one_thread_and_one_token_a_hold() {
    let ops = Crowd::new("reentrant").run();
    assert!(nested(&ops) > 5, "{} nested", nested(&ops));
    crowd::judge(&ops, Model::Reentrant);
}

/// redisson#1104: dead, stopped and cancelled waiters let others in too early, or block them.
#[test]
fn fair_mutex_has_one_holder_while_waiters_leave() {
    let ops = Crowd::new("fair").run();
    crowd::judge(&ops, Model::Fenced);
}

/// redisson#891, #1604, #4217: the end of a reader ends the writer's lock.
#[test]
fn rw_lock_has_readers_or_one_writer() {
    let ops = Crowd::new("rw").run();
    for (what, n) in [
        ("reads", count(&ops, took(Mode::Shared))),
        ("writes", count(&ops, took(Mode::Exclusive))),
        ("downgrades", count(&ops, became(Mode::Shared))),
        ("nested reads", nested(&ops)),
    ] {
        assert!(n > 0, "no {what}");
    }
    crowd::judge(&ops, Model::RwLock);
}

/// redisson#2045, #5066: a crash loses permits, or adds some.
#[cfg(every_kind)]
#[test]
fn semaphore_never_grants_more_permits_than_its_limit() {
    let ops = Crowd::new("permits").run();
    crowd::judge(&ops, Model::Permits(session::LIMIT));
}

#[cfg(every_kind)]
#[test]
fn all_kinds_of_mutexes_exclude_each_other() {
    let ops = Crowd::new("mixed").run();
    crowd::judge(&ops, Model::Reentrant);
}

/// One of the servers loses its data.
#[cfg(every_kind)]
#[test]
fn mutex_of_a_quorum_has_one_holder_and_rising_fencing_tokens() {
    let ops = Crowd::at_quorum("mutex").run();
    crowd::judge(&ops, Model::Fenced);
}
