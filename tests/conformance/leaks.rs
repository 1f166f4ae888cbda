//! Nothing grows with the number of names ever used, beyond the documented retention.
//!
//! A child process takes many names through every ending. It counts its live heap bytes, which
//! covers every internal table at once, and its threads. The parent then examines the server.

use std::alloc::{GlobalAlloc, Layout, System};
use std::array;
use std::ops::Range;

use crate::conformance::fixture::*;

const COOLDOWN: Duration = secs(5);

/// A prime, so that the usual sizes of blocks fall into different classes.
const SIZE_CLASSES: usize = 1021;

static HEAP_BYTES: [AtomicUsize; SIZE_CLASSES] = [const { AtomicUsize::new(0) }; SIZE_CLASSES];

struct CountingAllocator;

/// Leaves out the read buffers of connections, which grow by 8 KiB at unpredictable times.
fn counted_size(layout: Layout) -> usize {
    let is_buffer = layout.align() == 1 && layout.size() >= 8192;
    if is_buffer { 0 } else { layout.size() }
}

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

// SAFETY: Every call is forwarded to `System` unchanged.
#[allow(unsafe_code)]
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        HEAP_BYTES[layout.size() % SIZE_CLASSES].fetch_add(counted_size(layout), Ordering::Relaxed);
        // SAFETY: The caller meets the same requirements.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        HEAP_BYTES[layout.size() % SIZE_CLASSES].fetch_sub(counted_size(layout), Ordering::Relaxed);
        // SAFETY: The caller meets the same requirements.
        unsafe { System.dealloc(pointer, layout) }
    }
}

fn heap_bytes() -> [usize; SIZE_CLASSES] {
    array::from_fn(|class| HEAP_BYTES[class].load(Ordering::Relaxed))
}

/// Adds up the size classes that have grown, so that freeing something else cannot hide a leak.
fn growth_since(before: [usize; SIZE_CLASSES]) -> usize {
    let classes = heap_bytes().into_iter().zip(before);
    classes.map(|(now, then)| now.saturating_sub(then)).sum()
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Ending {
    Release,
    Unused,
    Cooldown,
    Revocation,
    Timeout,
    Cancellation,
    Handoff,
}

const ENDINGS: [Ending; 7] = [
    Ending::Release,
    Ending::Unused,
    Ending::Cooldown,
    Ending::Revocation,
    Ending::Timeout,
    Ending::Cancellation,
    Ending::Handoff,
];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Primitive {
    Lock(LockType),
    LockAll,
    LockAny,
    SharedValue,
}

use Primitive::{Lock, LockAll, LockAny, SharedValue};

fn members(name: &str) -> [String; 2] {
    [format!("{name}a"), format!("{name}b")]
}

impl Primitive {
    fn from_name(name: &str) -> Primitive {
        let locks = LockType::ALL.map(Lock).into_iter();
        let mut all = locks.chain([LockAll, LockAny, SharedValue]);
        all.find(|other| format!("{other:?}") == name).unwrap()
    }

    fn conflicting(self) -> Primitive {
        match self {
            Lock(kind) => Lock(kind.conflicting()),
            LockAll | LockAny => LockAll,
            SharedValue => SharedValue,
        }
    }

    fn supports_cooldown(self) -> bool {
        !matches!(
            self,
            Lock(LockType::Read | LockType::Write | LockType::Job) | SharedValue
        )
    }

    /// Runs `section` under the lock.
    fn hold(
        self,
        client: &Client,
        name: &str,
        ending: Ending,
        wait: Wait,
        section: impl FnOnce(),
    ) -> Result<()> {
        let options = match ending {
            Ending::Cooldown => hold_at_least(COOLDOWN),
            _ => LockOptions::new(),
        };
        macro_rules! run_under {
            ($guard:expr) => {{
                let guard = $guard?;
                section();
                match ending {
                    Ending::Unused => guard.release_unused(),
                    _ => guard.unlock(),
                }
            }};
        }
        let set = client.multi_mutex(members(name));
        match self {
            Lock(kind) => {
                let lock = kind.of(client, name).with_options(options);
                run_under!(lock.acquire(AcquireMethod::With(wait)))
            }
            LockAll => run_under!(set.with_options(options).lock_with(wait)),
            LockAny => run_under!(set.with_options(options).lock_any_with(wait)),
            SharedValue => {
                let value = client.shared_value::<bool>(name).with_expiry(secs(60));
                value.with_options(options).update_with(wait, |is_used| {
                    section();
                    *is_used = ending != Ending::Unused;
                })
            }
        }
    }

    fn force_unlock(self, client: &Client, name: &str) -> bool {
        match self {
            Lock(kind) => kind.of(client, name).force_unlock().unwrap(),
            LockAll | LockAny => members(name)
                .map(|member| client.mutex(member).force_unlock().unwrap())
                .contains(&true),
            SharedValue => client.shared_value::<bool>(name).force_unlock().unwrap(),
        }
    }
}

struct Workload {
    primitive: Primitive,
    client: Client,
    rival: Client,
    server_url: String,
}

impl Workload {
    fn run(&self, indices: Range<usize>) {
        for index in indices {
            for ending in ENDINGS {
                self.end(&format!("{ending:?}-{index}."), ending);
            }
        }
        for client in [&self.client, &self.rival] {
            assert!(client.flush(TIMEOUT));
            eventually("no entry remains", || entries(client) == 0);
        }
    }

    /// Runs rounds until one adds next to nothing to the heap, or else describes the last.
    ///
    /// Each round doubles the number of names, so that a leaking table must reallocate.
    fn run_until_steady(&self) -> Result<(), String> {
        let mut count = 8;
        self.run(0..count);
        loop {
            let before = heap_bytes();
            self.run(count..2 * count);
            let growth = growth_since(before);
            // Even a single pointer per name, after a single ending, would be too much.
            if growth < count * size_of::<usize>() {
                return Ok(());
            }
            if count == 64 {
                return Err(format!("{count} more names per ending took {growth} bytes"));
            }
            count *= 2;
        }
    }

    fn end(&self, name: &str, ending: Ending) {
        let (primitive, wait) = (self.primitive, Wait::default());
        match ending {
            Ending::Cooldown if !primitive.supports_cooldown() => {}
            Ending::Release | Ending::Unused | Ending::Cooldown => {
                let result = primitive.hold(&self.client, name, ending, wait, || {});
                result.unwrap();
            }
            Ending::Revocation => {
                let revoke = || assert!(primitive.force_unlock(&self.rival, name));
                let result = primitive.hold(&self.client, name, ending, wait, revoke);
                assert_err(result, Lost);
            }
            Ending::Timeout | Ending::Cancellation | Ending::Handoff => self.contend(name, ending),
        }
    }

    /// Waits for a lock that the rival holds.
    fn contend(&self, name: &str, ending: Ending) {
        let token = CancellationToken::new();
        let wait = match ending {
            Ending::Timeout => Wait::from(ms(10)),
            _ => Wait::default().cancelled_by(&token),
        };
        let (primitive, client) = (self.primitive, &self.client);
        let result = thread::scope(|scope| {
            let mut spawned = None;
            let section = || {
                let waiter = scope.spawn(|| primitive.hold(client, name, ending, wait, || {}));
                if ending != Ending::Timeout {
                    self.wait_until_queued(name);
                }
                if ending == Ending::Cancellation {
                    token.cancel();
                }
                if ending != Ending::Handoff {
                    eventually("the wait ends", || waiter.is_finished());
                }
                spawned = Some(waiter);
            };
            let blocker = primitive.conflicting();
            let released = blocker.hold(&self.rival, name, ending, Wait::default(), section);
            released.unwrap();
            spawned.unwrap().join().unwrap()
        });
        match ending {
            // Under load, the first request may not finish in time.
            Ending::Timeout => _ = assert_err_in(result, &[TimedOut, Unavailable, Quorum]),
            Ending::Cancellation => _ = assert_err(result, Cancelled),
            _ => result.unwrap(),
        }
    }

    fn wait_until_queued(&self, name: &str) {
        // The first caller of `lock_any` holds a gate instead.
        let suffix = if self.primitive == LockAny {
            ":any:*"
        } else {
            ":queue"
        };
        let mut connection = connect(&self.server_url);
        let command = format!("KEYS *{name}*{suffix}");
        eventually("the client waits", || {
            !query::<Vec<String>>(&mut connection, &command).is_empty()
        });
    }
}

fn use_many_names() {
    exit_with_parent();
    let args = child_args();
    let threads = thread_count();
    let build = || builder_from_spec(&args[0]).io_timeout(TIMEOUT).build();
    let workload = Workload {
        primitive: Primitive::from_name(&args[2]),
        client: build().unwrap(),
        rival: build().unwrap(),
        server_url: args[1].clone(),
    };

    if let Err(growth) = workload.run_until_steady() {
        return send_line(growth);
    }

    // Per client: three pool threads, the subscriber, the poller and eight watchdogs.
    let limit = threads.map(|count| count + 2 * (3 + 2 + 8));
    eventually("idle threads exit", || thread_count() <= limit);
    send_line("idle");
    // Keeps the clients alive while the parent examines the server.
    recv_line();
}
entry_point!(use_many_names);

/// Returns the longest TTL that `key` may have.
fn retention(key: &str, primitive: Primitive, is_redlock: bool) -> Duration {
    let is_partial = matches!(primitive, Lock(LockType::Read | LockType::Permits));
    let is_crash = key.contains("Revocation") && !is_partial;
    // Unlocking a job fails its run.
    let is_failure = primitive == Lock(LockType::Job) && !key.contains("Unused");
    let clean = if is_redlock { secs(3600) } else { secs(60) };
    if is_crash || (is_failure && key.ends_with(":record")) || key.ends_with(":history") {
        // The week may count from the end of the lease.
        secs(7 * 24 * 3600 + 30)
    } else if key.contains("Cooldown") {
        COOLDOWN + clean
    } else {
        clean
    }
}

/// Returns a child whose heap has stopped growing, and its servers.
///
/// A leak spoils every round of every process. A stall can spoil one too, because it makes the child
/// add something that it then keeps, such as a connection or a thread. The longer a round, the
/// likelier it has a stall, so this starts over instead of going on to longer ones. That takes a
/// new process, in which no leaking table has room to spare.
fn start_steady_child<T: Topology>(primitive: Primitive) -> (T, Child) {
    let mut failures = Vec::new();
    for _ in 0..4 {
        let servers = T::start();
        let child = Child::builder(use_many_names)
            .arg(servers.spec())
            .arg(servers.node().server.url())
            .arg(format!("{primitive:?}"))
            .spawn();
        let report = child.recv_line(secs(600));
        if report == "idle" {
            return (servers, child);
        }
        failures.push(report);
    }
    panic!("the heap grew in every round: {failures:?}");
}

fn assert_no_leak<T: Topology>(primitive: Primitive) {
    let (servers, mut child) = start_steady_child::<T>(primitive);
    assert!(servers.proxy().connections() <= 2 * max_connections(DEFAULT_POOL_SIZE));
    let mut connection = servers.connection();
    let channels: Vec<String> = query(&mut connection, "PUBSUB CHANNELS");
    assert!(channels.len() <= 2, "{channels:?}");

    // Redlock's restart quarantine keeps one marker per node.
    delete(&mut connection, "leasehold:lh:boot");
    let keys: Vec<String> = query(&mut connection, "KEYS *");
    assert!(!keys.is_empty());
    assert_eq!(keys_without_ttl(&mut connection), [""; 0]);
    for key in keys {
        let ttl_ms: i64 = query(&mut connection, &format!("PTTL {key}"));
        // Expiry times are rounded up.
        let limit = retention(&key, primitive, T::IS_REDLOCK) + ms(1);
        assert!(ttl_ms <= limit.as_millis() as i64, "{key}: {ttl_ms} ms");
    }
    child.send_line("exit");
    child.assert_success(TIMEOUT);
}

#[rstest]
#[case::mutex(Lock(LockType::Mutex))]
#[ignore = "long level"]
#[case::reentrant_mutex(Lock(LockType::Reentrant))]
#[ignore = "long level"]
#[case::fair_mutex(Lock(LockType::Fair))]
#[ignore = "long level"]
#[case::rw_lock_write(Lock(LockType::Write))]
#[ignore = "long level"]
#[case::rw_lock_read(Lock(LockType::Read))]
#[ignore = "long level"]
#[case::job(Lock(LockType::Job))]
#[ignore = "long level"]
#[case::semaphore(Lock(LockType::Permit))]
#[ignore = "long level"]
#[case::semaphore_many(Lock(LockType::Permits))]
#[ignore = "long level"]
#[case::multi_mutex(LockAll)]
#[ignore = "long level"]
#[case::lock_any(LockAny)]
#[ignore = "long level"]
#[case::shared_value(SharedValue)]
fn standalone_names_leave_nothing_behind(#[case] primitive: Primitive) {
    assert_no_leak::<Standalone>(primitive);
}

#[rstest]
#[ignore = "long level"]
#[case::mutex(Lock(LockType::Mutex))]
#[ignore = "long level"]
#[case::fair_mutex(Lock(LockType::Fair))]
#[ignore = "long level"]
#[case::multi_mutex(LockAll)]
#[ignore = "long level"]
#[case::lock_any(LockAny)]
fn redlock_names_leave_nothing_behind(#[case] primitive: Primitive) {
    assert_no_leak::<Redlock>(primitive);
}
