//! The test matrix, and the environment that each case runs in.

use std::thread::JoinHandle;

pub(crate) use leasehold::ErrorKind::*;
pub(crate) use leasehold::Result;
pub(crate) use leasehold::testing::{entries, lose, suspend};
pub(crate) use rstest::rstest;
pub(crate) use rstest_reuse::{apply, template};
pub(crate) use test_support::prelude::*;

/// For tests that wait for a renewal or an expiry. Renewals are due after a third of it, so a lease
/// survives a stall of 1.5 s.
pub(crate) const SHORT_TTL: Duration = ms(2400);

// Every lock type runs at least once. A topology never sees the type, only its scripts and keys, so
// each runs just the types that differ in a way that matters to it:
//
// - With replicas, `WAIT` follows a script. There are three sets: mutex, permits and job.
// - Sentinel only finds the primary, which is the same for every type.
// - On Cluster, all keys of a lock must share a slot. There are four layouts of keys.
// - Redlock supports only mutexes. A `FairMutex` queues each thread on the nodes, whereas a `Mutex`
//   queues one per client. Reentrancy never reaches a node.
#[template]
#[rstest]
#[case::standalone_mutex(Env::start::<Standalone>(LockType::Mutex))]
#[case::standalone_reentrant_mutex(Env::start::<Standalone>(LockType::Reentrant))]
#[case::standalone_fair_mutex(Env::start::<Standalone>(LockType::Fair))]
#[case::standalone_rw_lock_read(Env::start::<Standalone>(LockType::Read))]
#[case::standalone_semaphore_many(Env::start::<Standalone>(LockType::Permits))]
#[ignore = "long level"]
#[case::replicated_mutex(Env::start::<Replicated>(LockType::Mutex))]
#[case::replicated_job(Env::start::<Replicated>(LockType::Job))]
#[ignore = "long level"]
#[case::replicated_semaphore(Env::start::<Replicated>(LockType::Permit))]
#[case::sentinel_mutex(Env::start::<Sentinel>(LockType::Mutex))]
#[ignore = "long level"]
#[case::cluster_mutex(Env::start::<Cluster>(LockType::Mutex))]
#[case::cluster_rw_lock_write(Env::start::<Cluster>(LockType::Write))]
#[ignore = "long level"]
#[case::cluster_job(Env::start::<Cluster>(LockType::Job))]
#[ignore = "long level"]
#[case::cluster_semaphore_many(Env::start::<Cluster>(LockType::Permits))]
#[case::redlock_mutex(Env::start::<Redlock>(LockType::Mutex))]
#[ignore = "long level"]
#[case::redlock_fair_mutex(Env::start::<Redlock>(LockType::Fair))]
#[ignore = "long level"]
#[case::standalone_rw_lock_write(Env::start::<Standalone>(LockType::Write))]
#[ignore = "long level"]
#[case::standalone_job(Env::start::<Standalone>(LockType::Job))]
fn all_combinations(#[case] env: Env) {}

// The basic operations run on all of those. The rest needs each type and each topology only once,
// and one case in the default level.
#[template]
#[rstest]
#[case::standalone_mutex(Env::start::<Standalone>(LockType::Mutex))]
#[ignore = "long level"]
#[case::standalone_reentrant_mutex(Env::start::<Standalone>(LockType::Reentrant))]
#[ignore = "long level"]
#[case::standalone_fair_mutex(Env::start::<Standalone>(LockType::Fair))]
#[ignore = "long level"]
#[case::standalone_rw_lock_read(Env::start::<Standalone>(LockType::Read))]
#[ignore = "long level"]
#[case::standalone_semaphore_many(Env::start::<Standalone>(LockType::Permits))]
#[ignore = "long level"]
#[case::replicated_job(Env::start::<Replicated>(LockType::Job))]
#[ignore = "long level"]
#[case::sentinel_semaphore(Env::start::<Sentinel>(LockType::Permit))]
#[ignore = "long level"]
#[case::cluster_rw_lock_write(Env::start::<Cluster>(LockType::Write))]
#[ignore = "long level"]
#[case::redlock_mutex(Env::start::<Redlock>(LockType::Mutex))]
fn each_type_and_topology(#[case] env: Env) {}

#[template]
#[rstest]
#[case::standalone_mutex(Env::start::<Standalone>(LockType::Mutex))]
#[ignore = "long level"]
#[case::standalone_reentrant_mutex(Env::start::<Standalone>(LockType::Reentrant))]
#[ignore = "long level"]
#[case::standalone_fair_mutex(Env::start::<Standalone>(LockType::Fair))]
#[ignore = "long level"]
#[case::standalone_rw_lock_write(Env::start::<Standalone>(LockType::Write))]
#[ignore = "long level"]
#[case::standalone_rw_lock_read(Env::start::<Standalone>(LockType::Read))]
#[case::standalone_job(Env::start::<Standalone>(LockType::Job))]
#[case::standalone_semaphore(Env::start::<Standalone>(LockType::Permit))]
#[ignore = "long level"]
#[case::standalone_semaphore_many(Env::start::<Standalone>(LockType::Permits))]
fn standalone_locks(#[case] env: Env) {}

// For behavior that only the scripts decide. Only Redlock changes those, and the three mutexes
// share theirs.
#[template]
#[rstest]
#[case::standalone_mutex(Env::start::<Standalone>(LockType::Mutex))]
#[case::standalone_rw_lock_write(Env::start::<Standalone>(LockType::Write))]
#[ignore = "long level"]
#[case::standalone_rw_lock_read(Env::start::<Standalone>(LockType::Read))]
#[ignore = "long level"]
#[case::standalone_job(Env::start::<Standalone>(LockType::Job))]
#[ignore = "long level"]
#[case::standalone_semaphore(Env::start::<Standalone>(LockType::Permit))]
#[ignore = "long level"]
#[case::standalone_semaphore_many(Env::start::<Standalone>(LockType::Permits))]
#[case::redlock_mutex(Env::start::<Redlock>(LockType::Mutex))]
fn all_scripts(#[case] env: Env) {}

#[template]
#[rstest]
#[case::standalone_mutex(Env::start::<Standalone>(LockType::Mutex))]
fn standalone_mutex(#[case] env: Env) {}

/// A dyn-compatible [`Topology`], so that each test is compiled only once.
trait Servers: Sync {
    fn node(&self) -> &ProxiedServer;
}

impl<T: Topology> Servers for T {
    fn node(&self) -> &ProxiedServer {
        Topology::node(self)
    }
}

/// Fresh servers, and two clients that contend for the lock `job`.
pub(crate) struct Env {
    pub kind: LockType,
    /// The client under test, which connects through the proxy.
    pub client: Client,
    /// The lock under test, on `client`.
    pub lock: AnyLock,
    /// A client that bypasses the proxy.
    pub direct: Client,
    /// A lock on `direct` that conflicts with `lock`.
    pub rival: AnyLock,
    /// Authenticates as `restricted:secret`, an ACL user that the test must create.
    pub restricted: ClientBuilder,
    pub is_redlock: bool,
    pub default_ttl: Duration,
    pub outage: ErrorKind,
    pub commands_per_acquire: usize,
    spec: String,
    servers: Box<dyn Servers>,
}

impl Env {
    pub(crate) fn start<T: Topology + 'static>(kind: LockType) -> Env {
        let servers = T::start();
        let builder = servers.builder().io_timeout(TIMEOUT);
        let client = builder.connect_timeout(TIMEOUT).build().unwrap();
        let direct = servers.direct_client();
        Env {
            kind,
            lock: kind.of(&client, "job"),
            client,
            rival: kind.conflicting().of(&direct, "job"),
            direct,
            restricted: servers.builder_as("restricted", "secret"),
            is_redlock: T::IS_REDLOCK,
            default_ttl: T::DEFAULT_TTL,
            outage: T::OUTAGE_ERROR,
            commands_per_acquire: T::COMMANDS,
            spec: servers.spec(),
            servers: Box::new(servers),
        }
    }

    pub(crate) fn builder(&self) -> ClientBuilder {
        builder_from_spec(&self.spec)
    }

    pub(crate) fn proxy(&self) -> &Proxy {
        &self.servers.node().proxy
    }

    pub(crate) fn connection(&self) -> Connection {
        self.servers.node().connection()
    }

    #[track_caller]
    pub(crate) fn query<T: redis::FromRedisValue>(&self, command: &str) -> T {
        query(&mut self.connection(), command)
    }

    pub(crate) fn flush_scripts(&self) {
        self.servers.node().flush_scripts();
    }

    pub(crate) fn is_free(&self, name: &str) -> bool {
        self.kind.is_free(self.servers.node(), name)
    }

    /// Returns another lock of the type under test.
    pub(crate) fn named(&self, name: &str) -> AnyLock {
        self.kind.of(&self.client, name)
    }

    #[track_caller]
    pub(crate) fn delete_key(&self) {
        assert!(delete(&mut self.connection(), &self.kind.key("job")));
    }

    /// Counts the calls of `script` on the lock `name` that went through the proxy.
    pub(crate) fn calls(&self, script: &str, name: &str) -> usize {
        let matches = |request: &_| self.kind.matches_script(script, name, request);
        self.proxy().count(matches)
    }

    /// The fencing token reported after `holder` crashes. Shared locks do not record crashes.
    pub(crate) fn crash_token(&self, holder: &Lease) -> Option<u64> {
        (!self.kind.is_shared()).then(|| holder.fencing_token().get())
    }

    /// Waits until a client is queued for `job`.
    #[track_caller]
    pub(crate) fn wait_until_blocked(&self) {
        eventually("a client waits", || self.rival.waiters() >= 1);
    }

    /// Spawns a process whose entry point calls [`child_env`].
    pub(crate) fn spawn(&self, entry_point: impl FnOnce() -> TestResult) -> Child {
        let child = Child::builder(entry_point).arg(&self.spec);
        child.arg(format!("{:?}", self.kind)).spawn()
    }
}

pub(crate) fn child_env() -> (ClientBuilder, LockType) {
    let args = child_args();
    (builder_from_spec(&args[0]), LockType::from_name(&args[1]))
}

pub(crate) fn timed_methods(timeout: Duration) -> [AcquireMethod; 3] {
    use AcquireMethod::{For, Until, With};
    let deadline = Instant::now() + timeout;
    [For(timeout), Until(deadline), With(timeout.into())]
}

pub(crate) fn all_methods() -> impl Iterator<Item = AcquireMethod> {
    let untimed = [AcquireMethod::Blocking, AcquireMethod::Try];
    untimed.into_iter().chain(timed_methods(TIMEOUT))
}

/// A thread that acquires, verifies and releases a lock. Being a separate thread, it triggers
/// neither reentrancy nor deadlock detection.
pub(crate) struct Contender(JoinHandle<Result<Lease>>);

impl Contender {
    pub(crate) fn spawn(lock: &AnyLock) -> Contender {
        Contender::with(lock, AcquireMethod::For(TIMEOUT))
    }

    pub(crate) fn with(lock: &AnyLock, method: AcquireMethod) -> Contender {
        let lock = lock.clone();
        Contender(thread::spawn(move || {
            let guard = lock.acquire(method)?;
            let lease = guard.lease();
            guard.verify()?;
            guard.unlock().map(|()| lease)
        }))
    }

    pub(crate) fn is_waiting(&self) -> bool {
        !self.0.is_finished()
    }

    /// Returns the released lease.
    #[track_caller]
    pub(crate) fn join(self) -> Result<Lease> {
        join_thread(self.0)
    }
}

pub(crate) fn try_contend(lock: &AnyLock) -> Result<Lease> {
    Contender::with(lock, AcquireMethod::Try).join()
}

pub(crate) fn contend_for(lock: &AnyLock, timeout: Duration) -> Result<Lease> {
    Contender::with(lock, AcquireMethod::For(timeout)).join()
}
