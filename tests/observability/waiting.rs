//! The event with which a call says that it is waiting. `conformance` covers each type of lock.

use std::env;

use crossbeam_channel::{Receiver, unbounded};
use leasehold::telemetry::Event;
use test_support::prelude::*;

/// Returns a client, and the messages with which it reports a wait or a release.
fn observe(server: &Server) -> (Client, Receiver<String>) {
    let (sender, messages) = unbounded();
    let builder = Client::builder()
        .url(server.url())
        .observer(move |event: &Event| {
            let message = event.to_string();
            if message.starts_with("waiting") || message.starts_with("released") {
                let _ = sender.send(message);
            }
        });
    (client_with_long_timeouts(builder), messages)
}

#[track_caller]
fn assert_next(messages: &Receiver<String>, prefix: &str) {
    let message = messages.recv_timeout(TIMEOUT).unwrap();
    assert!(message.starts_with(prefix), "{message}");
}

#[test]
fn wait_for_another_thread_is_reported_after_two_seconds() -> TestResult {
    let server = Server::start()?;
    let (client, messages) = observe(&server);
    let guard = client.mutex("a").lock()?;
    let (elapsed, waiter) = timed(|| {
        let waiter = thread::spawn(move || client.mutex("a").lock().map(drop));
        assert_next(&messages, "waiting for lock \"a\": another thread");
        waiter
    });
    assert_in_time(elapsed, secs(2), "the event");
    guard.unlock()?;
    join_thread(waiter)?;
    assert_next(&messages, "released");
    assert_next(&messages, "released");
    Ok(())
}

/// Only one of these events is logged, and it can be any of them.
#[test]
fn thread_behind_another_waiter_names_the_holder_too() -> TestResult {
    let server = Server::start()?;
    let (client, messages) = observe(&server);
    let holder = Client::builder()
        .url(server.url())
        .label("holder")
        .build()?;
    let guard = holder.mutex("a").lock()?;
    let spawn_waiter = || {
        let mutex = client.mutex("a");
        thread::spawn(move || mutex.lock().map(drop))
    };
    let first = spawn_waiter();
    eventually("the first thread is queued", || {
        holder.mutex("a").inspect().unwrap().waiter_count == 1
    });
    let second = spawn_waiter();
    assert_next(&messages, "waiting for lock \"a\": held by holder@");
    assert_next(&messages, "waiting for lock \"a\": held by holder@");
    guard.unlock()?;
    Ok([first, second].into_iter().try_for_each(join_thread)?)
}

#[test]
fn multi_mutex_reports_only_the_first_long_wait_of_a_call() -> TestResult {
    let server = Server::start()?;
    let (client, messages) = observe(&server);
    let holder = Client::builder()
        .url(server.url())
        .label("holder")
        .build()?;
    let b = holder.mutex("b").lock()?;
    let c = holder.mutex("c").lock()?;
    let waiter = thread::spawn(move || client.multi_mutex(["a", "b", "c"]).lock().map(drop));
    assert_next(&messages, "waiting for lock \"b\": held by holder@");
    b.unlock()?;
    eventually("the call waits for the last mutex", || {
        holder.mutex("c").inspect().unwrap().waiter_count == 1
    });
    thread::sleep(ms(2500));
    c.unlock()?;
    join_thread(waiter)?;
    assert_next(&messages, "released");
    Ok(())
}

/// One caller holds the gate and polls the members, and the other waits for that gate.
#[test]
fn lock_any_reports_each_call_once_and_never_mentions_the_gate() -> TestResult {
    let server = Server::start()?;
    let (client, messages) = observe(&server);
    let guard = server.client().multi_mutex(["a", "b"]).lock()?;
    // Connects, which precedes the two seconds.
    client.multi_mutex(["a", "b"]).try_lock_any().unwrap_err();
    let (elapsed, waiters) = timed(|| {
        let waiters = [(); 2].map(|()| {
            let set = client.multi_mutex(["a", "b"]);
            thread::spawn(move || set.lock_any().map(drop))
        });
        assert_next(&messages, "waiting for lock \"a\": every mutex of its set");
        assert_next(&messages, "waiting for lock \"a\": every mutex of its set");
        waiters
    });
    assert_in_time(elapsed, secs(2), "the events");
    guard.unlock()?;
    waiters.into_iter().try_for_each(join_thread)?;
    assert_next(&messages, "released");
    Ok(())
}

#[test]
fn outage_is_not_reported_as_contention() -> TestResult {
    let redis = ProxiedServer::start();
    let (sender, messages) = unbounded();
    let observer = move |event: &Event| drop(sender.send(event.to_string()));
    let client = redis.builder().observer(observer).build()?;
    redis.proxy.always(is_acquire, loading_error());
    client.mutex("a").try_lock_for(secs(3)).unwrap_err();
    loop {
        let message = messages.recv_timeout(TIMEOUT)?;
        if message.starts_with("failed to acquire") {
            return Ok(());
        }
        assert!(message.starts_with("retrying"), "{message}");
    }
}

/// Sends every message to the parent process.
struct ParentLogger;

impl log::Log for ParentLogger {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        send_line(format!("{} {}", record.level(), record.args()));
    }

    fn flush(&self) {}
}

fn lock_two_mutexes() -> TestResult {
    log::set_logger(&ParentLogger).unwrap();
    log::set_max_level(log::LevelFilter::Info);
    let args = child_args();
    let client = client_with_long_timeouts(Client::builder().url(&args[0]));
    let _first = client.mutex(&args[1]).lock()?;
    send_line("locked");
    recv_line();
    let _second = client.mutex(&args[2]).lock()?;
    Ok(())
}
entry_point!(lock_two_mutexes);

#[test]
fn processes_that_deadlock_log_each_other() -> TestResult {
    let server = Server::start()?;
    let mut children = [["a", "b"], ["b", "a"]].map(|[first, second]| {
        let child = Child::builder(lock_two_mutexes).arg(server.url());
        let child = child.arg(first).arg(second).spawn();
        child.wait_for("locked", TIMEOUT);
        child
    });
    for child in &mut children {
        child.send_line("continue");
    }

    let path = env::current_exe()?;
    let program = path.file_name().unwrap().to_str().unwrap();
    let [one, two] = &children;
    for (waiter, name, holder) in [(one, "b", two), (two, "a", one)] {
        let line = waiter.recv_line(TIMEOUT);
        let start = format!("INFO waiting for lock {name:?}: held by {program}@");
        assert!(line.starts_with(&start), "{line}");
        assert!(line.contains(&format!("/{}/", holder.pid())), "{line}");
    }
    Ok(())
}
