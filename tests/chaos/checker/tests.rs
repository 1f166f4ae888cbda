//! Controls on synthetic histories: every check can fail, and no exemption is wider than intended.

use rstest::rstest;
use test_support::secs;

use super::Violation::{self, *};
use super::{MAX_STALL, check};
use crate::chaos::history::Aftermath::{self, *};
use crate::chaos::history::Commit::{self, *};
use crate::chaos::history::Damage::{self, *};
use crate::chaos::history::Mode::{self, *};
use crate::chaos::history::{History, Loss, Operation, Time, micros};
use crate::chaos::worker::{BLOCKING_LOCK, TTL};

/// A guard that is granted at `start` and released at `end`.
fn op(lock: &str, start: Time, end: Time) -> Operation {
    Operation {
        owner: (start as usize, 0),
        lock: lock.to_owned(),
        token: token_at(start),
        invoked: start - 1,
        acquired: start,
        deadline: start + 50,
        releasing: Some(end),
        released: true,
        updated: end,
        read_at: start,
        ..Operation::default()
    }
}

fn token_at(time: Time) -> u64 {
    100 * time
}

fn loss(lock: &'static str, time: Time, damage: Damage) -> Option<Loss> {
    Some(Loss {
        locks: vec![lock],
        window: time - 1..time,
        max_token: token_at(time),
        damage,
        counter: 0,
    })
}

fn history(operations: &[Operation], loss: Option<Loss>) -> History {
    History {
        operations: operations.to_vec(),
        losses: loss.into_iter().collect(),
        ..History::default()
    }
}

fn violations(history: &History) -> Vec<Violation> {
    let found = check(history).violations.into_iter();
    found.map(|(violation, _)| violation).collect()
}

/// In histories this short, a single exemption exceeds the limit.
const EXCUSED: &[Violation] = &[TooManyUnchecked];

#[rstest]
#[case(Exclusive, Exclusive, 20, &[])]
#[case(Exclusive, Exclusive, 19, &[Overlap])]
#[case(Shared, Shared, 15, &[])]
#[case(Shared, Exclusive, 15, &[Overlap])]
#[case(Exclusive, Shared, 15, &[Overlap])]
#[case(Permits { count: 2, limit: 4 }, Permits { count: 2, limit: 4 }, 15, &[])]
#[case(Permits { count: 2, limit: 4 }, Permits { count: 3, limit: 4 }, 15, &[Overlap])]
#[case(Permits { count: 2, limit: 2 }, Permits { count: 2, limit: 4 }, 15, &[])]
#[case(Permits { count: 2, limit: 2 }, Permits { count: 1, limit: 2 }, 15, &[Overlap])]
#[case(Permits { count: 3, limit: 4 }, Permits { count: 2, limit: 2 }, 15, &[Overlap])]
fn conflicting_modes_must_not_overlap(
    #[case] first: Mode,
    #[case] second: Mode,
    #[case] start: Time,
    #[case] expected: &[Violation],
) {
    let mut ops = [op("a", 10, 20), op("a", start, 30)];
    (ops[0].mode, ops[1].mode) = (first, second);
    assert_eq!(violations(&history(&ops, None)), expected);
}

#[rstest]
#[case::killed(None, 60)]
#[case::paused(Some(90), 60)]
#[case::indeterminate_release(Some(30), 30)]
fn unreleased_lease_lasts_until_its_deadline(#[case] releasing: Option<Time>, #[case] end: Time) {
    let mut ops = [op("a", 10, 20), op("a", end, 99)];
    (ops[0].releasing, ops[0].released) = (releasing, false);
    assert_eq!(violations(&history(&ops, None)), []);
    ops[1].acquired -= 1;
    assert_eq!(violations(&history(&ops, None)), [Overlap]);
}

#[test]
fn tokens_must_increase_even_across_a_loss() {
    let mut ops = [op("a", 10, 20), op("a", 30, 40)];
    ops[0].token = token_at(31);
    for loss in [None, loss("a", 25, Everything)] {
        assert!(violations(&history(&ops, loss)).contains(&TokenOrder));
    }
}

#[test]
fn loss_does_not_excuse_a_lower_token() {
    let mut ops = [op("a", 10, 20), op("a", 30, 40)];
    ops[1].token = token_at(5);
    assert_eq!(
        violations(&history(&ops, loss("a", 25, Everything))),
        [TokenOrder, Overlap]
    );
}

#[rstest]
#[case::handoff(10, 1, false)]
#[case::last_handoff(10, 31, false)]
#[case::new_lease(10, 32, true)]
#[case::another_process(11, 1, true)]
fn only_a_local_handoff_continues_a_lost_lease(
    #[case] process: usize,
    #[case] offset: u64,
    #[case] is_reported: bool,
) {
    let mut ops = [op("a", 10, 30), op("a", 20, 50), op("a", 30, 40)];
    (ops[2].owner, ops[2].token) = ((process, 1), ops[0].token + offset);
    let found = violations(&history(&ops, loss("a", 15, Everything)));
    assert_eq!(found.contains(&TokenOrder), is_reported);
    assert_eq!(found.contains(&Overlap), is_reported);
}

#[test]
fn only_nested_guards_share_a_token() {
    let mut ops = [op("a", 10, 20), op("a", 10, 15)];
    assert_eq!(violations(&history(&ops, None)), [TokenReuse, Overlap]);
    ops[1].nested = true;
    assert_eq!(violations(&history(&ops, None)), []);
    ops[1].token += 1;
    assert_eq!(violations(&history(&ops, None)), [TokenReuse]);
}

#[rstest]
#[case::while_held(loss("a", 15, Everything), EXCUSED)]
#[case::after_the_overlap(loss("a", 25, Everything), &[Overlap, TooManyUnchecked])]
#[case::while_waiting(loss("a", 5, Everything), &[Overlap])]
#[case::after_release(loss("a", 45, Everything), &[Overlap])]
#[case::on_another_shard(loss("b", 15, Everything), &[Overlap])]
fn loss_excuses_only_its_holders(#[case] loss: Option<Loss>, #[case] expected: &[Violation]) {
    let mut ops = [op("a", 10, 30), op("a", 20, 40)];
    (ops[0].invoked, ops[1].invoked) = (1, 1);
    assert_eq!(violations(&history(&ops, loss)), expected);
}

#[rstest]
#[case::newcomer_came_first(Granted, Everything, 20, false, EXCUSED)]
#[case::protected(Protected, Everything, 30, true, &[])]
#[case::overlap_despite_protection(Protected, Everything, 20, true, &[Overlap])]
#[case::next_holder_is_not_told(Protected, Everything, 30, false, &[UnreportedLoss])]
#[case::left_free(Free, Everything, 30, false, &[Unprotected, TooManyUnchecked])]
#[case::ended_by_a_clock_step(Free, Leases, 20, false, EXCUSED)]
fn renewal_protects_a_forgotten_lock(
    #[case] aftermath: Aftermath,
    #[case] damage: Damage,
    #[case] next_start: Time,
    #[case] follows_failure: bool,
    #[case] expected: &[Violation],
) {
    let mut ops = [op("a", 10, 30), op("a", next_start, 40)];
    ops[0].aftermath = Some(aftermath);
    ops[1].follows_failure = follows_failure;
    assert_eq!(violations(&history(&ops, loss("a", 15, damage))), expected);
}

#[test]
fn loss_excuses_neither_a_stale_write_nor_a_renewal() {
    let mut history = history(
        &[op("a", 10, 50), op("a", 20, 30)],
        loss("a", 15, Everything),
    );
    history.operations[1].version = Some(1);
    assert_eq!(violations(&history), EXCUSED);
    history.operations[0].version = Some(2);
    history.operations[0].deadline = 16 + micros(TTL);
    assert_eq!(violations(&history)[..2], [StaleWrite, UndetectedLoss]);
}

#[rstest]
#[case("a", 1, 20)]
#[case(BLOCKING_LOCK, 8, 27)]
fn limits_follow_the_ttl_of_the_lock(
    #[case] lock: &'static str,
    #[case] ttl: u64,
    #[case] max_stall: u64,
) {
    for excess in [0, 1] {
        let mut history = history(&[op(lock, 10, 20)], loss(lock, 15, Everything));
        history.operations[0].deadline = 15 + micros(secs(ttl)) + excess;
        history.faults_ended = 20 + micros(secs(max_stall)) + excess;
        history.calm.push(0..history.faults_ended);
        let found = violations(&history);
        assert_eq!(found.contains(&UndetectedLoss), excess > 0);
        assert_eq!(found.contains(&Stall), excess > 0);
    }
}

#[test]
fn at_most_a_tenth_of_each_workload_is_unchecked() {
    let series = |lock| (1..=10).map(move |n| op(lock, 10 * n, 10 * n + 5));
    let ops: Vec<_> = series("a").chain(series("b")).collect();
    let mut history = history(&ops, loss("b", 12, Leases));
    assert_eq!(violations(&history), []);
    history.operations.pop();
    assert_eq!(violations(&history), [TooManyUnchecked]);
}

#[rstest]
#[case::next_occurrence(8, 30, None, &[])]
#[case::overlapping_runs(8, 15, None, &[Overlap])]
#[case::same_occurrence(7, 30, None, &[RepeatedJob])]
#[case::earlier_occurrence(6, 30, None, &[RepeatedJob])]
#[case::unreplicated(7, 30, loss("job", 25, WritesSince(19)), EXCUSED)]
#[case::replicated(7, 30, loss("job", 25, WritesSince(21)), &[RepeatedJob])]
#[case::confirmed_by_a_replaced_primary(7, 30, loss("job", 20, Leases), &[RepeatedJob, TooManyUnchecked])]
#[case::deleted_lock(7, 30, loss("job", 25, Leases), &[RepeatedJob])]
#[case::earlier_loss(7, 30, loss("job", 5, Everything), &[RepeatedJob])]
#[case::later_loss(7, 30, loss("job", 45, Everything), &[RepeatedJob])]
fn completed_job_must_not_run_again(
    #[case] occurrence: u64,
    #[case] start: Time,
    #[case] loss: Option<Loss>,
    #[case] expected: &[Violation],
) {
    let mut ops = [op("job", 10, 20), op("job", start, 40)];
    (ops[0].occurrence, ops[0].completed) = (Some(7), true);
    ops[1].occurrence = Some(occurrence);
    assert_eq!(violations(&history(&ops, loss)), expected);
}

#[test]
fn only_completed_jobs_count_as_progress() {
    let mut history = history(&[op("job", 10, MAX_STALL)], None);
    history.calm = vec![0..MAX_STALL, 8 * MAX_STALL..8 * MAX_STALL + 1];
    history.faults_ended = 9 * MAX_STALL;
    assert_eq!(violations(&history), [Stall]);
    history.operations[0].completed = true;
    assert_eq!(violations(&history), []);
}

#[rstest]
#[case::in_time(|_: &mut History| {}, &[])]
#[case::late(|it: &mut History| it.operations[1].acquired += 1, &[NoRecovery])]
#[case::late_under_load(|it: &mut History| {
    it.operations[1].acquired += 1;
    it.calm[0].start += 1;
}, &[])]
#[case::never(|it: &mut History| it.operations.truncate(1), &[NoRecovery])]
#[case::failed(|it: &mut History| it.operations[1].released = false, &[NoRecovery])]
#[case::begun_earlier(|it: &mut History| it.operations[1].invoked = 9, &[NoRecovery])]
#[case::another_thread(|it: &mut History| it.operations[1].owner.1 = 1, &[NoRecovery])]
fn every_thread_must_acquire_after_the_faults(
    #[case] change: fn(&mut History),
    #[case] expected: &[Violation],
) {
    let ops = [op("a", 20, 30), op("a", MAX_STALL + 10, MAX_STALL + 20)];
    let mut history = history(&ops, None);
    history.survivors = ops.iter().map(|op| op.owner).collect();
    history.faults_ended = 10;
    history.calm.push(10..2 * MAX_STALL);
    change(&mut history);
    assert_eq!(violations(&history), expected);
}

/// Each letter is a turn of that worker, who calls again as soon as it has released the lock. It is
/// uppercase if the worker saw all others in the queue.
#[rstest]
#[case::fifo("ABCABCABCABCABCabc", &[])]
#[case::at_the_limit("ABABABABc", &[])]
#[case::last_waiter_first("ABABABABAc", &[Overtaken])]
#[case::barging("AAAAAb", &[Overtaken])]
#[case::served_before("ABCABABABABAc", &[Overtaken])]
#[case::not_yet_queued("ababababABc", &[])]
fn queued_waiter_must_not_be_overtaken_repeatedly(
    #[case] turns: &str,
    #[case] expected: &[Violation],
) {
    let mut invoked = [1; 3];
    let mut ops = Vec::new();
    for (turn, letter) in (1..).zip(turns.bytes()) {
        let worker = usize::from(letter.to_ascii_lowercase() - b'a');
        ops.push(Operation {
            owner: (worker, 0),
            invoked: invoked[worker],
            saw_full_queue: letter.is_ascii_uppercase(),
            ..op("queue:mutex", 10 * turn, 10 * turn + 5)
        });
        invoked[worker] = 10 * turn + 6;
    }
    assert_eq!(violations(&history(&ops, None)), expected);
}

#[rstest]
#[case::exact((1, Acknowledged), 2, None, &[])]
#[case::indeterminate_applied((1, Indeterminate), 2, None, &[])]
#[case::indeterminate_dropped((1, Indeterminate), 1, None, &[])]
#[case::stale_read((0, Acknowledged), 1, None, &[LostUpdate])]
#[case::counter_too_low((1, Acknowledged), 1, None, &[LostUpdate])]
#[case::counter_too_high((1, Indeterminate), 3, None, &[PhantomUpdate])]
#[case::rejected_but_applied((1, Rejected), 2, None, &[PhantomUpdate])]
#[case::flushed((0, Acknowledged), 1, Some((25, Everything, 0)), &[])]
#[case::survives_flush((1, Acknowledged), 2, Some((25, Everything, 0)), &[PhantomUpdate])]
#[case::concurrent_flush((1, Acknowledged), 0, Some((40, Everything, 0)), EXCUSED)]
#[case::lost_after_flush((0, Acknowledged), 0, Some((25, Everything, 0)), &[LostUpdate])]
#[case::unreplicated((0, Acknowledged), 1, Some((25, WritesSince(5), 0)), &[])]
#[case::replicated((0, Acknowledged), 1, Some((25, WritesSince(5), 1)), &[LostUpdate])]
#[case::read_before_failover((1, Acknowledged), 2, Some((35, WritesSince(5), 2)), EXCUSED)]
#[case::commit_after_failover((1, Acknowledged), 2, Some((35, WritesSince(5), 1)), EXCUSED)]
#[case::confirmed_by_a_replaced_primary((0, Acknowledged), 1, Some((15, Leases, 0)), &[LostUpdate, TooManyUnchecked])]
#[case::deleted_lock((0, Acknowledged), 1, Some((25, Leases, 0)), &[LostUpdate])]
fn counter_must_match_the_commits(
    #[case] second: (u64, Commit),
    #[case] counter: u64,
    #[case] fault: Option<(Time, Damage, u64)>,
    #[case] expected: &[Violation],
) {
    let mut ops = [op("transaction", 10, 20), op("transaction", 30, 40)];
    (ops[0].increment, ops[1].increment) = (Some((0, Acknowledged)), Some(second));
    let mut history = history(&ops, None);
    if let Some((time, damage, surviving)) = fault {
        history.losses.extend(loss("transaction", time, damage));
        history.losses[0].counter = surviving;
    }
    history.counter = counter;
    assert_eq!(violations(&history), expected);
}
