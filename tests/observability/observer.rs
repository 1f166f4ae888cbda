//! An observer gets the events of a client's locks, and can't harm them.

use std::panic::panic_any;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use leasehold::crossbeam_channel::{Receiver, unbounded};
use leasehold::testing::{Server, lose};
use leasehold::{Event, EventKind, Observer};
use parking_lot::Mutex;
use test_support::prelude::*;

/// Notes all events.
#[derive(Default)]
struct Notes(Mutex<Vec<(String, &'static str)>>);

impl Notes {
    fn of(&self, name: &str) -> Vec<&'static str> {
        let all = self.0.lock();
        let of_name = all.iter().filter(|(of, _)| of == name);
        of_name.map(|(_, what)| *what).collect()
    }

    fn await_last(&self, name: &str, what: &str) {
        eventually(what, || self.of(name).last() == Some(&what));
    }
}

impl Observer for Notes {
    fn on_event(&self, event: &Event) {
        let note = match event.kind() {
            EventKind::Acquired { waited, .. } if *waited < secs(10) => "acquired",
            EventKind::Released { held, .. } if *held < secs(10) => "released",
            EventKind::Renewed => "renewed",
            EventKind::RenewalFailed(error) if error.to_string().contains("LOADING") => {
                "renewal failed"
            }
            EventKind::Lost(lost) if lost.to_string().contains(event.name()) => "lost",
            EventKind::ReleaseFailed(error) if error.is_lost() => "release refused",
            _ => "unexpected",
        };
        self.0.lock().push((event.name().to_owned(), note));
    }
}

/// Forwards events to an observer that the test also inspects.
fn forward_to(observer: Arc<impl Observer>) -> impl Observer {
    move |event: &Event| observer.on_event(event)
}

#[test]
fn observer_gets_each_event_in_order() {
    let scene = ProxiedServer::start();
    let notes = Arc::new(Notes::default());
    let ttl = Duration::from_secs(6);
    let builder = scene.builder().ttl(ttl).observer(forward_to(notes.clone()));
    let client = builder.build().unwrap();
    let loading = Action::ReplaceReply(b"-LOADING soon\r\n".to_vec());
    scene.proxy.rule(is_renewal, loading, Times::Once);
    let guard = client.mutex("well").lock().unwrap();
    notes.await_last("well", "renewed");
    guard.unlock().unwrap();
    notes.await_last("well", "released");
    let mut well = notes.of("well");
    well.dedup();
    assert_eq!(well, ["acquired", "renewal failed", "renewed", "released"]);

    let guard = client.mutex("lost").lock().unwrap();
    lose(&guard);
    drop(guard);
    notes.await_last("lost", "lost");
    assert_eq!(notes.of("lost"), ["acquired", "lost"]);
    // Only the release finds this loss.
    let guard = client.mutex("refused").lock().unwrap();
    query::<()>(&mut scene.connection(), "DEL refused");
    assert!(guard.unlock().is_err());
    notes.await_last("refused", "release refused");
    // A downgrade ends one hold and begins another.
    let writer = client.rw_lock("table").write().unwrap();
    drop(writer.downgrade().unwrap());
    eventually("both holds have ended", || {
        let table = notes.of("table");
        table.iter().filter(|what| **what == "released").count() == 2
    });
}

/// Blocks in its first call until the test ends.
struct Blocked {
    go_on: Receiver<()>,
    calls: AtomicUsize,
}

impl Observer for Blocked {
    fn on_event(&self, _: &Event) {
        self.calls.fetch_add(1, Ordering::Relaxed);
        let _ = self.go_on.recv();
    }
}

#[test]
fn blocked_observer_delays_no_lock_and_misses_events() {
    let server = Server::start().unwrap();
    let (go_on, blocks) = unbounded::<()>();
    let observer = Arc::new(Blocked {
        go_on: blocks,
        calls: AtomicUsize::new(0),
    });
    let ttl = Duration::from_secs(3);
    let builder = leasehold::Client::builder().url(&server.url()).ttl(ttl);
    let client = builder
        .observer(forward_to(observer.clone()))
        .build()
        .unwrap();
    let held = client.mutex("held").lock().unwrap();
    eventually("the observer is called", || {
        observer.calls.load(Ordering::Relaxed) == 1
    });
    eventually("the lock is renewed beyond its ttl", || {
        client.metrics().renewals >= 4
    });
    // 4,096 events wait for the observer.
    for _ in 0..2100 {
        drop(client.mutex("other").lock().unwrap());
    }
    assert!(client.metrics().events_dropped > 0);
    held.unlock().unwrap();
    drop(go_on);
}

/// Panics in each call.
#[derive(Default)]
struct Panics(AtomicUsize);

impl Observer for Panics {
    fn on_event(&self, _: &Event) {
        self.0.fetch_add(1, Ordering::Relaxed);
        panic_any(());
    }
}

#[test]
fn observer_is_called_again_after_a_panic() {
    let server = Server::start().unwrap();
    let observer = Arc::new(Panics::default());
    let builder = leasehold::Client::builder().url(&server.url());
    let client = builder
        .observer(forward_to(observer.clone()))
        .build()
        .unwrap();
    for cycles in 1..=3 {
        client.mutex("job").lock().unwrap().unlock().unwrap();
        eventually("the observer is called", || {
            observer.0.load(Ordering::Relaxed) == 2 * cycles
        });
    }
}

#[test]
fn observer_is_dropped_after_the_client_and_its_guards() {
    let server = Server::start().unwrap();
    let notes = Arc::new(Notes::default());
    let builder = leasehold::Client::builder().url(&server.url());
    let client = builder.observer(forward_to(notes.clone())).build().unwrap();
    let guard = client.mutex("job").lock().unwrap();
    drop((client, guard));
    eventually("the observer is dropped", || Arc::strong_count(&notes) == 1);
    assert_eq!(notes.of("job"), ["acquired", "released"]);
}

#[test]
#[ignore = "child process entry point"]
fn fork() {
    exit_with_parent();
    let notes = Arc::new(Notes::default());
    let builder = leasehold::Client::builder().url(&child_args()[0]);
    let client = builder.observer(forward_to(notes.clone())).build().unwrap();
    let mut guard = Some(client.mutex("job").lock().unwrap());
    notes.await_last("job", "acquired");
    in_fork(|| {
        let guard = guard.take().unwrap();
        assert!(guard.check().is_err() && client.mutex("other").lock().is_err());
        assert!(guard.unlock().is_err());
        assert_eq!(client.metrics().events_dropped, 0);
        assert_eq!(notes.of("job"), ["acquired"]);
    });
    guard.unwrap().unlock().unwrap();
    notes.await_last("job", "released");
    assert_eq!(notes.of("job"), ["acquired", "released"]);
    send_line("told");
}

#[test]
fn forked_child_sends_no_events_to_the_observer() {
    let server = Server::start().unwrap();
    let mut child = Child::builder(fork).arg(server.url()).spawn();
    child.wait_for("told", TIMEOUT);
    assert!(child.wait(TIMEOUT).expect("the child ends").success());
    assert!(!query::<bool>(&mut connect(&server.url()), "EXISTS job"));
}
