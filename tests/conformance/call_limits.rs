//! Every call returns within its documented limit, although the server never recovers.
//!
//! A case starts all calls at once, each with a client of its own. A call first acquires what it
//! needs, and then waits in [`Caller::measure`] until the outage has begun. Run this with
//! `--nocapture` to see the longest duration of each row.

mod distant_server;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod dropped_connections;
mod late_claim;
mod late_outage;

use std::collections::BTreeMap;
use std::fmt;

use leasehold::{JobRun, MultiMutex, SharedValue};
use parking_lot::Mutex;
use redis::{Pipeline, pipe};

use crate::conformance::fixture::*;

/// Both the I/O timeout and the connect timeout.
const IO_TIMEOUT: Duration = secs(1);
const BUDGET: Duration = IO_TIMEOUT.saturating_mul(2);
/// Outlasts every case, and is the longest that Redlock allows by default.
const LONG_TTL: Duration = secs(60);
/// The TTL of the calls that retry for one TTL. A shorter one would not shorten `lock`.
const RETRY_TTL: Duration = secs(5);
/// The timeout of a timed wait, and the time after which a call is cancelled.
const WAIT: Duration = ms(200);
const SLOW_ROUND_TRIP: Duration = ms(700);

/// A row of the guide's table of limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Row {
    SingleRequest,
    TimedWait,
    Cancellation,
    Release,
    EveryServer,
    Lock,
    Transaction,
    Update,
    Complete,
}

impl Row {
    fn limit(self, silent_servers: u32) -> Duration {
        match self {
            Row::SingleRequest => BUDGET + ms(500),
            Row::TimedWait => WAIT + secs(1),
            Row::Cancellation => WAIT + BUDGET + secs(1),
            // Each of these guards is the last of its client.
            Row::Release => BUDGET * silent_servers + IO_TIMEOUT,
            Row::EveryServer => BUDGET * silent_servers,
            Row::Lock | Row::Update => RETRY_TTL + 2 * BUDGET + secs(2),
            Row::Transaction | Row::Complete => RETRY_TTL + BUDGET,
        }
    }
}

/// The result that a call must have.
#[derive(Clone, Copy, Debug)]
enum Expect {
    Success,
    Outage,
    /// The call asks each node separately, so even Redlock reports no missing quorum.
    Unreachable,
    /// The request may have reached the server.
    OutageOrIndeterminate,
    /// The lease expires at about the time when the retries end.
    OutageOrLoss,
    Cancellation,
}

impl Expect {
    fn allows(self, error: Option<ErrorKind>, outage: ErrorKind) -> bool {
        match self {
            Expect::Success => error.is_none(),
            Expect::Outage => error == Some(outage),
            Expect::Unreachable => error == Some(Unavailable),
            Expect::OutageOrIndeterminate => error == Some(outage) || error == Some(Indeterminate),
            Expect::OutageOrLoss => error == Some(outage) || error == Some(Lost),
            Expect::Cancellation => error == Some(Cancelled),
        }
    }
}

/// Prepares a call, and passes it to [`Caller::measure`]. An error means that preparing has failed.
type Body = fn(&Caller) -> Result<()>;

struct Call {
    name: &'static str,
    kind: LockType,
    row: Row,
    expect: Expect,
    body: Body,
}

type Entry = (&'static str, Row, Expect, Body);

/// The calls that every lock type has.
#[rustfmt::skip]
const LOCK_CALLS: &[Entry] = &[
    ("try_lock", Row::SingleRequest, Expect::Outage, |c| c.measure(|| c.lock().try_lock())),
    ("try_lock_for", Row::TimedWait, Expect::Outage, |c| c.measure(|| c.lock().try_lock_for(WAIT))),
    ("cancelled lock", Row::Cancellation, Expect::Cancellation, |c| {
        c.measure(|| c.lock().acquire(AcquireMethod::With(c.cancelled_wait())))
    }),
    ("lock", Row::Lock, Expect::Outage, |c| c.measure(|| c.lock().with_ttl(RETRY_TTL).lock())),
    ("is_locked", Row::SingleRequest, Expect::Outage, |c| c.measure(|| c.lock().is_locked())),
    ("force_unlock", Row::SingleRequest, Expect::OutageOrIndeterminate, |c| {
        c.measure(|| c.lock().force_unlock())
    }),
    ("unlock", Row::Release, Expect::Success, |c| {
        let guard = c.lock().lock()?;
        c.measure(|| guard.unlock())
    }),
    ("release_unused", Row::Release, Expect::Success, |c| {
        let guard = c.lock().lock()?;
        c.measure(|| guard.release_unused())
    }),
];

/// The calls that need only mutexes, and so work on every topology.
#[rustfmt::skip]
const MUTEX_CALLS: &[Entry] = &[
    ("ping", Row::SingleRequest, Expect::Outage, |c| c.measure(|| c.client.ping())),
    ("list", Row::EveryServer, Expect::Unreachable, |c| c.measure(|| c.client.list("*"))),
    ("doctor", Row::EveryServer, Expect::Unreachable, |c| c.measure(|| c.client.doctor())),
    ("inspect", Row::SingleRequest, Expect::Outage, |c| c.measure(|| c.lock().inspect())),
    ("try_lock_until", Row::TimedWait, Expect::Outage, |c| {
        c.measure(|| c.lock().acquire(AcquireMethod::Until(Instant::now() + WAIT)))
    }),
    ("verify", Row::SingleRequest, Expect::Outage, |c| {
        let guard = c.lock().lock()?;
        c.measure(|| guard.verify())
    }),
    ("extend", Row::SingleRequest, Expect::OutageOrIndeterminate, |c| {
        let guard = c.lock().with_options(fixed_lease(LONG_TTL)).lock()?;
        c.measure(|| guard.extend(LONG_TTL))
    }),
    ("drop of many guards", Row::Release, Expect::Success, |c| {
        let lock = |i| c.client.mutex(format!("{}:{i}", c.name)).lock();
        let guards = (0..10).map(lock).collect::<Result<Vec<_>>>()?;
        c.measure(|| {
            drop(guards);
            Ok(())
        })
    }),
    ("unlock during a renewal", Row::Release, Expect::Success, |c| {
        let ttl = secs(9);
        let guard = c.lock().with_ttl(ttl).lock()?;
        c.wait_for_outage();
        eventually("a renewal is overdue", || guard.remaining() < ttl * 2 / 3 - ms(100));
        c.measure_now(|| guard.unlock())
    }),
    ("multi try_lock", Row::SingleRequest, Expect::Outage, |c| c.measure(|| c.multi().try_lock())),
    ("multi try_lock_for", Row::TimedWait, Expect::Outage, |c| {
        c.measure(|| c.multi().try_lock_for(WAIT))
    }),
    ("cancelled multi lock", Row::Cancellation, Expect::Cancellation, |c| {
        c.measure(|| c.multi().lock_with(c.cancelled_wait()))
    }),
    ("multi lock", Row::Lock, Expect::Outage, |c| {
        c.measure(|| c.multi().with_ttl(RETRY_TTL).lock())
    }),
    ("multi unlock", Row::Release, Expect::Success, |c| {
        let guard = c.multi().lock()?;
        c.measure(|| guard.unlock())
    }),
    ("multi release_unused", Row::Release, Expect::Success, |c| {
        let guard = c.multi().lock()?;
        c.measure(|| guard.release_unused())
    }),
    ("try_lock_any", Row::SingleRequest, Expect::Outage, |c| {
        c.measure(|| c.multi().try_lock_any())
    }),
    ("timed lock_any", Row::TimedWait, Expect::Outage, |c| {
        c.measure(|| c.multi().lock_any_with(WAIT))
    }),
    ("cancelled lock_any", Row::Cancellation, Expect::Cancellation, |c| {
        c.measure(|| c.multi().lock_any_with(c.cancelled_wait()))
    }),
    ("lock_any", Row::Lock, Expect::Outage, |c| {
        c.measure(|| c.multi().with_ttl(RETRY_TTL).lock_any())
    }),
    ("inspect_any", Row::SingleRequest, Expect::Outage, |c| c.measure(|| c.multi().inspect_any())),
];

/// The calls that Redlock does not support.
#[rustfmt::skip]
const PRIMARY_CALLS: &[Entry] = &[
    ("available_permits", Row::SingleRequest, Expect::Outage, |c| {
        c.measure(|| c.client.semaphore(&c.name, 3).available_permits())
    }),
    ("downgrade", Row::Release, Expect::OutageOrIndeterminate, |c| {
        let guard = c.client.rw_lock(&c.name).write()?;
        c.measure(|| guard.downgrade())
    }),
    ("transaction", Row::Transaction, Expect::OutageOrLoss, |c| {
        let guard = c.client.mutex(&c.name).with_ttl(RETRY_TTL).lock()?;
        // After a first write, the fault hits the transaction. In the next row, it hits the probe.
        guard.transaction::<()>(&c.write())?;
        c.measure(|| guard.transaction::<()>(&c.write()))
    }),
    ("multi transaction", Row::Transaction, Expect::OutageOrLoss, |c| {
        let guard = c.multi().with_ttl(RETRY_TTL).lock()?;
        c.measure(|| guard.transaction::<()>(&c.write()))
    }),
    ("cancelled transaction", Row::Cancellation, Expect::Cancellation, |c| {
        let guard = c.client.mutex(&c.name).lock()?;
        c.measure(|| {
            cancel_soon(&c.client_token);
            guard.transaction::<()>(&c.write())
        })
    }),
    ("jobs", Row::EveryServer, Expect::Unreachable, |c| c.measure(|| c.client.jobs("*"))),
    ("try_run", Row::SingleRequest, Expect::Outage, |c| {
        c.measure(|| c.client.job(&c.name).try_run(|_| Ok(())))
    }),
    ("run_with", Row::TimedWait, Expect::Outage, |c| {
        c.measure(|| c.client.job(&c.name).run_with(WAIT, |_| Ok(())))
    }),
    ("status", Row::SingleRequest, Expect::Outage, |c| {
        c.measure(|| c.client.job(&c.name).status())
    }),
    ("history", Row::SingleRequest, Expect::Outage, |c| {
        c.measure(|| c.client.job(&c.name).history())
    }),
    ("forget", Row::SingleRequest, Expect::OutageOrIndeterminate, |c| {
        c.measure(|| c.client.job(&c.name).forget())
    }),
    ("complete", Row::Complete, Expect::OutageOrIndeterminate, |c| {
        let run = c.begin_job()?;
        c.measure(|| run.complete())
    }),
    ("get", Row::Lock, Expect::Outage, |c| c.measure(|| c.value().get())),
    ("immediate get", Row::SingleRequest, Expect::Outage, |c| {
        c.measure(|| c.value().get_with(Wait::immediate()))
    }),
    ("set", Row::Update, Expect::Outage, |c| c.measure(|| c.value().set(&1))),
    ("remove", Row::Update, Expect::Outage, |c| c.measure(|| c.value().remove())),
    ("update", Row::Update, Expect::Outage, |c| c.measure(|| c.value().update(|n| *n += 1))),
    ("timed update", Row::TimedWait, Expect::Outage, |c| {
        c.measure(|| c.value().update_with(WAIT, |n| *n += 1))
    }),
    ("cancelled update", Row::Cancellation, Expect::Cancellation, |c| {
        c.measure(|| c.value().update_with(c.cancelled_wait(), |n| *n += 1))
    }),
    ("wait_while", Row::Lock, Expect::Outage, |c| c.measure(|| c.value().wait_while(|_| true))),
    ("timed wait_while", Row::TimedWait, Expect::Outage, |c| {
        c.measure(|| c.value().wait_while_with(WAIT, |_| true))
    }),
    ("cancelled wait_while", Row::Cancellation, Expect::Cancellation, |c| {
        c.measure(|| c.value().wait_while_with(c.cancelled_wait(), |_| true))
    }),
];

#[rustfmt::skip]
const REDLOCK_CALLS: &[Entry] = &[
    ("end_quarantine", Row::EveryServer, Expect::Unreachable, |c| {
        c.measure(|| c.client.end_quarantine())
    }),
];

fn calls(is_redlock: bool) -> Vec<Call> {
    use LockType::{Fair, Job, Mutex, Permits, Read, Reentrant, Write};
    let mut tables = vec![(Mutex, MUTEX_CALLS)];
    tables.extend([Mutex, Reentrant, Fair].map(|kind| (kind, LOCK_CALLS)));
    if is_redlock {
        tables.push((Mutex, REDLOCK_CALLS));
    } else {
        tables.push((Mutex, PRIMARY_CALLS));
        tables.extend([Write, Read, Job, Permits].map(|kind| (kind, LOCK_CALLS)));
    }
    let mut calls = Vec::new();
    for (kind, table) in tables {
        for &(name, row, expect, body) in table {
            calls.push(Call {
                name,
                kind,
                row,
                expect,
                body,
            });
        }
    }
    calls
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Frozen,
    Refusing,
    /// Two slow replies, and then silence.
    Stalling,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Company {
    Alone,
    BesideOtherThreads,
}

/// A point at which all callers wait for the test. Unlike a `Barrier`, it survives a panic.
#[derive(Default)]
struct Checkpoint {
    arrivals: AtomicUsize,
    opened: CancellationToken,
}

impl Checkpoint {
    fn pass(&self) {
        self.arrivals.fetch_add(1, Ordering::SeqCst);
        assert!(
            self.opened.wait_timeout(2 * TIMEOUT),
            "another call is not ready"
        );
    }

    /// Waits for all `callers`, and lets them continue after `action`.
    fn open_after(&self, callers: usize, action: impl FnOnce()) {
        eventually("all calls are ready", || {
            self.arrivals.load(Ordering::SeqCst) == callers
        });
        action();
        self.opened.cancel();
    }
}

/// What the calls of one case share.
struct Case<'a> {
    nodes: &'a [&'a ProxiedServer],
    outage_error: ErrorKind,
    fault: Fault,
    company: Company,
    slowdown: Checkpoint,
    outage: Checkpoint,
    longest: Mutex<BTreeMap<Row, (Duration, String)>>,
}

impl Case<'_> {
    fn run(&self, builder: &ClientBuilder) {
        let calls = calls(self.outage_error == Quorum);
        let new_caller = |(index, call)| Caller::new(self, call, index, builder.clone());
        let callers: Vec<_> = calls.iter().enumerate().map(new_caller).collect();
        thread::scope(|scope| {
            scope.spawn(|| self.inject_fault(calls.len()));
            for_each(&callers, |caller| {
                (caller.call.body)(caller).expect("failed to prepare the call");
            });
        });
        let (elapsed, ()) = timed(|| self.recover(&callers));
        println!("The cleanups took {elapsed:.2?}");
        for (row, (elapsed, call)) in self.longest.lock().iter() {
            let limit = self.limit(*row);
            println!("{row:?}: {elapsed:.2?} of {limit:.2?}, in {call}");
        }
    }

    fn inject_fault(&self, callers: usize) {
        if self.fault == Fault::Stalling {
            self.slowdown.open_after(callers, || {
                for node in self.nodes {
                    node.proxy.set_latency(SLOW_ROUND_TRIP);
                }
            });
        }
        self.outage.open_after(callers, || {
            for node in self.nodes {
                match self.fault {
                    Fault::Frozen => node.server.pause().unwrap(),
                    Fault::Refusing => node.proxy.partition(),
                    Fault::Stalling => node.proxy.black_hole(true),
                }
            }
        });
    }

    /// Lets the clients finish their cleanups, which would otherwise be retried for minutes.
    fn recover(&self, callers: &[Caller]) {
        for node in self.nodes {
            node.server.resume().unwrap();
            node.proxy.set_latency(Duration::ZERO);
            node.proxy.black_hole(false);
            node.proxy.refuse(false);
        }
        for caller in callers {
            assert!(
                caller.client.flush(TIMEOUT),
                "{caller:?} has not cleaned up"
            );
        }
    }

    fn limit(&self, row: Row) -> Duration {
        row.limit(self.nodes.len().try_into().unwrap())
    }
}

/// The client and the lock of one call.
struct Caller<'a> {
    case: &'a Case<'a>,
    call: &'a Call,
    client: Client,
    client_token: CancellationToken,
    name: String,
}

impl fmt::Debug for Caller<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({:?})", self.call.name, self.call.kind)
    }
}

impl<'a> Caller<'a> {
    fn new(case: &'a Case, call: &'a Call, index: usize, builder: ClientBuilder) -> Caller<'a> {
        let client_token = CancellationToken::new();
        let builder = builder.io_timeout(IO_TIMEOUT).connect_timeout(IO_TIMEOUT);
        let builder = builder.ttl(LONG_TTL).cancelled_by(&client_token);
        let client = builder.build().unwrap();
        eventually("the client connects", || client.ping().is_ok());
        let name = format!("{{{index}}}lock");
        Caller {
            case,
            call,
            client,
            client_token,
            name,
        }
    }

    fn lock(&self) -> AnyLock {
        self.call.kind.of(&self.client, &self.name)
    }

    fn multi(&self) -> MultiMutex {
        let name = &self.name;
        self.client
            .multi_mutex([name.clone(), format!("{name}:2"), format!("{name}:3")])
    }

    fn value(&self) -> SharedValue<u32> {
        let value = self.client.shared_value(format!("{}:value", self.name));
        value.with_options(LockOptions::new().ttl(RETRY_TTL))
    }

    fn begin_job(&self) -> Result<JobRun> {
        let job = self.client.job(&self.name).with_ttl(RETRY_TTL);
        Ok(job.begin(Wait::default())?.expect("already completed"))
    }

    fn write(&self) -> Pipeline {
        pipe().incr(format!("{}:data", self.name), 1).clone()
    }

    fn cancelled_wait(&self) -> Wait {
        let token = CancellationToken::new();
        cancel_soon(&token);
        Wait::forever().cancelled_by(&token)
    }

    /// Runs `call` once the outage has begun, and checks its result and its duration.
    fn measure<T>(&self, call: impl FnOnce() -> Result<T>) -> Result<()> {
        self.wait_for_outage();
        self.measure_now(call)
    }

    fn wait_for_outage(&self) {
        if self.case.fault == Fault::Stalling {
            self.case.slowdown.pass();
            // The client now expects slow replies. On a busy machine, these may even time out.
            let mutex = self.client.mutex(format!("{}:slow", self.name));
            drop(mutex.try_lock());
        }
        self.case.outage.pass();
    }

    fn measure_now<T>(&self, call: impl FnOnce() -> Result<T>) -> Result<()> {
        let finished = CancellationToken::new();
        thread::scope(|scope| {
            let _stop = CancelOnDrop(&finished);
            if self.case.company == Company::BesideOtherThreads {
                self.spawn_neighbors(scope, &finished);
            }
            let (elapsed, result) = timed(call);
            self.check(elapsed, result.err());
        });
        Ok(())
    }

    /// Spawns threads that keep using the client with other timeouts and TTLs, two of them on the
    /// same lock. They get a head start, so that the call usually finds them in its way.
    fn spawn_neighbors<'scope>(
        &self,
        scope: &'scope thread::Scope<'scope, '_>,
        finished: &'scope CancellationToken,
    ) {
        let other = LockType::Mutex.of(&self.client, &format!("{}:other", self.name));
        let neighbors = [
            (self.lock(), Wait::forever()),
            (self.lock().with_ttl(secs(3)), Wait::for_duration(ms(500))),
            (other.with_ttl(secs(1)), Wait::immediate()),
        ];
        for (lock, wait) in neighbors {
            let method = AcquireMethod::With(wait.cancelled_by(finished));
            scope.spawn(move || {
                loop {
                    drop(lock.acquire(method.clone()));
                    if finished.wait_timeout(ms(100)) {
                        return;
                    }
                }
            });
        }
        thread::sleep(ms(50));
    }

    fn check(&self, elapsed: Duration, error: Option<leasehold::Error>) {
        let Call { row, expect, .. } = *self.call;
        let description = format!("{self:?}");
        let limit = self.case.limit(row);
        assert_within(elapsed, limit, &description);
        let kind = error.as_ref().map(leasehold::Error::kind);
        assert!(
            expect.allows(kind, self.case.outage_error),
            "{description}: expected {expect:?}, got {error:?}"
        );
        let mut longest = self.case.longest.lock();
        let longest = longest.entry(row).or_default();
        if elapsed > longest.0 {
            *longest = (elapsed, description);
        }
    }
}

struct CancelOnDrop<'a>(&'a CancellationToken);

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

fn cancel_soon(token: &CancellationToken) {
    let token = token.clone();
    thread::spawn(move || {
        thread::sleep(WAIT);
        token.cancel();
    });
}

/// A topology whose servers can all be made silent.
trait Deployment {
    fn run(&self, fault: Fault, company: Company);
}

impl<T: Topology> Deployment for T {
    fn run(&self, fault: Fault, company: Company) {
        run_case(&self.builder(), &[self.node()], Unavailable, fault, company);
    }
}

struct ThreeNodes(RedlockFixture);

impl ThreeNodes {
    fn start() -> Self {
        Self(RedlockFixture::start(3))
    }
}

impl Deployment for ThreeNodes {
    fn run(&self, fault: Fault, company: Company) {
        let nodes: Vec<_> = self.0.nodes.iter().collect();
        run_case(&self.0.builder(), &nodes, Quorum, fault, company);
    }
}

fn run_case(
    builder: &ClientBuilder,
    nodes: &[&ProxiedServer],
    outage_error: ErrorKind,
    fault: Fault,
    company: Company,
) {
    let case = Case {
        nodes,
        outage_error,
        fault,
        company,
        slowdown: Checkpoint::default(),
        outage: Checkpoint::default(),
        longest: Mutex::default(),
    };
    case.run(builder);
}

#[rstest]
#[case::standalone_frozen(Standalone::start, Fault::Frozen, Company::Alone)]
#[ignore = "long level"]
#[case::standalone_refusing(Standalone::start, Fault::Refusing, Company::BesideOtherThreads)]
#[ignore = "long level"]
#[case::standalone_stalling(Standalone::start, Fault::Stalling, Company::BesideOtherThreads)]
#[ignore = "long level"]
#[case::sentinel_frozen(Sentinel::start, Fault::Frozen, Company::BesideOtherThreads)]
#[ignore = "long level"]
#[case::sentinel_refusing(Sentinel::start, Fault::Refusing, Company::Alone)]
#[ignore = "long level"]
#[case::sentinel_stalling(Sentinel::start, Fault::Stalling, Company::Alone)]
#[ignore = "long level"]
#[case::cluster_frozen(Cluster::start, Fault::Frozen, Company::BesideOtherThreads)]
#[ignore = "long level"]
#[case::cluster_refusing(Cluster::start, Fault::Refusing, Company::Alone)]
#[ignore = "long level"]
#[case::cluster_stalling(Cluster::start, Fault::Stalling, Company::Alone)]
#[ignore = "long level"]
#[case::redlock_frozen(ThreeNodes::start, Fault::Frozen, Company::BesideOtherThreads)]
#[ignore = "long level"]
#[case::redlock_refusing(ThreeNodes::start, Fault::Refusing, Company::Alone)]
#[ignore = "long level"]
#[case::redlock_stalling(ThreeNodes::start, Fault::Stalling, Company::Alone)]
#[ignore = "long level"]
#[case::redlock_refusing_beside_threads(
    ThreeNodes::start,
    Fault::Refusing,
    Company::BesideOtherThreads
)]
#[ignore = "long level"]
#[case::redlock_stalling_beside_threads(
    ThreeNodes::start,
    Fault::Stalling,
    Company::BesideOtherThreads
)]
fn every_call_returns_within_its_limit<D: Deployment>(
    #[case] start: fn() -> D,
    #[case] fault: Fault,
    #[case] company: Company,
) {
    // With neighbors, a case has up to two thousand threads.
    let _serial = (company == Company::BesideOtherThreads).then(serialize_cpu_heavy);
    start().run(fault, company);
}
