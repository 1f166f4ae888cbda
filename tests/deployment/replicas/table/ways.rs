//! The ways in which a request reaches the primary.

use std::fmt;

use leasehold::{Lease, Result};
use parking_lot::Mutex;
use redis::pipe;
use test_support::prelude::*;

use crate::deployment::replicas::fixtures::shard::{LONG_TTL, Shard, bystander};

pub(super) const LOCK: &str = "a";
/// A read gets this key.
pub(super) const DATA: &str = "{a}data";
/// A transaction increments this key.
pub(super) const COUNT: &str = "{a}count";

pub(super) const WAYS: [Way; 15] = [
    way("alone", Effect::Grant, alone),
    way("multiplexed", Effect::Grant, multiplexed),
    way("poll", Effect::Grant, poll),
    way("blocked claim", Effect::Grant, blocked_claim),
    way("set", Effect::Grant, set),
    way("extension", Effect::Extension, extension),
    way("completion", Effect::Completion, completion),
    way("fenced read", Effect::Read, fenced_read),
    way("transaction", Effect::Commit, transaction),
    way("resumed transaction", Effect::Commit, resumed_transaction),
    way("lookup", Effect::Read, lookup),
    way("single query", Effect::Commit, single_query),
    way("query", Effect::Commit, query),
    way("shared value", Effect::Completion, shared_value),
    way("shared turn", Effect::Completion, shared_turn),
];

/// What a request does, which is all that a rule may depend on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    Grant,
    Extension,
    Completion,
    Read,
    /// The only effect that is not safe to repeat.
    Commit,
}

pub(super) struct Way {
    name: &'static str,
    pub(super) effect: Effect,
    pub(super) prepare: fn(&Arc<Shard>, ClientBuilder) -> Result<Call>,
}

impl fmt::Debug for Way {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

const fn way(
    name: &'static str,
    effect: Effect,
    prepare: fn(&Arc<Shard>, ClientBuilder) -> Result<Call>,
) -> Way {
    Way {
        name,
        effect,
        prepare,
    }
}

/// Says whether a primary agrees with what a call has returned. It keeps the call's guard alive.
pub(super) type Evidence = Box<dyn Fn(&ProxiedServer) -> bool + Send>;

/// A call that has yet to be made.
pub(super) struct Call {
    pub(super) client: Client,
    /// Sees each of the call's requests before the server does, until it finds the one that this
    /// way is about. It also does whatever that request needs to succeed.
    pub(super) is_request: Box<dyn Matcher>,
    pub(super) run: Box<dyn FnOnce() -> Result<Evidence> + Send>,
}

impl Call {
    fn new(
        client: Client,
        is_request: impl Matcher,
        run: impl FnOnce() -> Result<Evidence> + Send + 'static,
    ) -> Self {
        Self {
            client,
            is_request: Box::new(is_request),
            run: Box::new(run),
        }
    }

    fn lock(client: Client, is_request: impl Matcher) -> Self {
        let mutex = client.mutex(LOCK);
        Self::new(client, is_request, move || {
            let guard = mutex.lock()?.into_sendable();
            Ok(Box::new(move |primary| stores(primary, guard.lease())))
        })
    }
}

/// Returns a client that has already learned what it needs to know about the primary.
fn warm_client(builder: ClientBuilder) -> Result<Client> {
    let client = builder.build()?;
    let guard = client.mutex("warm").lock()?;
    guard.transaction::<()>(pipe().del("{warm}data"))?;
    guard.unlock()?;
    Ok(client)
}

fn stores(primary: &ProxiedServer, lease: &Lease) -> bool {
    let info = bystander(primary).mutex(lease.name()).inspect().unwrap();
    info.state == LockState::Held && info.fencing_token == Some(lease.fencing_token())
}

fn alone(_: &Arc<Shard>, builder: ClientBuilder) -> Result<Call> {
    Ok(Call::lock(warm_client(builder)?, is_acquire))
}

/// Another call has the only pooled connection.
fn multiplexed(shard: &Arc<Shard>, builder: ClientBuilder) -> Result<Call> {
    let client = warm_client(builder.pool_size(1))?;
    let proxy = &shard.primary.proxy;
    let occupied = proxy.once(named("GET"), Action::WithholdReply);
    let value = client.shared_value::<u8>("occupied");
    thread::spawn(move || value.get());
    assert!(occupied.wait_hit(TIMEOUT));
    Ok(Call::lock(client, move |request: &Request| {
        if is_acquire(request) {
            occupied.remove();
        }
        is_acquire(request)
    }))
}

/// Another library holds the lock, and does not announce its release.
fn poll(shard: &Arc<Shard>, builder: ClientBuilder) -> Result<Call> {
    let client = warm_client(builder)?;
    set_foreign_lock(&mut shard.primary.connection(), LOCK, LONG_TTL);
    let shard = Arc::downgrade(shard);
    let attempts = AtomicUsize::new(0);
    Ok(Call::lock(client, move |request: &Request| {
        if !is_acquire(request) || attempts.fetch_add(1, Ordering::SeqCst) < 3 {
            return false;
        }
        let shard = shard.upgrade().unwrap();
        delete(&mut shard.primary.connection(), LOCK);
        shard.wait_for_replication();
        true
    }))
}

/// The claim waits on the server, behind a `BLPOP`.
fn blocked_claim(shard: &Arc<Shard>, builder: ClientBuilder) -> Result<Call> {
    // Claims are blocked only on a slow link.
    shard.primary.proxy.set_latency(ms(2));
    let client = warm_client(builder)?;
    let holder = bystander(&shard.primary).mutex(LOCK).lock()?;
    let holder = Mutex::new(Some(holder.into_sendable()));
    let shard = Arc::downgrade(shard);
    Ok(Call::lock(client, move |request: &Request| {
        let mut holder = holder.lock();
        if request.name() == "BLPOP" && holder.is_some() {
            *holder = None;
            shard.upgrade().unwrap().wait_for_replication();
        }
        holder.is_none() && is_acquire(request)
    }))
}

fn set(_: &Arc<Shard>, builder: ClientBuilder) -> Result<Call> {
    let client = warm_client(builder)?;
    let set = client.multi_mutex([LOCK, "b", "c"]);
    Ok(Call::new(client, is_acquire, move || {
        let guard = set.lock()?.into_sendable();
        Ok(Box::new(move |primary| {
            guard.leases().iter().all(|lease| stores(primary, lease))
        }))
    }))
}

fn extension(_: &Arc<Shard>, builder: ClientBuilder) -> Result<Call> {
    let client = warm_client(builder)?;
    let mutex = client.mutex(LOCK).with_options(fixed_lease(LONG_TTL / 4));
    let guard = mutex.lock()?.into_sendable();
    Ok(Call::new(client, is_renewal, move || {
        guard.lease().extend(LONG_TTL)?;
        Ok(Box::new(move |primary| {
            stores(primary, guard.lease()) && primary.ttl(LOCK) > LONG_TTL / 2
        }))
    }))
}

fn completion(_: &Arc<Shard>, builder: ClientBuilder) -> Result<Call> {
    let client = warm_client(builder)?;
    let run = client.job(LOCK).begin(Wait::default())?;
    let run = run.expect("the job is new").into_sendable();
    Ok(Call::new(client, is_release, move || {
        run.into_inner().complete()?;
        Ok(Box::new(|primary| {
            let next = bystander(primary).job(LOCK).begin(Wait::immediate());
            matches!(next, Ok(None))
        }))
    }))
}

fn fenced_read(_: &Arc<Shard>, builder: ClientBuilder) -> Result<Call> {
    let client = warm_client(builder)?;
    let guard = client.mutex(LOCK).lock()?.into_sendable();
    Ok(Call::new(client, named("EXEC"), move || {
        let (value,): (Option<String>,) = guard.transaction(pipe().get(DATA))?;
        Ok(Box::new(move |primary| {
            stores(primary, guard.lease()) && get(&mut primary.connection(), DATA) == value
        }))
    }))
}

fn transaction(_: &Arc<Shard>, builder: ClientBuilder) -> Result<Call> {
    let client = warm_client(builder)?;
    let guard = client.mutex(LOCK).lock()?.into_sendable();
    Ok(Call::new(client, named("EXEC"), move || {
        guard.transaction::<()>(pipe().incr(COUNT, 1))?;
        Ok(Box::new(move |primary| {
            stores(primary, guard.lease()) && commits(primary) == 1
        }))
    }))
}

/// The write follows a read, and so sends only its second half.
fn resumed_transaction(_: &Arc<Shard>, builder: ClientBuilder) -> Result<Call> {
    let client = warm_client(builder)?;
    let guard = client.mutex(LOCK).lock()?.into_sendable();
    let is_writing = AtomicBool::new(false);
    let is_commit = move |request: &Request| {
        let is_write = request.contains(COUNT);
        is_writing.fetch_or(is_write, Ordering::SeqCst) && request.name() == "EXEC"
    };
    Ok(Call::new(client, is_commit, move || {
        guard.transaction::<()>(pipe().get(DATA))?;
        guard.transaction::<()>(pipe().incr(COUNT, 1))?;
        Ok(Box::new(move |primary| {
            stores(primary, guard.lease()) && commits(primary) == 1
        }))
    }))
}

fn lookup(_: &Arc<Shard>, builder: ClientBuilder) -> Result<Call> {
    let client = warm_client(builder)?;
    Ok(Call::new(client.clone(), named("GET"), move || {
        let (value,): (Option<String>,) = client.query(pipe().get(DATA))?;
        Ok(Box::new(move |primary| {
            get(&mut primary.connection(), DATA) == value
        }))
    }))
}

/// The write shares its round trip with the `MULTI`.
fn single_query(_: &Arc<Shard>, builder: ClientBuilder) -> Result<Call> {
    unfenced_commit(builder, pipe().incr(COUNT, 1).clone())
}

fn query(_: &Arc<Shard>, builder: ClientBuilder) -> Result<Call> {
    unfenced_commit(builder, pipe().incr(COUNT, 1).del("{a}other").clone())
}

fn unfenced_commit(builder: ClientBuilder, pipeline: redis::Pipeline) -> Result<Call> {
    let client = warm_client(builder)?;
    Ok(Call::new(client.clone(), named("EXEC"), move || {
        client.query::<()>(&pipeline)?;
        Ok(Box::new(|primary| commits(primary) == 1))
    }))
}

fn shared_value(shard: &Arc<Shard>, builder: ClientBuilder) -> Result<Call> {
    increment(shard, builder, |_| {})
}

/// Another thread is waiting, so the store goes through a multiplexer, and releases nothing.
fn shared_turn(shard: &Arc<Shard>, builder: ClientBuilder) -> Result<Call> {
    increment(shard, builder.local_handoff(LONG_TTL), |client| {
        let value = client.shared_value::<u32>(COUNT);
        thread::spawn(move || value.update(|_| {}));
        eventually("it queues", || leasehold::testing::queued(client) == 1);
    })
}

/// Updates a shared value, and calls `in_closure` before the store.
fn increment(shard: &Arc<Shard>, builder: ClientBuilder, in_closure: fn(&Client)) -> Result<Call> {
    let client = warm_client(builder)?;
    let value = client.shared_value::<u32>(COUNT);
    // This loads the script.
    value.set(&0)?;
    // The first request after the closure that commits anything is the one that stores the value.
    let has_changed = Arc::new(AtomicBool::new(false));
    let is_request = {
        let has_changed = has_changed.clone();
        move |request: &Request| {
            let commits = named("EXEC")(request) || request.script().is_some();
            commits && has_changed.load(Ordering::SeqCst)
        }
    };
    let shard = shard.clone();
    Ok(Call::new(client.clone(), is_request, move || {
        value.update(|count| {
            *count += 1;
            in_closure(&client);
            // A client that waits for no replica would otherwise lose its lock in a failover.
            if !has_changed.swap(true, Ordering::SeqCst) {
                shard.wait_for_replication();
            }
        })?;
        Ok(Box::new(|primary| commits(primary) == 1))
    }))
}

/// Returns how often `primary` has applied the commit.
pub(super) fn commits(primary: &ProxiedServer) -> u32 {
    let count: Option<u32> = primary.query(&format!("GET {COUNT}"));
    count.unwrap_or(0)
}
