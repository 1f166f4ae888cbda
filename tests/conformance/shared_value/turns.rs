//! The threads of one client share a *turn*: one acquire, followed by a store for each of them.
//!
//! A thread that has another queued behind it submits its store without a release, hands the lease
//! and the new value on, and only then awaits its reply. Each test stops the first update in its
//! closure until the others have queued, which fixes the order of the turn.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::thread::JoinHandle;

use crossbeam_channel::{Receiver, Sender, TryRecvError, bounded};
use leasehold::testing::queued;

use self::Step::{Fail, Panic, Read, Write};
use super::*;

/// The value before each test's first update.
const INITIAL: &str = "initial";
/// What another program writes, without taking the lock.
const OUTSIDE: &str = "outside";
/// The most updates that one acquire serves.
const MAX_TURN: u32 = 32;

/// An update on another thread. It returns the value that its closure was given.
type Update = JoinHandle<Result<String>>;

/// What the closure of an update does.
#[derive(Clone, Copy, Debug)]
enum Step {
    Write(&'static str),
    Read,
    /// Changes the value, and then returns an error of its own.
    Fail,
    Panic,
}

enum Abort {
    Closure { seen: String },
    Library(leasehold::Error),
}

impl From<leasehold::Error> for Abort {
    fn from(error: leasehold::Error) -> Self {
        Self::Library(error)
    }
}

impl Step {
    /// Runs an update that calls `on_entry` first. Only the library's errors count as errors.
    fn run(self, value: &SharedValue<String>, on_entry: impl FnOnce()) -> Result<String> {
        let result = value.try_update(|text| {
            on_entry();
            match self {
                Write(new) => Ok(mem::replace(text, new.into())),
                Read => Ok(text.clone()),
                Fail => Err(Abort::Closure {
                    seen: mem::replace(text, "failed".into()),
                }),
                Panic => {
                    *text = "panicked".into();
                    resume_unwind(Box::new(()))
                }
            }
        });
        match result {
            Ok(seen) | Err(Abort::Closure { seen }) => Ok(seen),
            Err(Abort::Library(error)) => Err(error),
        }
    }
}

/// An update that stops at the start of its closure.
struct Paused {
    update: Update,
    entered: Receiver<()>,
    /// Dropping this resumes the closure.
    _resume: Sender<()>,
}

impl Paused {
    fn spawn(value: SharedValue<String>, step: Step) -> Self {
        let (enter, entered) = bounded(1);
        let (_resume, resumed) = bounded(0);
        let pause = move || {
            let _ = enter.send(());
            let _ = resumed.recv();
        };
        Self {
            update: thread::spawn(move || step.run(&value, pause)),
            entered,
            _resume,
        }
    }

    #[track_caller]
    fn wait_for_closure(&self) {
        eventually("the closure is called", || !self.entered.is_empty());
    }

    /// Waits until the closure has been called, and lets it continue.
    #[track_caller]
    fn resume(self) -> Update {
        self.wait_for_closure();
        self.update
    }
}

struct Fixture<T = Standalone> {
    servers: T,
    client: Client,
    value: SharedValue<String>,
}

impl Fixture {
    fn start() -> Self {
        Self::on(Standalone::start())
    }
}

impl<T: Topology> Fixture<T> {
    fn on(servers: T) -> Self {
        let client = client_with_long_timeouts(servers.builder().local_handoff(HOUR));
        Self::with_client(servers, client)
    }

    fn with_client(servers: T, client: Client) -> Self {
        load_scripts(&mut servers.connection(), &["value/"]);
        let value = client.shared_value(NAME);
        value.set(&INITIAL.to_owned()).unwrap();
        servers.proxy().reset_counts();
        Self {
            servers,
            client,
            value,
        }
    }

    fn proxy(&self) -> &Proxy {
        self.servers.proxy()
    }

    /// Starts a turn, and returns once its first update is in its closure.
    fn begin(&self, step: Step) -> Paused {
        let first = Paused::spawn(self.value.clone(), step);
        first.wait_for_closure();
        first
    }

    /// Calls `spawn`, and returns once the thread that it starts is at the back of the queue.
    fn enqueue<R>(&self, spawn: impl FnOnce(SharedValue<String>) -> R) -> R {
        let ahead = queued(&self.client);
        let spawned = spawn(self.value.clone());
        eventually("the thread queues", || queued(&self.client) > ahead);
        spawned
    }

    fn queue(&self, step: Step) -> Update {
        self.enqueue(|value| thread::spawn(move || step.run(&value, || {})))
    }

    fn queue_paused(&self, step: Step) -> Paused {
        self.enqueue(|value| Paused::spawn(value, step))
    }

    fn stored(&self) -> Option<String> {
        stored(&self.servers).map(|json| serde_json::from_str(&json).unwrap())
    }

    #[track_caller]
    fn wait_until_stored(&self, text: &str) {
        eventually("the store is applied", || {
            self.stored().as_deref() == Some(text)
        });
    }

    fn write_outside(&self) {
        let command = format!("SET {NAME} \"{OUTSIDE}\"");
        self.servers.node().query::<()>(&command);
    }

    /// Asserts that the lock has been released, and that the value is `expected`.
    #[track_caller]
    fn assert_ends_with(&self, expected: &str) {
        assert_eq!(self.stored().as_deref(), Some(expected));
        assert!(self.client.flush(TIMEOUT));
        assert!(is_free(&self.value));
    }
}

/// Matches the store that writes `text`.
fn store_of(text: &str) -> impl Matcher + use<> {
    let json = serde_json::to_vec(text).unwrap();
    move |request: &Request| is_store(request) && request.args.contains(&json)
}

/// Asserts that `update` succeeds, and that its closure was given `expected`.
#[track_caller]
fn assert_saw(update: Update, expected: &str) {
    assert_eq!(join_thread(update).unwrap(), expected);
}

#[track_caller]
fn assert_fails(update: Update, kind: ErrorKind) {
    let error = assert_err(join_thread(update), kind);
    assert!(!error.is_indeterminate(), "{error:?}");
}

#[apply(deployments)]
fn next_closure_runs_before_the_first_store_has_its_reply(servers: impl Topology) {
    let fixture = Fixture::on(servers);
    let reply = fixture.proxy().once(store_of("a"), Action::WithholdReply);
    let first = fixture.begin(Write("a"));
    let second = fixture.queue_paused(Write("b"));

    let first = first.resume();
    assert!(reply.wait_hit(TIMEOUT));
    second.wait_for_closure();
    assert!(!first.is_finished());
    assert_eq!(fixture.proxy().count(is_acquire), 1);

    reply.remove();
    assert_saw(first, INITIAL);
    assert_saw(second.resume(), "a");
    fixture.assert_ends_with("b");
}

#[apply(deployments)]
fn turn_makes_one_acquire_and_one_store_for_each_thread(servers: impl Topology) {
    let fixture = Fixture::on(servers);
    let texts = ["a", "b", "c", "d", "e", "f", "g", "h"];
    let mut updates = vec![fixture.begin(Write(texts[0]))];
    for text in &texts[1..] {
        updates.push(fixture.queue_paused(Write(text)));
    }

    // A store that overtook its predecessor would be sent twice, so each waits for the one before.
    let mut previous = INITIAL;
    for (update, text) in updates.into_iter().zip(texts) {
        assert_saw(update.resume(), previous);
        previous = text;
    }

    let is_read = |request: &Request| ["GET", "WATCH", "MULTI"].contains(&request.name());
    assert_eq!(fixture.proxy().count(is_acquire), 1);
    assert_eq!(fixture.proxy().count(is_store), texts.len());
    assert_eq!(fixture.proxy().count(is_release), 0);
    assert_eq!(fixture.proxy().count(is_read), 0);
    fixture.assert_ends_with("h");
}

/// The first store is applied, but has no result while its retries are rejected. A withheld reply
/// would prove nothing, because it also holds up the second update's replies on that connection.
#[rstest]
#[case::write(Write("b"), "b")]
#[case::unchanged(Read, "a")]
#[case::closure_error(Fail, "a")]
fn no_result_is_returned_before_that_of_the_predecessor(#[case] step: Step, #[case] last: &str) {
    let fixture = Fixture::start();
    let proxy = fixture.proxy();
    let lost = proxy.once(store_of("a"), Action::DisconnectBeforeReply);
    let outage = proxy.always(store_of("a"), Action::Reject);
    let first = fixture.begin(Write("a"));
    let second = fixture.queue_paused(step);

    let first = first.resume();
    assert!(outage.wait_hit(TIMEOUT));
    assert_eq!(lost.hits(), 1);
    let second = second.resume();
    fixture.wait_until_stored(last);
    // The second update needs at most one more round trip, and these retries span two.
    assert!(outage.wait_hits(outage.hits() + 3, TIMEOUT));
    assert!(!second.is_finished(), "the call has returned too early");

    outage.remove();
    assert_saw(first, INITIAL);
    assert_saw(second, "a");
    fixture.assert_ends_with(last);
}

/// The second update restores the initial value, so the third finds the very bytes that it expects.
/// Only its place in the turn can hold it back.
#[test]
fn stores_that_overtake_a_dropped_request_are_applied_in_order() {
    let fixture = Fixture::start();
    let dropped = fixture.proxy().once(store_of("a"), Action::DropRequest);
    let executed = fixture.servers.watch(is_store);
    let first = fixture.begin(Write("a"));
    let second = fixture.queue(Write(INITIAL));
    let third = fixture.queue(Write("c"));

    let first = first.resume();
    assert!(dropped.wait_hit(TIMEOUT));
    assert!(executed.wait_hits(2, TIMEOUT));
    assert_eq!(fixture.stored().unwrap(), INITIAL);
    assert!(fixture.servers.exists(LOCK_KEY));

    fixture.proxy().disconnect_all();
    assert_saw(first, INITIAL);
    assert_saw(second, "a");
    assert_saw(third, INITIAL);
    fixture.assert_ends_with("c");
}

#[test]
fn retry_waits_for_the_result_of_the_predecessor() {
    let fixture = Fixture::start();
    let outage = fixture.proxy().always(store_of("a"), Action::Reject);
    let overtaking = fixture.servers.watch(store_of("b"));
    let first = fixture.begin(Write("a"));
    let second = fixture.queue(Write("b"));

    let first = first.resume();
    assert!(overtaking.wait_hit(TIMEOUT));
    assert!(outage.wait_hits(outage.hits() + 2, TIMEOUT));
    assert_eq!(overtaking.hits(), 1);
    assert_eq!(fixture.stored().unwrap(), INITIAL);

    outage.remove();
    assert_saw(first, INITIAL);
    assert_saw(second, "a");
    fixture.assert_ends_with("b");
}

/// Runs a turn that writes `a` and `b` and releases the lock, but never gets the reply for `a`.
fn lose_first_reply(fixture: &Fixture) -> [Update; 2] {
    let reply = fixture.proxy().once(store_of("a"), Action::DropReply);
    let first = fixture.begin(Write("a"));
    let second = fixture.queue_paused(Write("b"));
    let first = first.resume();
    assert!(reply.wait_hit(TIMEOUT));
    let second = second.resume();
    fixture.wait_until_stored("b");
    [first, second]
}

#[test]
fn lost_reply_fails_no_update_although_another_client_has_written_since() -> TestResult {
    let fixture = Fixture::start();
    let [first, second] = lose_first_reply(&fixture);
    let rival = fixture.servers.direct_client().shared_value(NAME);
    assert_eq!(Write("rival").run(&rival, || {})?, "b");

    fixture.proxy().disconnect_all();
    assert_saw(first, INITIAL);
    assert_saw(second, "a");
    fixture.assert_ends_with("rival");
    Ok(())
}

/// A client has one receipt, and the resent store needs it to learn that it has been applied.
#[rstest]
#[case::update(|value: &SharedValue<String>| value.update(|text| *text = "c".into()))]
#[case::set(|value: &SharedValue<String>| value.set(&"c".into()))]
fn next_turn_does_not_replace_a_receipt_that_is_still_needed(
    #[case] write: fn(&SharedValue<String>) -> Result<()>,
) -> TestResult {
    let fixture = Fixture::start();
    let [first, second] = lose_first_reply(&fixture);
    // The lock is free on the server, so only the previous turn can make this thread queue.
    let next_turn = fixture.enqueue(|value| thread::spawn(move || write(&value)));
    assert_eq!(fixture.stored().unwrap(), "b");

    fixture.proxy().disconnect_all();
    assert_saw(first, INITIAL);
    assert_saw(second, "a");
    join_thread(next_turn)?;
    fixture.assert_ends_with("c");
    Ok(())
}

#[test]
fn update_times_out_while_the_previous_turn_lacks_a_result() {
    let fixture = Fixture::start();
    let [first, second] = lose_first_reply(&fixture);
    let value = fixture.value.clone();
    let impatient = thread::spawn(move || value.update_with(ms(50), mem::take));
    assert_fails(impatient, TimedOut);

    fixture.proxy().disconnect_all();
    assert_saw(first, INITIAL);
    assert_saw(second, "a");
    fixture.assert_ends_with("b");
}

/// Runs a turn of `Write("a")` and `steps`, and calls `interfere` just before the first store. That
/// gets its reply only once every closure has been called.
fn run_doomed_turn(fixture: &Fixture, steps: &[Step], interfere: impl FnOnce()) -> Vec<Update> {
    let reply = fixture.proxy().once(store_of("a"), Action::WithholdReply);
    let mut turn = vec![fixture.begin(Write("a"))];
    turn.extend(steps.iter().map(|step| fixture.queue_paused(*step)));
    interfere();
    let updates = turn.into_iter().map(Paused::resume).collect();
    assert!(reply.wait_hit(TIMEOUT));
    reply.remove();
    updates
}

#[rstest]
#[case::write(&[Write("b")])]
#[case::unchanged(&[Read])]
#[case::closure_error(&[Fail])]
#[case::chain(&[Write("b"), Write("c"), Read])]
// The last store expects the very bytes that the other program has written.
#[case::same_bytes(&[Write(OUTSIDE), Write("c")])]
fn outside_write_fails_every_update_that_was_given_an_unstored_value(#[case] steps: &[Step]) {
    let fixture = Fixture::start();
    for update in run_doomed_turn(&fixture, steps, || fixture.write_outside()) {
        assert_fails(update, Changed);
    }
    fixture.assert_ends_with(OUTSIDE);
    assert_eq!(Write("d").run(&fixture.value, || {}).unwrap(), OUTSIDE);
}

#[rstest]
#[case::write(&[Write("b")])]
#[case::unchanged(&[Read])]
#[case::chain(&[Write("b"), Write("c"), Fail])]
fn force_unlock_before_the_first_store_fails_the_whole_turn(#[case] steps: &[Step]) {
    let fixture = Fixture::start();
    let revoke = || assert!(rival(&fixture.servers).force_unlock().unwrap());
    for update in run_doomed_turn(&fixture, steps, revoke) {
        assert_lost(join_thread(update), LossReason::Revoked);
    }
    assert_eq!(fixture.stored().unwrap(), INITIAL);
    assert_eq!(Write("d").run(&fixture.value, || {}).unwrap(), INITIAL);
}

#[test]
fn force_unlock_in_the_middle_of_a_turn_spares_the_earlier_store() -> TestResult {
    let fixture = Fixture::start();
    let reply = fixture.proxy().once(store_of("a"), Action::DropReply);
    let first = fixture.begin(Write("a"));
    let second = fixture.queue_paused(Write("b"));
    let first = first.resume();
    assert!(reply.wait_hit(TIMEOUT));
    second.wait_for_closure();
    assert!(rival(&fixture.servers).force_unlock()?);

    fixture.proxy().disconnect_all();
    assert_saw(first, INITIAL);
    assert_lost(join_thread(second.resume()), LossReason::Revoked);
    assert_eq!(fixture.stored().unwrap(), "a");
    Ok(())
}

#[rstest]
#[case::no_fault(Action::DelayReply(ms(0)))]
#[case::rejected(Action::Reject)]
#[case::lost_request(Action::DisconnectBeforeRequest)]
#[case::lost_reply(Action::DisconnectBeforeReply)]
fn nobody_waits_for_a_later_closure(#[case] action: Action) {
    let fixture = Fixture::start();
    let fault = fixture.proxy().once(store_of("a"), action);
    let first = fixture.begin(Write("a"));
    let second = fixture.queue(Write("b"));
    let third = fixture.queue(Read);
    let slow = fixture.queue_paused(Write("d"));

    assert_saw(first.resume(), INITIAL);
    assert_saw(second, "a");
    assert_saw(third, "b");
    assert_eq!(fault.hits(), 1);
    assert_saw(slow.resume(), "b");
    fixture.assert_ends_with("d");
}

/// The first store still needs the lock for its retry, so the panic must not release that.
#[test]
fn panic_in_the_middle_of_a_turn_fails_no_other_update() {
    let fixture = Fixture::start();
    let outage = fixture.proxy().always(store_of("a"), Action::Reject);
    let first = fixture.begin(Write("a"));
    let second = fixture.queue_paused(Panic);
    let third = fixture.queue(Write("c"));

    let first = first.resume();
    let second = second.resume();
    assert!(outage.wait_hits(outage.hits() + 2, TIMEOUT));
    outage.remove();

    assert_saw(first, INITIAL);
    assert_saw(third, "a");
    eventually("the panic ends its thread", || second.is_finished());
    assert!(second.join().is_err());
    fixture.assert_ends_with("c");
}

#[test]
fn store_releases_the_lock_if_the_only_waiter_has_timed_out() {
    let fixture = Fixture::start();
    let first = fixture.begin(Write("a"));
    assert_err(fixture.value.update_with(ms(20), mem::take), TimedOut);
    assert_saw(first.resume(), INITIAL);
    assert_eq!(fixture.proxy().count(is_release), 0);
    fixture.assert_ends_with("a");
}

#[test]
fn turn_continues_past_waiters_that_have_left() {
    let fixture = Fixture::start();
    let token = CancellationToken::new();
    let wait = Wait::default().cancelled_by(&token);
    let first = fixture.begin(Write("a"));
    let second = fixture.queue_paused(Write("b"));
    let cancelled =
        fixture.enqueue(|value| thread::spawn(move || value.update_with(wait, mem::take)));
    let third = fixture.queue(Write("c"));

    assert_saw(first.resume(), INITIAL);
    second.wait_for_closure();
    assert_err(fixture.value.update_with(ms(20), mem::take), TimedOut);
    token.cancel();
    assert_fails(cancelled, Cancelled);

    assert_saw(second.resume(), "a");
    assert_saw(third, "b");
    assert_eq!(fixture.proxy().count(is_acquire), 1);
    fixture.assert_ends_with("c");
}

/// A write that cannot be handed on, with the value that the next update reads.
#[template]
#[rstest]
#[case::set(|value: &SharedValue<String>| value.set(&"b".into()), "b".into())]
#[case::long_set(|value: &SharedValue<String>| value.set(&long_text()), long_text())]
#[case::remove(|value: &SharedValue<String>| value.remove().map(drop), String::new())]
#[case::long_update(|value: &SharedValue<String>| value.update(|it| *it = long_text()), long_text())]
fn other_writes(#[case] write: fn(&SharedValue<String>) -> Result<()>, #[case] written: String) {}

#[apply(other_writes)]
fn other_write_follows_the_earlier_stores(
    write: fn(&SharedValue<String>) -> Result<()>,
    written: String,
) -> TestResult {
    let fixture = Fixture::start();
    let outage = fixture.proxy().always(store_of("a"), Action::Reject);
    let first = fixture.begin(Write("a"));
    let second = fixture.enqueue(|value| thread::spawn(move || write(&value)));
    let third = fixture.queue(Write("c"));

    let first = first.resume();
    assert!(outage.wait_hits(3, TIMEOUT));
    assert!(!second.is_finished());
    assert_eq!(fixture.stored().unwrap(), INITIAL);

    outage.remove();
    assert_saw(first, INITIAL);
    join_thread(second)?;
    assert_saw(third, &written);
    fixture.assert_ends_with("c");
    Ok(())
}

#[apply(other_writes)]
fn other_write_ends_the_turn(
    write: fn(&SharedValue<String>) -> Result<()>,
    written: String,
) -> TestResult {
    let fixture = Fixture::start();
    let first = fixture.begin(Write("a"));
    let second = fixture.enqueue(|value| thread::spawn(move || write(&value)));
    let third = fixture.queue(Write("c"));

    assert_saw(first.resume(), INITIAL);
    join_thread(second)?;
    assert_saw(third, &written);
    assert_eq!(fixture.proxy().count(is_acquire), 2);
    Ok(())
}

#[rstest]
#[case::short(1000, 20)]
#[case::three_fit(5000, 8)]
#[case::one_fits(9000, 3)]
fn stores_of_a_turn_total_at_most_16_kib(#[case] len: usize, #[case] threads: usize) -> TestResult {
    let fixture = Fixture::start();
    let first = fixture.begin(Write("a"));
    let mut updates = Vec::new();
    for number in 0..threads {
        let write = move |text: &mut String| *text = format!("{number:02}").repeat(len / 2);
        updates.push(fixture.enqueue(|value| thread::spawn(move || value.update(write))));
    }
    assert_saw(first.resume(), INITIAL);
    updates.into_iter().try_for_each(join_thread)?;

    // The stores of a turn share an owner ID. The set counts a resent store once.
    let requests = fixture.proxy().commands();
    let mut turns: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for store in requests.iter().filter(|request| is_store(request)) {
        let json = store.args.iter().find(|arg| arg.starts_with(b"\""));
        turns.entry(store.owner()).or_default().extend(json);
    }
    for values in turns.values() {
        let total: usize = values.iter().map(|json| json.len()).sum();
        assert!(total <= 16 << 10, "a turn has stored {total} bytes");
    }
    assert!(turns.values().any(|values| values.len() > 1));
    Ok(())
}

#[test]
fn small_changes_to_a_large_value_share_a_turn() -> TestResult {
    let fixture = Fixture::start();
    let mut expected = "é".repeat(7500);
    fixture.value.set(&expected)?;
    fixture.proxy().reset_counts();
    let edits: [fn(&mut String); 4] = [
        |text| text.insert(0, 'a'),
        |text| text.push('z'),
        // This changes only one byte of the character.
        |text| text.replace_range(7001..7003, "è"),
        |text| text.truncate(9001),
    ];
    let holder = fixture.begin(Read);
    let spawn = |edit| fixture.enqueue(|value| thread::spawn(move || value.update(edit)));
    let updates = edits.map(spawn);
    join_thread(holder.resume())?;
    updates.into_iter().try_for_each(join_thread)?;

    for edit in edits {
        edit(&mut expected);
    }
    fixture.assert_ends_with(&expected);
    assert_eq!(fixture.proxy().count(is_acquire), 1);
    let is_long = |request: &Request| request.args.iter().any(|arg| arg.len() > 100);
    assert_eq!(fixture.proxy().count(|it| is_store(it) && is_long(it)), 0);
    Ok(())
}

/// Runs a turn of two updates through handles with these expiries. Calls `between` after the first
/// store, while the second update is in its closure.
fn run_with_expiries(fixture: &Fixture, expiries: [Option<Duration>; 2], between: impl FnOnce()) {
    let [first, second] = expiries.map(|expiry| match expiry {
        Some(expiry) => fixture.value.clone().with_expiry(expiry),
        None => fixture.value.clone(),
    });
    // A kept expiry lets only those threads join a turn that were waiting when the value was read.
    let holder = fixture.begin(Read);
    let first = fixture.enqueue(|_| Paused::spawn(first, Write("a")));
    let second = fixture.enqueue(|_| Paused::spawn(second, Write("b")));
    assert_saw(holder.resume(), INITIAL);
    assert_saw(first.resume(), INITIAL);
    second.wait_for_closure();
    between();
    assert_saw(second.resume(), "a");
    assert_eq!(fixture.proxy().count(is_acquire), 1);
}

#[rstest]
#[case::kept([None, None], HOUR)]
#[case::set_by_the_first([Some(2 * HOUR), None], 2 * HOUR)]
#[case::set_by_both([Some(3 * HOUR), Some(2 * HOUR)], 2 * HOUR)]
fn each_store_of_a_turn_keeps_or_sets_the_expiry(
    #[case] expiries: [Option<Duration>; 2],
    #[case] expected: Duration,
) {
    let fixture = Fixture::start();
    fixture.servers.query::<()>("EXPIRE stock 3600");
    run_with_expiries(&fixture, expiries, || {});
    let ttl = fixture.servers.ttl(NAME);
    assert!((expected - secs(600)..=expected).contains(&ttl), "{ttl:?}");
    fixture.assert_ends_with("b");
}

/// Only the handoff can tell the second update that the value has got an expiry.
#[test]
fn value_that_expires_in_the_middle_of_a_turn_stays_expired() {
    let fixture = Fixture::start();
    let expire = || fixture.servers.query::<()>("EXPIRE stock 0");
    run_with_expiries(&fixture, [Some(HOUR), None], expire);
    assert_eq!(fixture.stored(), None);
}

#[test]
fn value_that_expires_before_the_first_store_stays_expired() {
    let fixture = Fixture::start();
    fixture.servers.query::<()>("EXPIRE stock 3600");
    let holder = fixture.begin(Read);
    let first = fixture.queue_paused(Write("a"));
    let second = fixture.queue(Write("b"));
    assert_saw(holder.resume(), INITIAL);
    first.wait_for_closure();
    fixture.servers.query::<()>("EXPIRE stock 0");
    assert_saw(first.resume(), INITIAL);
    assert_saw(second, "a");
    assert_eq!(fixture.stored(), None);
}

/// The first store is skipped, so its value must not reach a call that began after the expiry.
#[test]
fn update_that_begins_after_the_expiry_starts_from_the_default() {
    let fixture = Fixture::start();
    fixture.servers.query::<()>("EXPIRE stock 3600");
    let first = fixture.begin(Write("a"));
    fixture.servers.query::<()>("EXPIRE stock 0");
    let second = fixture.queue(Write("b"));
    assert_saw(first.resume(), INITIAL);
    assert_saw(second, "");
    fixture.assert_ends_with("b");
}

/// Such an update sends no store, so nothing would reveal that its value is out of date.
#[rstest]
fn update_that_changes_nothing_sees_an_outside_write_that_precedes_its_call(
    #[values(Read, Fail)] step: Step,
    #[values(false, true)] follows_a_store: bool,
) {
    let fixture = Fixture::start();
    let holder = if follows_a_store {
        let writer = fixture.begin(Write("a"));
        let reader = fixture.queue_paused(Read);
        assert_saw(writer.resume(), INITIAL);
        reader.wait_for_closure();
        reader
    } else {
        fixture.begin(Read)
    };
    fixture.write_outside();
    let late = fixture.queue(step);

    join_thread(holder.resume()).unwrap();
    assert_saw(late, OUTSIDE);
    fixture.assert_ends_with(OUTSIDE);
}

#[test]
fn without_local_handoff_no_closure_is_given_an_unstored_value() {
    let servers = Standalone::start();
    let client = client_with_long_timeouts(servers.builder().local_handoff(Duration::ZERO));
    let fixture = Fixture::with_client(servers, client);
    let first = fixture.begin(Write("a"));
    let second = fixture.queue(Write("b"));
    let third = fixture.queue(Write("c"));
    fixture.write_outside();

    assert_fails(first.resume(), Changed);
    assert_saw(second, OUTSIDE);
    assert_saw(third, "b");
    assert_eq!(fixture.proxy().count(is_acquire), 3);
    fixture.assert_ends_with("c");
}

/// Returns how many updates through `busy` precede one through `lone` that has joined the queue.
fn count_overtakes(busy: &SharedValue<u32>, lone: &SharedValue<u32>) -> u32 {
    let queue_lone_update = |count: &mut u32| {
        let waiter = lone.clone();
        let update = thread::spawn(move || waiter.update(|count| *count));
        eventually("it queues", || lone.inspect().unwrap().waiter_count == 1);
        let before = *count;
        *count += 1;
        (before, update)
    };
    let (before, update) = busy.update(queue_lone_update).unwrap();
    join_thread(update).unwrap() - before
}

#[test]
#[ignore = "long level"]
fn client_with_one_thread_waits_for_at_most_one_turn_of_a_busy_client() {
    let servers = Standalone::start();
    let client = client_with_long_timeouts(servers.builder().local_handoff(HOUR));
    let busy = client.shared_value::<u32>(NAME);
    let lone = value::<u32>(&servers);
    let (running, stopped) = bounded::<()>(0);
    thread::scope(|scope| {
        // Dropping this stops the threads, also after a failed assertion.
        let _running = running;
        for _ in 0..7 {
            scope.spawn(|| {
                while stopped.try_recv() == Err(TryRecvError::Empty) {
                    increment(&busy).unwrap();
                }
            });
        }
        for _ in 0..5 {
            // A waiter that stalls loses its place.
            let overtakes = repeat_if_stalled(secs(1), || count_overtakes(&busy, &lone));
            assert!(overtakes <= MAX_TURN, "overtaken {overtakes} times");
        }
    });
}

#[rstest]
#[ignore = "long level"]
fn server_that_is_full_for_longer_than_the_lease_fails_no_update(
    #[values(Write("c"), Read)] last: Step,
) -> TestResult {
    let ttl = ms(2400);
    let servers = Standalone::start();
    let client = servers.builder().ttl(ttl).local_handoff(HOUR).build()?;
    let fixture = Fixture::with_client(servers, client);
    let attempts = fixture.servers.watch(store_of("a"));
    let first = fixture.begin(Write("a"));
    let second = fixture.queue(Write("b"));
    let third = fixture.queue(last);

    fixture.servers.query::<()>("CONFIG SET maxmemory 1");
    let first = first.resume();
    assert!(attempts.wait_hit(TIMEOUT));
    // This is the length of the outage.
    thread::sleep(ttl + ms(300));
    assert_eq!(fixture.stored().unwrap(), INITIAL);
    lift_memory_limit(&mut fixture.servers.connection());

    assert_saw(first, INITIAL);
    assert_saw(second, "a");
    assert_saw(third, "b");
    assert_eq!(fixture.client.metrics().lost, 0);
    Ok(())
}
