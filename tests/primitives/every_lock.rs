//! What all lock types have in common. Each test runs for each of them.

use std::ops::Deref;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use leasehold::testing::Server;
use leasehold::{CancellationToken, Client, ErrorKind, Lease, LockInfo, LossReason, Result, Wait};
use test_support::prelude::*;

pub(crate) type Guard = Box<dyn Deref<Target = Lease>>;
pub(crate) type Lock = fn(&Client, Wait) -> Result<Guard>;

/// Each way to hold a lock alone. (A `MultiMutex` is several of them.)
pub(crate) const LOCKS: [(&str, Lock); 5] = [
    ("Mutex", |client, wait| {
        Ok(Box::new(client.mutex("job").lock_with(wait)?))
    }),
    ("ReentrantMutex", |client, wait| {
        Ok(Box::new(client.reentrant_mutex("job").lock_with(wait)?))
    }),
    ("FairMutex", |client, wait| {
        Ok(Box::new(client.fair_mutex("job").lock_with(wait)?))
    }),
    ("RwLock", |client, wait| {
        Ok(Box::new(client.rw_lock("job").write_with(wait)?))
    }),
    ("Semaphore", |client, wait| {
        Ok(Box::new(client.semaphore("job", 1).acquire_with(wait)?))
    }),
];

/// How many wait for the lock.
fn waiters(server: &Server, name: &str) -> u64 {
    let client = server.client();
    let info: Result<LockInfo> = match name {
        "RwLock" => client.rw_lock("job").inspect(),
        "Semaphore" => client.semaphore("job", 1).inspect(),
        _ => client.mutex("job").inspect(),
    };
    info.unwrap().waiter_count
}

/// What a client gets on another thread. (On its own thread a holder would be told of a deadlock.)
fn refused(server: &Server, lock: Lock, wait: Wait) -> ErrorKind {
    let client = server.client();
    let outcome = thread::scope(|scope| {
        let other = scope.spawn(|| lock(&client, wait).map(drop));
        other.join().unwrap()
    });
    assert!(client.flush(TIMEOUT));
    outcome.unwrap_err().kind()
}

/// Runs `test` for all lock types at the same time, each with a server of its own.
fn for_each_lock(test: impl Fn(&Server, Lock) + Sync) {
    thread::scope(|scope| {
        for (name, lock) in LOCKS {
            let test = &test;
            let run = move || test(&Server::start().unwrap(), lock);
            let thread = thread::Builder::new().name(name.to_owned());
            thread.spawn_scoped(scope, run).unwrap();
        }
    });
}

#[test]
fn one_client_at_a_time_holds_it_and_fencing_tokens_rise() {
    for_each_lock(|server, lock| {
        let holders = AtomicUsize::new(0);
        let last_token = AtomicUsize::new(0);
        thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    let client = server.client();
                    for _ in 0..25 {
                        let guard = lock(&client, Wait::forever()).unwrap();
                        assert_eq!(holders.fetch_add(1, Ordering::SeqCst), 0);
                        let token = guard.fencing_token().get() as usize;
                        assert!(last_token.swap(token, Ordering::SeqCst) < token);
                        thread::yield_now();
                        holders.fetch_sub(1, Ordering::SeqCst);
                    }
                });
            }
        });
    });
}

#[test]
fn a_wait_ends_when_its_time_is_over_or_it_is_cancelled() {
    for_each_lock(|server, lock| {
        let _held = lock(&server.client(), Wait::forever()).unwrap();
        let second = Wait::for_duration(Duration::from_secs(1));
        assert_eq!(refused(server, lock, second), ErrorKind::TimedOut);

        let canceller = CancellationToken::new();
        let cancelled = Wait::forever().cancelled_by(&canceller);
        thread::scope(|scope| {
            let waits = scope.spawn(|| refused(server, lock, cancelled));
            let name = thread::current().name().unwrap_or_default().to_owned();
            eventually("it waits", || waiters(server, &name) == 1);
            canceller.cancel();
            assert_eq!(waits.join().unwrap(), ErrorKind::Cancelled);
        });
        let queues: Vec<String> = server.query("KEYS *:queue");
        assert!(queues.is_empty(), "{queues:?}");
    });
}

#[test]
fn it_stays_locked_for_longer_than_its_ttl() {
    for_each_lock(|server, lock| {
        let ttl = Duration::from_secs(3);
        let builder = Client::builder().url(&server.url()).ttl(ttl);
        let client = builder.build().unwrap();
        let guard = lock(&client, Wait::forever()).unwrap();
        // A renewal is due every third of the ttl.
        eventually("four renewals", || client.metrics().renewals >= 4);
        guard.check().unwrap();
        let second = Wait::for_duration(Duration::from_secs(1));
        assert_eq!(refused(server, lock, second), ErrorKind::TimedOut);
    });
}

#[test]
fn a_holder_learns_that_its_lock_is_lost() {
    for_each_lock(|server, lock| {
        let ttl = Duration::from_secs(6);
        let builder = Client::builder().url(&server.url()).ttl(ttl);
        let guard = lock(&builder.build().unwrap(), Wait::forever()).unwrap();
        server.query::<()>("FLUSHALL");
        let told = guard.lost().recv_timeout(TIMEOUT).unwrap_err();
        assert!(told.is_disconnected());
        // A renewal has found this out, long before the deadline.
        assert_eq!(guard.check().unwrap_err().reason(), LossReason::Revoked);
        // And another client can have it.
        drop(lock(&server.client(), Wait::for_duration(TIMEOUT)).unwrap());
    });
}

#[test]
fn fencing_tokens_rise_after_the_server_has_lost_its_data() {
    for_each_lock(|server, lock| {
        let client = server.client();
        let token = || {
            let guard = lock(&client, Wait::for_duration(TIMEOUT)).unwrap();
            guard.fencing_token()
        };
        let before = token();
        server.query::<()>("FLUSHALL");
        assert!(token() > before);
    });
}
