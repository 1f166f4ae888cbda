//! No entry, thread, channel, connection or key outlives its use.

use std::thread;

use crossbeam_channel::bounded;
use leasehold::testing::{Server, entries, suspend};
use leasehold::{CancellationToken, Client, ErrorKind, Wait};
use test_support::prelude::*;

const NAMES: usize = 300;
const WORKERS: usize = 10;

/// Two clients and their threads want the same locks.
#[test]
#[ignore = "child process entry point"]
fn contended_names() {
    let [url] = &child_args()[..] else {
        panic!("one argument")
    };
    let threads_before = thread_count();
    let build = || Client::builder().url(url).ttl(secs(5)).build().unwrap();
    let clients = [build(), build()];
    let use_names = || {
        thread::scope(|s| {
            for worker in 0..WORKERS {
                let [a, b] = &clients;
                s.spawn(move || {
                    for i in (worker..NAMES).step_by(WORKERS) {
                        let [a, b] = [a, b].map(|client| client.mutex(format!("m{i}")));
                        let guard = a.lock().unwrap();
                        let (tell, over) = bounded(1);
                        thread::scope(|s| {
                            // One thread waits in this process, and two at the server. One of the two has a short timeout.
                            let in_process = s.spawn(|| a.lock().map(drop));
                            let b = &b;
                            let other = s.spawn(move || {
                                let too_short = b.try_lock_for(ms(5)).unwrap_err();
                                tell.send(too_short.kind()).unwrap();
                                b.lock().map(drop)
                            });
                            // On a busy machine the server may not have answered by then.
                            let kinds = [ErrorKind::TimedOut, ErrorKind::Unavailable];
                            assert!(kinds.contains(&over.recv().unwrap()));
                            guard.unlock().unwrap();
                            in_process.join().unwrap().unwrap();
                            other.join().unwrap().unwrap();
                        });
                        assert_eq!(b.try_lock().map(drop).map_err(|e| e.kind()), Ok(()));
                    }
                });
            }
        });
    };
    for _ in 0..2 {
        use_names();
        eventually("no entry is left", || {
            clients.each_ref().map(entries) == [0, 0]
        });
    }
    send_line("used");
    // Each client: the pool's three, the listener, the thread that polls, and eight that renew. The clean-up ends by itself.
    eventually("most threads have ended", || {
        thread_count() <= threads_before.map(|n| n + 2 * (3 + 2 + 8))
    });
    drop(clients);
    eventually("all threads have ended", || {
        thread_count() <= threads_before
    });
    send_line("dropped");
    // Its connections must be closed before it ends.
    recv_line();
}

/// redisson#2575, #3577, #4064, #7264: channels, connections and permits of a listener leak.
#[test]
fn contended_locks_leave_only_their_records() {
    let _busy = serialize_cpu_heavy();
    let server = Server::start().unwrap();
    let mut raw = connect(&server.url());
    let mut child = Child::builder(contended_names).arg(server.url()).spawn();
    child.wait_for("used", secs(120));
    let mut connections = || -> usize {
        let list: String = redis::cmd("CLIENT").arg("LIST").query(&mut raw).unwrap();
        list.lines().count() - 1
    };
    assert!((1..=2 * (8 + 3)).contains(&connections()));
    child.wait_for("dropped", secs(40));
    eventually("its connections are closed", || connections() == 0);
    let channels: Vec<String> = redis::cmd("PUBSUB")
        .arg("CHANNELS")
        .query(&mut raw)
        .unwrap();
    assert_eq!(channels, [""; 0]);
    let keys: Vec<String> = redis::cmd("KEYS").arg("*").query(&mut raw).unwrap();
    assert_eq!(keys.len(), NAMES);
    assert!(keys.iter().all(|key| key.ends_with(":lh")), "only records");
    child.send_line("end");
}

#[test]
fn no_end_of_a_wait_or_a_hold_leaves_an_entry() {
    let bench = ProxiedServer::start();
    let mut raw = bench.connection();
    let client = bench.builder().io_timeout(ms(300)).build().unwrap();
    let kind = |result: leasehold::Result<_>| result.map(drop).map_err(|e| e.kind());
    let empty = || assert_eq!(entries(&client), 0);
    empty();

    // Waits that fail.
    set_foreign_lock(&mut raw, "foreign", secs(60));
    let foreign = client.mutex("foreign");
    assert_eq!(kind(foreign.try_lock()), Err(ErrorKind::WouldBlock));
    empty();
    assert_eq!(kind(foreign.try_lock_for(ms(50))), Err(ErrorKind::TimedOut));
    empty();
    let over = CancellationToken::new();
    thread::scope(|s| {
        let wait = || kind(foreign.lock_with(Wait::forever().cancelled_by(&over)));
        let waits = [s.spawn(wait), s.spawn(wait)];
        eventually("all threads wait", || entries(&client) >= 4);
        over.cancel();
        for wait in waits {
            assert_eq!(wait.join().unwrap(), Err(ErrorKind::Cancelled));
        }
    });
    empty();
    assert_eq!(kind(client.mutex("").lock()), Err(ErrorKind::InvalidName));
    let too_short = client.mutex("m").with_ttl(ms(1));
    assert_eq!(kind(too_short.lock()), Err(ErrorKind::InvalidOptions));
    redis::cmd("RPUSH")
        .arg("list")
        .arg(1)
        .exec(&mut raw)
        .unwrap();
    assert_eq!(
        kind(client.mutex("list").lock()),
        Err(ErrorKind::KeyConflict)
    );
    empty();
    bench
        .proxy
        .rule(is_acquire, Action::DropRequest, Times::Once);
    assert_eq!(
        kind(client.mutex("m").try_lock()),
        Err(ErrorKind::Unavailable)
    );
    empty();

    // A lock that this process holds under another name of the server.
    let alias = bench.direct_client_with_ttl(secs(30));
    let held = alias.mutex("m").lock().unwrap();
    thread::scope(|s| {
        let wait = s.spawn(|| kind(client.mutex("m").try_lock_for(ms(300))));
        assert_eq!(wait.join().unwrap(), Err(ErrorKind::TimedOut));
    });
    empty();
    drop(held);
    assert_eq!(entries(&alias), 0);

    // The entries of a hold are removed when it ends, even if its guard still exists.
    let mutex = client.mutex("m");
    let guard = mutex.lock().unwrap();
    assert!(entries(&client) > 0);
    assert_eq!(kind(mutex.lock()), Err(ErrorKind::Deadlock));
    let owned = guard.into_owned();
    assert!(entries(&client) > 0);
    drop(owned);
    empty();
    let lost = mutex.lock().unwrap();
    assert!(delete(&mut raw, "m"));
    assert!(lost.verify().is_err());
    empty();
    let again = mutex.lock().unwrap();
    suspend(&client, secs(31));
    assert!(!again.is_held());
    empty();
    drop((lost, again));
    empty();
    let kept = client.mutex("kept").with_hold_at_least(secs(60));
    drop(kept.lock().unwrap());
    assert!(exists(&mut raw, "kept"));
    empty();
}
