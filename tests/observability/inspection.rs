//! The holders and waiters in `LockInfo`, and the serialized form of reports.

use std::time::SystemTime;

use leasehold::inspect::{LockInfo, Participant};
use serde_json::json;
use test_support::prelude::*;

fn labels_and_permits(participants: &[Participant]) -> Vec<(&str, u32)> {
    participants
        .iter()
        .map(|p| (p.label.as_deref().unwrap(), p.permits))
        .collect()
}

/// Asserts that only the newest participant is omitted.
fn assert_capped(listed: &[Participant], count: u64) {
    assert_eq!(count, LockInfo::MAX_LISTED as u64 + 1);
    assert_eq!(listed.len(), LockInfo::MAX_LISTED);
    for (i, participant) in listed.iter().enumerate() {
        assert_eq!(participant.label, Some(i.to_string()));
    }
}

#[test]
fn lock_label_overrides_the_client_label() -> TestResult {
    let redis = ProxiedServer::start();
    let client = redis.builder().label("client").build()?;
    let address = "http://admin@10.0.0.7:8080/a b";
    let _leader = client
        .mutex("leader")
        .with_options(LockOptions::new().label(address))
        .lock()?;
    let _other = client.mutex("other").lock()?;
    let holders = |name| redis.client().mutex(name).inspect().unwrap().holders;
    assert_eq!(labels_and_permits(&holders("leader")), [(address, 1)]);
    assert_eq!(labels_and_permits(&holders("other")), [("client", 1)]);
    let error = client
        .mutex("job")
        .with_options(LockOptions::new().label("a\nb"))
        .lock()
        .unwrap_err();
    assert!(error.to_string().contains("label: "), "{error}");
    Ok(())
}

#[test]
fn holders_and_waiters_are_listed_in_order() -> TestResult {
    let server = Server::start()?;
    let semaphore = server.client().semaphore("pool", 3);
    let acquire = |label, n| {
        semaphore
            .clone()
            .with_options(LockOptions::new().label(label))
            .acquire_many(n)
            .unwrap()
    };
    let inspect = || semaphore.inspect().unwrap();
    let start = SystemTime::now();
    let info = thread::scope(|scope| -> TestResult<_> {
        let _permits = [acquire("a", 2), acquire("b", 1)];
        for (queued, label, n) in [(1, "c", 3), (2, "d", 1)] {
            let waiter = thread::Builder::new().name(format!("waiter {label}"));
            waiter.spawn_scoped(scope, move || drop(acquire(label, n)))?;
            eventually("the waiter is queued", || inspect().waiter_count == queued);
        }
        Ok(inspect())
    })?;
    assert_eq!(labels_and_permits(&info.holders), [("a", 2), ("b", 1)]);
    assert_eq!(labels_and_permits(&info.waiters), [("c", 3), ("d", 1)]);
    assert_eq!(info.waiters[0].thread.as_deref(), Some("waiter c"));
    let uname = rustix::system::uname();
    for participant in info.holders.iter().chain(&info.waiters) {
        assert_eq!(participant.pid, std::process::id());
        assert_eq!(participant.host, uname.nodename().to_str()?);
        assert!((start - secs(1)..SystemTime::now()).contains(&participant.since));
    }
    Ok(())
}

#[test]
#[ignore = "long level"]
fn holders_are_capped_but_all_counted() {
    let redis = ProxiedServer::start();
    let client = redis.direct_client_with_ttl(secs(3600));
    let pool = || client.semaphore("pool", 2000);
    let acquire = |i: usize| {
        pool()
            .with_options(LockOptions::new().label(i.to_string()))
            .acquire()
            .unwrap()
    };
    let _permits: Vec<_> = (0..=LockInfo::MAX_LISTED).map(acquire).collect();
    let info = pool().inspect().unwrap();
    assert_capped(&info.holders, info.holder_count);
}

#[test]
fn waiters_are_capped_but_all_counted() -> TestResult {
    let server = Server::start()?;
    let mutex = server.client().mutex("job");
    let _guard = mutex.lock()?;
    let mut enqueue = redis::pipe();
    for i in 0..=LockInfo::MAX_LISTED {
        // A last poll in the distant future keeps the waiter alive.
        let (owner, entry) = (format!("{i:032x}"), format!("polled=1e15 label={i}"));
        enqueue.zadd("{job}:lh:queue", &owner, i + 1);
        enqueue.hset("{job}:lh:waiters", &owner, entry);
    }
    enqueue.exec(&mut server.connection())?;
    let info = mutex.inspect()?;
    assert_capped(&info.waiters, info.waiter_count);
    Ok(())
}

#[test]
fn reports_serialize_with_times_in_seconds() -> TestResult {
    let server = Server::start()?;
    let client = server.client();
    let permit = client.semaphore("pool", 3).with_ttl(secs(600)).acquire()?;
    let token = permit.lease().fencing_token();
    let lock = json!(client.list("*")?[0]);
    assert_eq!([&lock["name"], &lock["state"]], ["pool", "held"]);
    assert_eq!(lock["fencing_token"], token.get());
    assert_eq!(lock["predecessor"]["outcome"], "clean");
    assert!((1.7e9..1e10).contains(&lock["holders"][0]["since"].as_f64().unwrap()));
    assert!((300.0..601.0).contains(&lock["expires_in"].as_f64().unwrap()));
    assert_eq!(json!(client.metrics())["acquired"], 1);
    assert_eq!(json!(client.doctor()?)[0]["severity"], "unsafe");
    assert_eq!(serde_json::from_value::<FencingToken>(json!(token))?, token);
    Ok(())
}
