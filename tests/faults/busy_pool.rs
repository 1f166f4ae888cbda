//! Callers that wait for a pooled connection are served in order, and within their own timeouts.

use std::os::unix::thread::JoinHandleExt;
use std::thread::JoinHandle;

use leasehold::Error;
use leasehold::connection::{ConnectionManager, ManagedConnection};
use r2d2::{CustomizeConnection, Pool, PooledConnection};

use crate::faults::util::*;

/// Lets a pool create only one connection. An attempt at a second shows that a caller is waiting.
#[derive(Debug)]
struct OnlyOne(Arc<AtomicUsize>);

impl CustomizeConnection<ManagedConnection, Error> for OnlyOne {
    fn on_acquire(&self, _: &mut ManagedConnection) -> leasehold::Result<()> {
        match self.0.fetch_add(1, Ordering::SeqCst) {
            0 => Ok(()),
            _ => Err(Client::builder().build().unwrap_err()),
        }
    }
}

struct SinglePool {
    pool: Pool<ConnectionManager>,
    attempts: Arc<AtomicUsize>,
    client: Client,
}

impl SinglePool {
    fn new(redis: &ProxiedServer) -> TestResult<Self> {
        let attempts = Arc::new(AtomicUsize::new(0));
        let pool = Pool::builder()
            .max_size(2)
            .min_idle(Some(0))
            .connection_customizer(Box::new(OnlyOne(attempts.clone())))
            .build(ConnectionManager::open(redis.proxy.url())?)?;
        let client = client_with_long_timeouts(Client::builder().pool(pool.clone()));
        Ok(Self {
            pool,
            attempts,
            client,
        })
    }

    /// Takes the only connection, and returns once a thread that inspects `first` waits for it.
    fn exhaust(&self) -> (PooledConnection<ConnectionManager>, JoinHandle<bool>) {
        let (connection, mutex) = (self.pool.get().unwrap(), self.client.mutex("first"));
        let waiter = thread::spawn(move || mutex.is_locked().unwrap());
        eventually("it waits", || self.attempts.load(Ordering::SeqCst) > 1);
        (connection, waiter)
    }
}

/// Keeps `thread` from running for a moment, as a busy machine would.
#[allow(unsafe_code)]
fn preempt<T>(thread: &JoinHandle<T>) {
    extern "C" fn pause(_: libc::c_int) {
        thread::sleep(ms(300));
    }
    // SAFETY: the handler only calls `nanosleep`, and the thread has not been joined.
    unsafe {
        libc::signal(libc::SIGUSR2, pause as extern "C" fn(_) as usize);
        assert_eq!(libc::pthread_kill(thread.as_pthread_t(), libc::SIGUSR2), 0);
    }
}

#[test]
fn new_caller_does_not_overtake_one_that_waits_for_a_connection() -> TestResult {
    let redis = ProxiedServer::start();
    let pool = SinglePool::new(&redis)?;
    let (connection, waiter) = pool.exhaust();
    preempt(&waiter);
    drop(connection);
    pool.client.mutex("second").is_locked()?;
    assert!(redis.proxy.count(|request| request.contains("{first}")) > 0);
    join_thread(waiter);
    Ok(())
}

#[test]
fn caller_that_waits_for_a_connection_delays_no_timeout_or_renewal() -> TestResult {
    let redis = ProxiedServer::start();
    let pool = SinglePool::new(&redis)?;
    let guard = pool.client.mutex("held").with_ttl(secs(6)).lock()?;
    let (connection, waiter) = pool.exhaust();
    let result = pool.client.mutex("second").try_lock_for(ms(100));
    assert_err(result, ErrorKind::Unavailable);
    wait_for_renewals(&pool.client, 1);
    assert!(!waiter.is_finished());
    drop(connection);
    join_thread(waiter);
    Ok(guard.unlock()?)
}

#[test]
fn release_overtakes_the_callers_that_need_their_own_connection() -> TestResult {
    let redis = ProxiedServer::start();
    let client = client_with_long_timeouts(Client::builder().url(redis.proxy.url()).pool_size(1));
    let guard = client.mutex("held").lock()?;
    redis.proxy.set_latency(ms(200));
    // Like a transaction, a ping waits for a connection of its own.
    let ping = |client: Client| thread::spawn(move || client.ping().unwrap());
    let callers = Vec::from_iter((0..100).map(|_| ping(client.clone())));
    let served = || redis.proxy.count(named("PING"));
    eventually("the callers queue", || served() > 2);

    guard.unlock()?;
    assert!(served() < callers.len());
    redis.proxy.set_latency(Duration::ZERO);
    for caller in callers {
        join_thread(caller);
    }
    Ok(())
}
