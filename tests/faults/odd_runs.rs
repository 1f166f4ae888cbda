//! Unusual programs: they exit while they hold locks, keep guards in thread-locals, have thousands of threads, or run out of
//! files.

use std::any::Any;
use std::cell::RefCell;
use std::thread;
use std::time::Duration;

use leasehold::testing::{Server, entries};
use leasehold::{Client, ErrorKind, Predecessor};
use test_support::prelude::*;

const TTL: Duration = Duration::from_secs(2);

fn client() -> Client {
    let url = &child_args()[0];
    Client::builder().url(url).ttl(TTL).build().unwrap()
}

fn play(server: &Server, role: impl Fn() + Copy) -> Child {
    Child::builder(role).arg(server.url()).spawn()
}

thread_local! {
    static KEPT: RefCell<Vec<Box<dyn Any>>> = const { RefCell::new(Vec::new()) };
}

/// When these guards are dropped, other thread-locals may be gone, including those of this crate.
#[test]
fn guards_in_thread_locals_are_released_with_their_thread() {
    let server = Server::start().unwrap();
    let client = server.client();
    let user = client.clone();
    let thread = thread::spawn(move || {
        let keep = |guard: Box<dyn Any>| KEPT.with_borrow_mut(|kept| kept.push(guard));
        // Some thread-locals of the crate are first used before `KEPT`, and others after it. So they are dropped in both orders.
        keep(Box::new(user.reentrant_mutex("a").lock().unwrap()));
        keep(Box::new(user.reentrant_mutex("a").lock().unwrap()));
        keep(Box::new(user.mutex("b").lock().unwrap()));
        keep(Box::new(user.fair_mutex("c").lock().unwrap()));
        keep(Box::new(user.rw_lock("d").read().unwrap()));
        keep(Box::new(user.rw_lock("d").read().unwrap()));
        keep(Box::new(user.rw_lock("e").write().unwrap()));
        keep(Box::new(user.multi_mutex(["f", "g"]).lock().unwrap()));
        keep(Box::new(user.semaphore("h", 2).acquire().unwrap()));
    });
    thread.join().expect("the thread ends well");
    // Thread-locals may be dropped shortly after the thread was joined.
    eventually("no entry is left", || entries(&client) == 0);
    let mut raw = connect(&server.url());
    assert_eq!(query::<u64>(&mut raw, "EXISTS a b c f g"), 0);
    on_other_thread(|| {
        drop(client.rw_lock("d").try_write().unwrap());
        drop(client.rw_lock("e").try_write().unwrap());
        drop(client.semaphore("h", 2).try_acquire_many(2).unwrap());
    });
    assert_eq!(client.metrics().release_errors, 0);
}

#[test]
#[ignore = "child process entry point"]
fn exit_while_held() {
    exit_with_parent();
    let client = client();
    let _guards = (
        client.mutex("a").lock().unwrap(),
        client.fair_mutex("b").lock(),
    );
    // The lock is renewed, and another thread waits for it.
    let waiter = client.clone();
    thread::spawn(move || waiter.mutex("a").lock().map(drop));
    eventually("the lock is renewed", || client.metrics().renewals > 1);
    send_line("held");
    std::process::exit(3);
}

/// No drop runs, so the locks end with their leases. The next holder learns that the lock was abandoned.
#[test]
fn locks_of_an_exited_process_end_with_their_leases() {
    let server = Server::start().unwrap();
    let mut child = play(&server, exit_while_held);
    child.wait_for("held", TIMEOUT);
    let status = child.wait(TIMEOUT).expect("the child ends");
    assert_eq!(status.code(), Some(3));
    let guard = server.client().mutex("a").try_lock_for(TIMEOUT).unwrap();
    let left_it = matches!(guard.predecessor(), Predecessor::Abandoned { .. });
    assert!(left_it, "{:?}", guard.predecessor());
}

const THREADS: usize = 5000;

#[test]
#[ignore = "child process entry point"]
fn thousands_of_threads() {
    exit_with_parent();
    let client = client();
    // With so many threads, the thread that renews may have to wait for the processor for seconds.
    let (mutex, mut inside) = (client.mutex("a").with_ttl(30 * TTL), 0);
    let counter = &parking_lot::Mutex::new(&mut inside);
    thread::scope(|scope| {
        for _ in 0..THREADS {
            let run = || {
                let guard = mutex.lock().unwrap();
                // Only the holder uses the counter, so it is always free.
                **counter.try_lock().expect("one at a time") += 1;
                guard.unlock().unwrap();
            };
            let small = thread::Builder::new().stack_size(256 << 10);
            small.spawn_scoped(scope, run).expect("a thread");
        }
    });
    assert_eq!(inside, THREADS);
    assert_eq!(entries(&client), 0);
    send_line("counted");
}

#[test]
fn five_thousand_threads_take_turns_with_one_lock() {
    let server = Server::start().unwrap();
    let child = play(&server, thousands_of_threads);
    child.wait_for("counted", secs(60));
}

#[cfg(target_os = "linux")]
#[test]
#[ignore = "child process entry point"]
fn without_files() {
    exit_with_parent();
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    let held = client();
    let guard = held.mutex("held").lock().unwrap();
    eventually("the lock is renewed", || held.metrics().renewals > 0);
    let before = getrlimit(Resource::Nofile);
    let tight = Rlimit {
        current: Some(0),
        ..before
    };
    setrlimit(Resource::Nofile, tight).unwrap();
    // Open connections still work, but new ones can't be made.
    let late = client();
    let error = late.mutex("late").try_lock().unwrap_err();
    let renewals = held.metrics().renewals;
    eventually("the lock is still renewed", || {
        held.metrics().renewals > renewals + 1
    });
    guard.check().unwrap();
    setrlimit(Resource::Nofile, before).unwrap();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    late.mutex("late").lock().unwrap().unlock().unwrap();
    guard.unlock().unwrap();
    send_line("done");
}

/// Held locks are still renewed. An acquire that needs a new connection fails, and works again when there are file descriptors.
#[cfg(target_os = "linux")]
#[test]
fn process_without_file_descriptors_keeps_its_locks() {
    let server = Server::start().unwrap();
    let child = play(&server, without_files);
    child.wait_for("done", secs(30));
}
