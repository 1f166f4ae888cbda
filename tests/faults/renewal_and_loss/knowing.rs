//! Holders learn that they have lost their lock.

use std::thread;
use std::time::Duration;

use leasehold::{Client, ErrorKind};
use test_support::prelude::*;

/// redisson#3712, redis-semaphore#175: the holder did not learn that its key was gone, or silently locked again.
#[test]
fn holder_learns_once_that_its_key_was_taken_away() {
    let scene = ProxiedServer::start();
    // What happens to the key, and what must be left of it.
    let cases = [
        ("deleted", vec!["DEL deleted"], "none"),
        ("retaken", vec!["SET retaken other PX 600000"], "string"),
        ("renamed", vec!["RENAME renamed elsewhere"], "none"),
        (
            "replaced",
            vec!["DEL replaced", "RPUSH replaced data"],
            "list",
        ),
    ];
    thread::scope(|scope| {
        for (name, commands, left) in cases {
            let scene = &scene;
            scope.spawn(move || {
                let mut raw = scene.connection();
                let ttl = Duration::from_secs(3);
                let client = scene.builder().ttl(ttl).build().unwrap();
                let guard = client.mutex(name).lock().unwrap();
                let token: String = query(&mut raw, &format!("GET {name}"));
                for command in commands {
                    query::<redis::Value>(&mut raw, command);
                }
                let told = guard.lost().recv_timeout(TIMEOUT);
                assert!(told.is_err_and(|e| e.is_disconnected()), "{name}");
                let kind: String = query(&mut raw, &format!("TYPE {name}"));
                assert_eq!(kind, left, "{name}");
                // A loss is final, even if the token comes back.
                query::<()>(&mut raw, &format!("SET {name} {token} PX 600000"));
                assert!(!guard.is_held() && guard.verify().is_err());
                assert_eq!(guard.unlock().unwrap_err().kind(), ErrorKind::Lost);
                assert_eq!(client.metrics().lost, 1, "{name}");
            });
        }
    });
}

#[test]
#[ignore = "child process entry point"]
pub(crate) fn hold_and_check() {
    let [url] = &child_args()[..] else {
        panic!("a url")
    };
    let ttl = Duration::from_secs(1);
    let client = Client::builder().url(url).ttl(ttl).build().unwrap();
    let guard = client.mutex("stopped").lock().unwrap();
    send_line("held");
    recv_line();
    assert!(guard.check().is_err());
    let kind = guard.unlock().unwrap_err().kind();
    send_line(format!("{kind:?}"));
}

/// RedLock.net#93, redis-semaphore#24, redisson#4698: a process goes on with its work after a pause, although the lock is lost.
#[test]
fn process_that_was_stopped_past_its_ttl_has_lost_its_lock() {
    let scene = ProxiedServer::start();
    let role = Child::builder(hold_and_check);
    let mut child = role.arg(scene.server.url()).spawn();
    child.wait_for("held", TIMEOUT);
    let mut raw = scene.connection();
    let token: String = query(&mut raw, "GET stopped");
    child.pause();
    eventually("the lease has expired", || {
        !query::<bool>(&mut raw, "EXISTS stopped")
    });
    // Write the key again, as a backup might. After the deadline, the answer of the server does not matter.
    query::<()>(&mut raw, &format!("SET stopped {token} PX 600000"));
    child.send_line("check");
    child.resume();
    assert_eq!(child.recv_line(TIMEOUT), "Lost");
}
