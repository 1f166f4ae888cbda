//! Odd names, and keys that contain data of other programs.

use leasehold::ErrorKind;
use leasehold::testing::Server;
use test_support::prelude::*;

#[test]
fn odd_names_can_be_locked_and_waited_for() {
    let server = Server::start().unwrap();
    let (client, other) = (server.client(), server.client());
    let longest = "x".repeat(1024);
    let names = [
        longest.as_str(),
        " ",
        "a b\r\n$1\r\n*0\u{1f}",
        "{x}y",
        "a{b",
        "a{b}c}d",
        "日本 🦀",
        "%s%n\\\"'",
        "-1",
    ];
    for name in names {
        let guard = client.mutex(name).lock().unwrap();
        assert_eq!(guard.name(), name);
        let mut exists = redis::cmd("EXISTS");
        let exists: bool = exists.arg(name).query(&mut connect(&server.url())).unwrap();
        assert!(exists, "the key is not the name: {name:?}");
        std::thread::scope(|scope| {
            let waiter = scope.spawn(|| other.mutex(name).try_lock_for(secs(60)).map(drop));
            let is_queued = || client.mutex(name).inspect().unwrap().waiter_count == 1;
            eventually("a thread waits", is_queued);
            guard.unlock().unwrap();
            waiter.join().unwrap().unwrap();
        });
    }
}

/// The keys beside a lock may contain other data, too.
#[test]
fn data_in_place_of_the_record_or_queue_is_not_changed() {
    let server = Server::start().unwrap();
    let (mutex, mut raw) = (server.client().mutex("job"), connect(&server.url()));
    for key in ["{job}:lh", "{job}:lh:queue"] {
        query::<()>(&mut raw, &format!("RPUSH {key} a b"));
        for error in [mutex.lock().unwrap_err(), mutex.try_lock().unwrap_err()] {
            assert_eq!(error.kind(), ErrorKind::KeyConflict, "{key}: {error}");
        }
        let keys: Vec<String> = query(&mut raw, "KEYS *");
        assert_eq!(keys, [key]);
        let data: Vec<String> = query(&mut raw, &format!("LRANGE {key} 0 -1"));
        assert_eq!(data, ["a", "b"]);
        query::<()>(&mut raw, &format!("DEL {key}"));
    }
}

#[test]
fn wait_ends_when_the_lock_becomes_other_data() {
    let server = Server::start().unwrap();
    let (mutex, mut raw) = (server.client().mutex("job"), connect(&server.url()));
    query::<()>(&mut raw, "SET job theirs PX 60000");
    std::thread::scope(|scope| {
        let waiter = scope.spawn(|| mutex.try_lock_for(secs(60)).map(drop));
        eventually("a thread waits", || {
            mutex.inspect().unwrap().waiter_count == 1
        });
        query::<()>(&mut raw, "PERSIST job");
        let (took, result) = timed(|| waiter.join().unwrap());
        assert_eq!(result.unwrap_err().kind(), ErrorKind::KeyConflict);
        assert!(took < secs(10), "{took:?}");
    });
    assert_eq!(query::<String>(&mut raw, "GET job"), "theirs");
}
