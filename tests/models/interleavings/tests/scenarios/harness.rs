//! Runs a scenario under shuttle, and checks the invariants that all scenarios share.
//!
//! The harness uses the real `std::sync`, so none of its locks may be held across a yield.

use std::env;
use std::mem::ManuallyDrop;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use leasehold::connection::ConnectionManager;
use leasehold::testing::entries;
use leasehold::{Client, Lease};
use shuttle::scheduler::RandomScheduler;
use shuttle::{Config, FailurePersistence, MaxSteps, Runner, thread};
use uninstrumented::testing::Server;

use crate::history::{History, SERVER_ARGS};

pub(crate) const TTL: Duration = Duration::from_millis(300);
const DEFAULT_INTERLEAVINGS: usize = 300;
/// Cleanup is retried and repeated on the real clock, so a number of polls cannot bound it.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(20);

/// Runs `scenario` in random interleavings, each with a new client and lock name. Returns the total
/// number of renewals.
pub(crate) fn explore(scenario: fn(Client, &str)) -> usize {
    explore_lock(str::to_owned, move |client, name, _| scenario(client, name))
}

/// Sends commands as another program would.
#[derive(Clone)]
pub(crate) struct Admin(Arc<Mutex<redis::Connection>>);

impl Admin {
    pub(crate) fn run(&self, command: &[&str]) {
        let mut connection = self.0.lock().unwrap();
        let mut request = redis::cmd(command[0]);
        request.arg(&command[1..]).exec(&mut *connection).unwrap();
    }
}

/// Like [`explore`], for a lock whose key is not its name.
pub(crate) fn explore_lock(
    lock_key: fn(&str) -> String,
    scenario: impl Fn(Client, &str, &Admin) + Send + Sync + 'static,
) -> usize {
    // The deadlock detector is process-wide, so scenarios cannot run concurrently.
    static SERIAL: Mutex<()> = Mutex::new(());
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let interleavings = match env::var("LEASEHOLD_INTERLEAVINGS") {
        Ok(count) => count.parse().expect("invalid LEASEHOLD_INTERLEAVINGS"),
        Err(_) => DEFAULT_INTERLEAVINGS,
    };
    assert_ne!(interleavings, 0);

    // Force waiters to poll, because a blocking pub/sub read would stall every shuttle thread.
    let no_pubsub = ["--rename-command", "SUBSCRIBE", ""];
    let server = Server::start_with(SERVER_ARGS.split(' ').chain(no_pubsub)).unwrap();
    // The pool spawns OS threads, so it is built outside the scheduler.
    let pool = r2d2::Pool::builder()
        .min_idle(Some(0))
        .build(ConnectionManager::open(server.url()).unwrap())
        .unwrap();
    // Dropping a connection locks a mutex, which is only possible inside the scheduler.
    let pool = ManuallyDrop::new(pool);
    let admin = redis::Client::open(server.url()).unwrap();
    let admin = Admin(Arc::new(Mutex::new(admin.get_connection().unwrap())));

    let mut config = Config::new();
    config.silence_warnings = true;
    // Every millisecond of a timed wait is a scheduling step.
    config.max_steps = MaxSteps::FailAfter(50_000_000);
    // Schedules cannot be replayed, because the server is real.
    config.failure_persistence = FailurePersistence::None;
    config.stack_size = 4 << 20;

    let renewals = Arc::new(AtomicUsize::new(0));
    let total_renewals = renewals.clone();
    Runner::new(RandomScheduler::new(interleavings), config).run(move || {
        let name = uuid::Uuid::new_v4().to_string();
        let builder = Client::builder().pool(r2d2::Pool::clone(&pool)).ttl(TTL);
        let builder = builder.local_handoff(Duration::from_secs(60));
        scenario(builder.build().unwrap(), &name, &admin);

        let mut history = History::default();
        let start = Instant::now();
        let mut is_clean = false;
        while !is_clean && start.elapsed() < CLEANUP_TIMEOUT {
            thread::yield_now();
            history.update(&mut admin.0.lock().unwrap(), &lock_key(&name));
            is_clean = history.outstanding.is_empty();
        }
        assert!(is_clean, "never released: {:?}", history.outstanding);
        assert!(history.grants > 0, "no grant was recorded");
        assert!(!history.released.is_empty(), "no release was recorded");
        renewals.fetch_add(history.renewals, SeqCst);
    });
    total_renewals.load(SeqCst)
}

/// Joins `threads`, and asserts that they leaked no process-local state.
pub(crate) fn join_all<const N: usize>(client: &Client, threads: [thread::JoinHandle<()>; N]) {
    for thread in threads {
        thread.join().unwrap();
    }
    assert_eq!(entries(client), 0);
}

/// A critical section that asserts mutual exclusion and increasing fencing tokens.
#[derive(Clone, Default)]
pub(crate) struct CriticalSection {
    occupant: Arc<Mutex<Option<Lease>>>,
    last_token: Arc<AtomicU64>,
}

impl CriticalSection {
    pub(crate) fn run(&self, lease: &Lease, body: impl FnOnce()) {
        let previous = self.occupant.lock().unwrap().replace(lease.clone());
        let overlaps = lease.is_held() && previous.is_some_and(|other| other.is_held());
        assert!(!overlaps, "two threads hold the lock");
        let token = lease.fencing_token().get();
        let last_token = self.last_token.swap(token, SeqCst);
        assert!(token > last_token, "token {token} follows {last_token}");
        body();
        let mut occupant = self.occupant.lock().unwrap();
        occupant.take_if(|occupant| occupant.fencing_token().get() == token);
    }
}
