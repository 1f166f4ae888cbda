//! A worker process, which runs one workload per thread on a shared client.
//!
//! It accepts these commands:
//!
//! - `hold N` makes thread N keep its next lock and reply with its name, until `continue`.
//! - `rest` keeps threads from starting an operation, other than for `hold`, until `work`.
//! - `exit` calls `Client::exit`.
//! - `finish` lets every thread make more progress. The process then takes turns with the other
//!   workers on the locks in `QUEUES`, and exits.

use std::io;
use std::path::PathBuf;
use std::process::Command;
use std::time::UNIX_EPOCH;

use leasehold::{Error, Result};
use redis::pipe;
use serde::{Deserialize, Serialize};
use signal_hook::consts::{SIGCHLD, SIGWINCH};
use test_support::prelude::*;

use crate::chaos::deployment::{Endpoints, RECOVERY_TIMEOUT, retry};
use crate::chaos::harness::WORKERS;
use crate::chaos::history::{
    Aftermath, Commit, Journal, Mode, Operation, SignalHandling, micros, now,
};
use crate::chaos::resource::ResourceClient;

pub(crate) const TTL: Duration = secs(1);
/// The lock with a TTL that is long enough for blocked claims.
pub(crate) const BLOCKING_LOCK: &str = "blocking";
/// A request times out after a sixth of the TTL, which must exceed the longest block of 1.1 s.
const BLOCKING_TTL: Duration = secs(8);
/// The prefix of the locks of [`Workload::Crowd`].
pub(crate) const CROWD: &str = "crowd:";
/// A `WAIT` lasts for a twelfth of the TTL, which must exceed the lag of a replica.
const CROWD_TTL: Duration = secs(3);
pub(crate) const EXIT_CODE: i32 = 130;
pub(crate) const MAX_LIMIT: u32 = 4;
pub(crate) const COUNTER: &str = "{transaction}:counter";
pub(crate) const LOCKS: [(&str, LockType); 8] = [
    ("mutex:a", LockType::Mutex),
    ("mutex:b", LockType::Mutex),
    ("mutex:c", LockType::Mutex),
    ("rwlock", LockType::Write),
    ("semaphore", LockType::Permits),
    ("job", LockType::Job),
    ("transaction", LockType::Mutex),
    (BLOCKING_LOCK, LockType::Mutex),
];
/// The locks on which the workers take turns after the last fault. Exclusive and counted locks have
/// different scripts.
const QUEUES: [(&str, LockType); 2] = [
    ("queue:mutex", LockType::Mutex),
    ("queue:rwlock", LockType::Write),
];
/// Allows the longest I/O timeout, because a waiter whose request times out loses its place.
const QUEUE_TTL: Duration = secs(12);
/// How often each of `QUEUES` is released while all other workers wait for it.
const TURNS: u64 = 24;

const JOB_PERIOD: Duration = ms(250);
/// How often each thread must succeed after the last fault.
const FINAL_SUCCESSES: usize = 5;
const NO_THREAD: usize = usize::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Workload {
    Mutex,
    Reentrant,
    Fair,
    /// Every supported mutex type, including `MultiMutex`, on the same three names.
    Mixed,
    RwLock,
    Semaphore,
    Job,
    Transaction,
    /// The single mutex types on `BLOCKING_LOCK`.
    Blocking,
    /// A lock that the thread shares only with one thread of each other worker. Threads that share a
    /// name queue inside their client, so it takes many names to keep many requests in flight.
    Crowd,
}

impl Workload {
    pub(crate) fn ttl(self) -> Duration {
        match self {
            Workload::Blocking => BLOCKING_TTL,
            Workload::Crowd => CROWD_TTL,
            _ => TTL,
        }
    }
}

pub(crate) fn ttl_of(lock: &str) -> Duration {
    match lock {
        BLOCKING_LOCK => BLOCKING_TTL,
        _ if is_queue(lock) => QUEUE_TTL,
        _ if lock.starts_with(CROWD) => CROWD_TTL,
        _ => TTL,
    }
}

/// Returns the name that decides the slot of `lock`, and so which data losses affect it.
pub(crate) fn hash_tag(lock: &str) -> &str {
    lock.split(['{', '}']).nth(1).unwrap_or(lock)
}

pub(crate) fn is_queue(lock: &str) -> bool {
    QUEUES.iter().any(|&(name, _)| name == lock)
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Config {
    pub(crate) id: usize,
    pub(crate) dir: PathBuf,
    pub(crate) endpoints: Endpoints,
    pub(crate) workloads: Vec<Workload>,
    pub(crate) pool_size: u32,
    /// All threads start their operations on multiples of this, so they contend even at a low rate.
    pub(crate) tick: Duration,
    pub(crate) seed: u64,
    pub(crate) handles_signals: bool,
}

struct Process {
    config: Config,
    client: Client,
    journal: Journal,
    next_id: AtomicUsize,
    holding_thread: AtomicUsize,
    is_idle: AtomicBool,
    finishing: AtomicBool,
    has_handled_signal: Arc<AtomicBool>,
}

impl Process {
    fn obey(&self, command: &str) {
        match command {
            "continue" => self.holding_thread.store(NO_THREAD, Ordering::SeqCst),
            "rest" => self.is_idle.store(true, Ordering::SeqCst),
            "work" => self.is_idle.store(false, Ordering::SeqCst),
            "exit" => self.client.exit(EXIT_CODE),
            "finish" => self.finishing.store(true, Ordering::SeqCst),
            _ => {
                let index = command.strip_prefix("hold ").unwrap().parse().unwrap();
                self.holding_thread.store(index, Ordering::SeqCst);
            }
        }
    }

    /// Returns the name and the type of the lock of a thread that runs [`Workload::Crowd`].
    fn crowd_lock(&self, thread: usize) -> (String, LockType) {
        use LockType::*;
        let kinds: &[_] = if self.config.endpoints.topology.is_redlock() {
            &[Mutex, Reentrant, Fair]
        } else {
            &[Mutex, Reentrant, Fair, Write, Permit]
        };
        let (tag, _) = LOCKS[thread % LOCKS.len()];
        (
            format!("{CROWD}{thread}:{{{tag}}}"),
            kinds[thread % kinds.len()],
        )
    }

    /// Checks that this process holds none of the crowd's locks once `flush` has returned.
    fn assert_flushes(&self) {
        assert!(self.client.flush(RECOVERY_TIMEOUT), "flush timed out");
        let workloads = &self.config.workloads;
        let crowd = (0..workloads.len()).filter(|&thread| workloads[thread] == Workload::Crowd);
        // All at once, before a lock that was left behind expires.
        for_each(crowd, |thread| {
            let (name, kind) = self.crowd_lock(thread);
            let info = retry("inspect", || kind.of(&self.client, &name).inspect());
            let is_ours = info.holders.iter().any(|it| it.pid == std::process::id());
            assert!(!is_ours, "a lock is left after flush: {info:?}");
        });
    }

    fn signal_handling(&self) -> SignalHandling {
        if self.has_handled_signal.load(Ordering::SeqCst) {
            SignalHandling::Handled
        } else if self.config.handles_signals {
            SignalHandling::NoneReceived
        } else {
            SignalHandling::NoHandlers
        }
    }
}

pub(crate) fn main() -> TestResult {
    let config: Config = serde_json::from_str(&child_args()[0])?;
    let process = &Process {
        client: config
            .endpoints
            .builder()
            .pool_size(config.pool_size)
            .build()?,
        journal: Journal::create(&config.dir.join(format!("worker-{}", config.id))),
        config,
        next_id: AtomicUsize::new(0),
        holding_thread: AtomicUsize::new(NO_THREAD),
        is_idle: AtomicBool::new(false),
        finishing: AtomicBool::new(false),
        has_handled_signal: Arc::default(),
    };
    if process.config.handles_signals {
        signal_hook::flag::register(SIGCHLD, Arc::default())?;
        signal_hook::flag::register(SIGWINCH, Arc::clone(&process.has_handled_signal))?;
    }
    thread::scope(|scope| {
        for index in 0..process.config.workloads.len() {
            scope.spawn(move || Worker::new(process, index).run());
        }
        send_line("ready");
        while !process.finishing.load(Ordering::SeqCst) {
            process.obey(&recv_line());
        }
    });
    process.assert_flushes();
    let mut worker = Worker::new(process, process.config.workloads.len());
    for (name, kind) in QUEUES {
        if kind == LockType::Mutex || !process.config.endpoints.topology.is_redlock() {
            worker.take_turns(kind, name);
        }
    }
    eventually("the client has no lock state left", || {
        leasehold::testing::entries(&process.client) == 0
    });
    Ok(())
}
entry_point!(main);

/// An operation in progress.
struct Held {
    id: usize,
    lease: Lease,
    record: Operation,
}

struct Worker<'a> {
    process: &'a Process,
    index: usize,
    resource: ResourceClient,
    /// When the current iteration began.
    invoked: u64,
    final_successes: usize,
}

impl<'a> Worker<'a> {
    fn new(process: &'a Process, index: usize) -> Self {
        let config = &process.config;
        fastrand::seed(config.seed.wrapping_add(index as u64));
        Self {
            process,
            index,
            resource: ResourceClient::connect(&config.dir, (config.id, index)),
            invoked: 0,
            final_successes: 0,
        }
    }

    fn run(&mut self) {
        let workload = self.process.config.workloads[self.index];
        let tick = micros(match workload {
            Workload::Job | Workload::Transaction => JOB_PERIOD,
            Workload::Crowd => 2 * self.process.config.tick,
            _ => self.process.config.tick,
        });
        while self.final_successes < FINAL_SUCCESSES {
            thread::sleep(Duration::from_micros(tick - now() % tick));
            if self.process.is_idle.load(Ordering::SeqCst) && !self.is_asked_to_hold() {
                continue;
            }
            self.invoked = now();
            let result = match workload {
                Workload::Mutex => self.lock(LockType::Mutex, "mutex:a"),
                Workload::Reentrant => self.lock(LockType::Reentrant, "mutex:a"),
                Workload::Fair => self.lock(LockType::Fair, "mutex:a"),
                Workload::Mixed => self.mixed(),
                Workload::RwLock => match fastrand::u8(..4) {
                    0 => self.downgrade(),
                    1 => self.lock(LockType::Write, "rwlock"),
                    _ => self.lock(LockType::Read, "rwlock"),
                },
                Workload::Semaphore => self.semaphore(),
                Workload::Crowd => {
                    let (name, kind) = self.process.crowd_lock(self.index);
                    self.lock(kind, &name)
                }
                Workload::Job => self.job(),
                Workload::Transaction => self.transaction(),
                Workload::Blocking => {
                    let kinds = [LockType::Mutex, LockType::Reentrant, LockType::Fair];
                    self.lock(fastrand::choice(kinds).unwrap(), BLOCKING_LOCK)
                }
            };
            self.ok(result);
        }
    }

    /// Contends for a lock until all workers together have had `TURNS` turns.
    ///
    /// A holder releases only once it has seen all other workers in the queue, so the order of the
    /// turns does not depend on how fast any of them is. It then tries to jump the queue.
    fn take_turns(&mut self, kind: LockType, name: &str) {
        let lock = kind.of(&self.process.client, name).with_ttl(ttl_of(name));
        let mut is_over = false;
        while !is_over {
            self.invoked = now();
            let guard = loop {
                if let Some(guard) = self.ok(lock.try_lock()).or_else(|| self.ok(lock.lock())) {
                    break guard;
                }
            };
            let mut held = self.acquired(&guard, Mode::Exclusive, None);
            // The version of the resource counts the turns of all workers.
            held.record.version = self.resource.write(name, held.record.token);
            is_over = held.record.version > Some(TURNS);
            while !is_over && !held.record.saw_full_queue && held.lease.check().is_ok() {
                thread::sleep(ms(10));
                let waiters = self.ok(lock.inspect()).map_or(0, |info| info.waiter_count);
                held.record.saw_full_queue = waiters >= WORKERS as u64 - 1;
            }
            self.release([&mut held], || guard.unlock());
        }
    }

    /// Acquires a lock, sometimes twice if it is reentrant, and releases the guards in any order.
    fn lock(&mut self, kind: LockType, name: &str) -> Result<()> {
        let lock = kind.of(&self.process.client, name).with_ttl(ttl_of(name));
        let mode = match kind {
            LockType::Read => Mode::Shared,
            _ => Mode::Exclusive,
        };
        let outer = match fastrand::u8(..8) {
            0 => lock.try_lock()?,
            _ => lock.acquire(AcquireMethod::With(random_wait()))?,
        };
        let mut guards = vec![(self.acquired(&outer, mode, None), outer)];
        if matches!(kind, LockType::Reentrant | LockType::Read)
            && fastrand::bool()
            && let Some(inner) = self.ok(lock.lock())
        {
            guards.push((self.acquired(&inner, mode, Some(&guards[0].0)), inner));
        }
        fastrand::shuffle(&mut guards);
        for (mut held, guard) in guards {
            self.work(&mut held);
            self.release([&mut held], || guard.unlock());
        }
        Ok(())
    }

    fn mixed(&mut self) -> Result<()> {
        let mut names = ["mutex:a", "mutex:b", "mutex:c"];
        fastrand::shuffle(&mut names);
        match fastrand::u8(..4) {
            0 if fastrand::bool() => self.multi_mutex(names),
            0 => self.multi_mutex([names[0], names[1]]),
            1 => self.lock(LockType::Reentrant, names[0]),
            2 => self.lock(LockType::Fair, names[0]),
            _ => self.lock(LockType::Mutex, names[0]),
        }
    }

    fn multi_mutex<const N: usize>(&mut self, names: [&str; N]) -> Result<()> {
        let mutex = self.process.client.multi_mutex(names);
        let guard = match fastrand::u8(..8) {
            0 => mutex.try_lock()?,
            _ => mutex.lock_with(random_wait())?,
        };
        let mut all: [_; N] =
            std::array::from_fn(|n| self.acquired(&guard.leases()[n], Mode::Exclusive, None));
        all.iter_mut().for_each(|held| self.work(held));
        self.release(all.each_mut(), || guard.unlock());
        Ok(())
    }

    fn downgrade(&mut self) -> Result<()> {
        let lock = self.process.client.rw_lock("rwlock");
        let guard = lock.write_with(random_wait())?;
        let mut writer = self.acquired(guard.lease(), Mode::Exclusive, None);
        self.work(&mut writer);
        if let Some(guard) = self.release([&mut writer], || guard.downgrade()) {
            let mut reader = self.acquired(guard.lease(), Mode::Shared, Some(&writer));
            assert_eq!(reader.record.token, writer.record.token);
            self.work(&mut reader);
            self.release([&mut reader], || guard.unlock());
        }
        Ok(())
    }

    fn semaphore(&mut self) -> Result<()> {
        let limit = fastrand::u32(1..=MAX_LIMIT);
        let semaphore = self.process.client.semaphore("semaphore", limit);
        let count = fastrand::u32(1..=limit);
        let permit = semaphore.acquire_many_with(count, random_wait())?;
        let mut held = self.acquired(permit.lease(), Mode::Permits { count, limit }, None);
        self.work(&mut held);
        self.release([&mut held], || permit.release());
        Ok(())
    }

    fn job(&mut self) -> Result<()> {
        let job = self.process.client.job("job").every(JOB_PERIOD);
        let Some(run) = job.begin(random_wait())? else {
            return Ok(());
        };
        let mut held = self.acquired(run.lease(), Mode::Exclusive, None);
        let occurrence = run.occurrence().unwrap().duration_since(UNIX_EPOCH);
        held.record.occurrence = Some(micros(occurrence.unwrap()));
        self.work(&mut held);
        if fastrand::u8(..4) == 0 {
            self.release([&mut held], || run.fail(1));
        } else if self.release([&mut held], || run.complete()).is_some() {
            held.record.completed = true;
            self.conclude(&mut held);
        }
        Ok(())
    }

    /// Increments the counter with a separate read and write, so only the lock makes it atomic.
    fn transaction(&mut self) -> Result<()> {
        let mutex = self.process.client.mutex("transaction");
        let guard = mutex.lock_with(random_wait())?;
        let mut held = self.acquired(guard.lease(), Mode::Exclusive, None);
        let read = guard.transaction::<(Option<u64>,)>(pipe().get(COUNTER));
        if let Some(value) = self.ok(read).map(|(value,)| value.unwrap_or(0)) {
            held.record.read_at = now();
            self.work(&mut held);
            held.record.increment = Some((value, Commit::Indeterminate));
            self.save(&mut held);
            let write = guard.transaction::<()>(pipe().set(COUNTER, value + 1));
            let commit = match &write {
                Ok(()) => Commit::Acknowledged,
                Err(error) if error.is_indeterminate() => Commit::Indeterminate,
                Err(_) => Commit::Rejected,
            };
            held.record.increment = Some((value, commit));
            self.ok(write);
        }
        self.release([&mut held], || guard.unlock());
        Ok(())
    }

    fn acquired(&self, lease: &Lease, mode: Mode, outer: Option<&Held>) -> Held {
        let token = lease.fencing_token().get();
        let continues = |outer: &Held| outer.record.token == token || outer.lease.check().is_ok();
        let mut held = Held {
            id: self.process.next_id.fetch_add(1, Ordering::Relaxed),
            lease: lease.clone(),
            record: Operation {
                owner: (self.process.config.id, self.index),
                lock: lease.name().to_owned(),
                mode,
                token,
                nested: outer.is_some_and(continues),
                follows_failure: !lease.predecessor().is_clean(),
                invoked: self.invoked,
                acquired: now(),
                ..Operation::default()
            },
        };
        self.save(&mut held);
        held
    }

    /// The critical section. It writes even if the lease is lost, which leaves that to the fence.
    fn work(&self, held: &mut Held) {
        self.hold_on_request(held);
        // Most sections are short enough for a local handoff. The rest give faults a target.
        let max = if fastrand::u8(..4) == 0 { 150 } else { 3 };
        thread::sleep(ms(fastrand::u64(..max)));
        // Even without a handler, `SIGCHLD` interrupts a thread while another one is spawning.
        if fastrand::u8(..4) == 0 && !held.record.lock.starts_with(CROWD) {
            assert!(Command::new("true").status().unwrap().success());
            held.record.spawned = true;
        }
        held.record.signals = self.process.signal_handling();
        if held.record.mode == Mode::Exclusive {
            held.record.version = self.resource.write(&held.record.lock, held.record.token);
            held.record.write_rejected = held.record.version.is_none();
            // Transactions and completions must detect the loss without this hint.
            if held.record.write_rejected && held.record.lock.starts_with("mutex") {
                held.lease.report_stale_write();
            }
        }
    }

    fn is_asked_to_hold(&self) -> bool {
        self.process.holding_thread.load(Ordering::SeqCst) == self.index
    }

    fn hold_on_request(&self, held: &mut Held) {
        let renewed = held.record.deadline + micros(TTL / 10);
        let mut announced = false;
        while self.is_asked_to_hold() && held.lease.check().is_ok() {
            self.save(held);
            if held.record.deadline > renewed && !announced {
                send_line(&held.record.lock);
                announced = true;
            }
            thread::sleep(ms(40));
        }
        // Nothing but a renewal has asked the server since the lease was last valid.
        let loss = held.lease.check().err().and_then(|it| it.loss_reason());
        if announced && loss == Some(LossReason::Revoked) {
            held.record.aftermath = self.inspect_aftermath(&held.record);
        }
    }

    /// Returns `None` unless the server answers before a protective cooldown could have ended.
    fn inspect_aftermath(&self, record: &Operation) -> Option<Aftermath> {
        let (name, kind) = LOCKS.into_iter().find(|(name, _)| *name == record.lock)?;
        let info = self.ok(kind.of(&self.process.client, name).inspect())?;
        let latest_token = info.fencing_token.map_or(0, FencingToken::get);
        match info.state {
            _ if now() >= record.deadline => None,
            _ if latest_token > record.token => Some(Aftermath::Granted),
            LockState::Cooldown => Some(Aftermath::Protected),
            LockState::Free => Some(Aftermath::Free),
            _ => None,
        }
    }

    fn release<T, const N: usize>(
        &mut self,
        mut all: [&mut Held; N],
        release: impl FnOnce() -> Result<T>,
    ) -> Option<T> {
        for held in &mut all {
            held.record.releasing = Some(now());
            self.save(held);
        }
        let output = self.ok(release());
        for held in all {
            held.record.released = output.is_some();
            self.conclude(held);
        }
        output
    }

    fn conclude(&mut self, held: &mut Held) {
        self.save(held);
        if held.record.succeeded() && self.process.finishing.load(Ordering::SeqCst) {
            self.final_successes += 1;
        }
    }

    fn save(&self, Held { id, lease, record }: &mut Held) {
        record.updated = now();
        let remaining = lease.remaining();
        if !remaining.is_zero() && lease.check().is_ok() {
            record.deadline = record.deadline.max(record.updated + micros(remaining));
        }
        self.process.journal.save(*id, record);
    }

    /// Logs an error. An unexpected one also goes to stderr, which fails the test at its end.
    fn ok<T>(&self, result: Result<T>) -> Option<T> {
        if let Err(error) = &result {
            self.process.journal.comment(&error.to_string());
            if !is_expected(error) {
                eprintln!("unexpected {:?} at {}: {error}", error.kind(), now());
            }
        }
        result.ok()
    }
}

fn is_expected(error: &Error) -> bool {
    use ErrorKind::*;
    // No fault makes a signal a valid reason to fail.
    let interrupted = io::Error::from_raw_os_error(libc::EINTR).to_string();
    if format!("{error:?}").contains(&interrupted) {
        return false;
    }
    let kind = error.kind();
    matches!(kind, WouldBlock | TimedOut | Cancelled | Missed | Lost)
        || matches!(kind, Unavailable | Quorum | Replication | OutOfMemory)
        || matches!(kind, Indeterminate | LeaseTooShort)
}

fn random_wait() -> Wait {
    let timeout = ms(fastrand::u64(1..60));
    match fastrand::u8(..8) {
        0 => Wait::for_duration(Duration::ZERO),
        1 => Wait::for_duration(timeout),
        2 => Wait::until(Instant::now() + timeout),
        3 => {
            let token = CancellationToken::new();
            let wait = Wait::default().cancelled_by(&token);
            thread::spawn(move || {
                thread::sleep(timeout);
                token.cancel();
            });
            wait
        }
        _ => Wait::default(),
    }
}
