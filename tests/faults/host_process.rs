//! Processes that are paused, exit abruptly, lock in destructors, or exhaust a resource.

use std::any::Any;
use std::cell::{OnceCell, RefCell};
use std::error::Error as _;
use std::io;

use leasehold::ErrorKind::{Lost, Unavailable};
use leasehold::connection::ConnectionManager;
use leasehold::telemetry::Event;
use rustix::process::Resource;

use crate::faults::util::*;

/// Acquires `job` with the given TTL in seconds, and then follows the parent's instruction.
fn holder() -> TestResult {
    let args = child_args();
    let builder = Client::builder().url(&args[0]).io_timeout(TIMEOUT);
    let client = builder.ttl(secs(args[1].parse()?)).build()?;
    let guard = client.mutex("job").try_lock_for(TIMEOUT)?;
    send_line("locked");
    if recv_line() == "exit" {
        spawn_waiter(&client);
        wait_for_renewals(&client, 1);
        std::process::exit(3);
    }
    assert!(guard.check().is_err());
    assert_err(guard.unlock(), Lost);
    Ok(())
}
entry_point!(holder);

/// See <https://github.com/samcook/RedLock.net/issues/93> and
/// <https://github.com/redisson/redisson/issues/4698>.
#[test]
fn process_paused_past_its_ttl_has_lost_the_lock() {
    let redis = ProxiedServer::start();
    let mut child = Child::builder(holder).arg(redis.spec()).arg(6).spawn();
    child.wait_for("locked", TIMEOUT);
    let owner: String = redis.query("GET job");
    child.pause();
    wait_until_free(&redis, "job");
    // The local deadline wins even if a backup restores the key.
    redis.query::<()>(&format!("SET job {owner} PX 600000"));
    child.send_line("expect a loss");
    child.resume();
    child.assert_success(TIMEOUT);
}

#[test]
#[ignore = "long level"]
fn exit_abandons_held_locks() -> TestResult {
    let redis = ProxiedServer::start();
    let mut child = Child::builder(holder).arg(redis.spec()).arg(6).spawn();
    child.send_line("exit");
    assert_eq!(child.wait(TIMEOUT).unwrap().code(), Some(3));
    let guard = redis.client().mutex("job").try_lock_for(TIMEOUT)?;
    assert!(abandoned_token(guard.lease()).is_some());
    Ok(())
}

#[test]
fn guards_in_thread_locals_are_released_at_thread_exit() -> TestResult {
    thread_local!(static GUARDS: RefCell<Vec<Box<dyn Any>>> = RefCell::default());
    let server = Server::start()?;
    let client = server.client();
    on_other_thread(|| {
        let store = |guard: Box<dyn Any>| GUARDS.with_borrow_mut(|guards| guards.push(guard));
        // Some of the library's thread-locals are initialized before `GUARDS`, and others after.
        for kind in [&[LockType::Reentrant, LockType::Read][..], &LockType::ALL].concat() {
            let lock = kind.of(&client, &format!("{kind:?}"));
            store(Box::new(lock.lock().unwrap()));
        }
        store(Box::new(client.multi_mutex(["a", "b"]).lock().unwrap()));
    });
    eventually("the destructors have run", || entries(&client) == 0);
    assert!(client.list("*")?.iter().all(|lock| !lock.is_locked()));
    assert_eq!(client.metrics().release_errors, 0);
    Ok(())
}

#[test]
fn reentrant_locks_work_in_thread_local_destructors() {
    fn lock_all(client: &Client) {
        let (lock, mutex) = (client.rw_lock("a"), client.reentrant_mutex("b"));
        let _readers = [lock.read().unwrap(), lock.read().unwrap()];
        let _guards = [mutex.lock().unwrap(), mutex.try_lock().unwrap()];
        let _guard = client.mutex("c").lock().unwrap();
    }
    struct LockOnDrop(Client);
    impl Drop for LockOnDrop {
        fn drop(&mut self) {
            lock_all(&self.0);
        }
    }
    // Whatever the destruction order, one of the two outlives the library's thread-locals.
    thread_local!(static BEFORE: OnceCell<LockOnDrop> = OnceCell::default());
    thread_local!(static AFTER: OnceCell<LockOnDrop> = OnceCell::default());
    isolated(|| {
        let server = Server::start().unwrap();
        let client = server.client();
        on_other_thread(|| {
            for key in [&BEFORE, &AFTER] {
                key.with(|cell| lock_all(&cell.get_or_init(|| LockOnDrop(client.clone())).0));
            }
        });
        assert!(client.list("*").unwrap().is_empty());
    });
}

#[test]
fn tls_client_installs_no_crypto_provider() {
    isolated(|| {
        let server = Server::start().unwrap();
        let client = Client::open(format!("rediss://127.0.0.1:{}/", server.port())).unwrap();
        assert!(client.ping().is_err());
        assert!(rustls::crypto::CryptoProvider::get_default().is_none());
    });
}

/// Starting and ending a thread locks the address space, so this many get a process of their own.
#[test]
#[ignore = "long level"]
fn five_thousand_threads_share_one_mutex() {
    isolated(contend_with_five_thousand_threads);
}

/// Each step has its own timeout, so the test requires progress but no particular throughput.
fn contend_with_five_thousand_threads() -> TestResult {
    const THREADS: usize = 5000;
    static COUNTER: parking_lot::Mutex<usize> = parking_lot::Mutex::new(0);
    let server = Server::start()?;
    let client = client_with_long_timeouts(Client::builder().url(server.url()));
    let mutex = client.mutex("job").with_ttl(LONG_TTL);
    let gate = mutex.lock()?;
    let (sender, results) = crossbeam_channel::unbounded();
    for _ in 0..THREADS {
        let (mutex, sender) = (mutex.clone(), sender.clone());
        let increment = move || {
            let guard = mutex.lock()?;
            *COUNTER.try_lock().expect("mutual exclusion") += 1;
            guard.unlock()
        };
        let builder = thread::Builder::new().stack_size(256 << 10);
        builder.spawn(move || sender.send(increment()))?;
    }
    for count in 1..=THREADS {
        eventually("another thread is queued", || queued(&client) >= count);
    }
    assert_eq!(*COUNTER.lock(), 0);
    gate.unlock()?;
    for _ in 0..THREADS {
        results.recv_timeout(TIMEOUT)??;
    }
    assert_eq!((*COUNTER.lock(), entries(&client)), (THREADS, 0));
    Ok(())
}

#[test]
#[ignore = "long level, and requires Linux resource limits"]
fn locks_are_renewed_without_free_file_descriptors() {
    isolated(|| -> TestResult {
        let server = Server::start()?;
        let (connected, unconnected) = (server.client(), server.client());
        let guard = connected.mutex("held").with_ttl(secs(9)).lock()?;
        with_exhausted(Resource::Nofile, || {
            assert_err(unconnected.mutex("job").try_lock(), Unavailable);
            wait_for_renewals(&connected, 1);
            wait_for_renewals(&connected, 1);
        });
        unconnected.mutex("job").lock()?.unlock()?;
        Ok(guard.unlock()?)
    });
}

#[track_caller]
fn assert_spawn_fails<T>(f: impl FnOnce() -> leasehold::Result<T>) {
    let error = assert_err(without_new_threads(f), Unavailable);
    assert!(error.to_string().contains("thread"), "{error:?}");
    let cause = io::Error::from_raw_os_error(libc::EAGAIN).to_string();
    assert!(error.to_string().contains(&cause), "{error:?}");
    assert!(error.source().is_none(), "{error:?}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "requires Linux resource limits")]
fn spawn_failure_is_reported_with_its_cause() {
    isolated(|| -> TestResult {
        // Even a panic that the library catches must fail the test.
        std::panic::set_hook(Box::new(|panic| {
            eprintln!("{panic}");
            std::process::exit(1);
        }));
        // Nothing listens on these ports.
        let urls = [1, 2, 3].map(|port| format!("redis://127.0.0.1:{port}/"));
        for spec in [&urls[0], &format!("redlock {}", urls.join(","))] {
            assert_spawn_fails(|| builder_from_spec(spec).build());
        }
        let redlock = Client::builder().redlock(&urls).build()?;
        // Without threads, the caller asks the nodes one after another.
        let result = without_new_threads(|| redlock.mutex("job").try_lock());
        let error = assert_err(result, ErrorKind::Quorum);
        assert!(error.to_string().contains("refused"), "{error}");
        let pool = r2d2::Pool::builder().build_unchecked(ConnectionManager::open(&urls[0])?);
        let builder = Client::builder().pool(pool).observer(|_: &Event| {});
        assert_spawn_fails(|| builder.build());
        Ok(())
    });
}
