//! Masters that sentinels watch: failovers, partitions, and wrong settings.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use leasehold::testing::{Server, entries};
use leasehold::{Client, ErrorKind, LossReason, Predecessor};
use test_support::prelude::*;

use crate::fenced::Fenced;

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn locks_and_waits_survive_a_failover() {
    let watched = SentinelFixture::start();
    let holder = watched.builder().ttl(20 * SECOND).build().unwrap();
    let waiter = watched.builder().ttl(20 * SECOND).build().unwrap();
    let lock = holder.mutex("job");
    let held = lock.lock().unwrap();
    let fixed = holder.rw_lock("table").read().unwrap();
    let token = held.fencing_token();
    eventually("the replica has all writes", || {
        is_replica_synced(&mut watched.connection())
    });
    thread::scope(|scope| {
        let waits = scope.spawn(|| {
            let guard = waiter.mutex("job").lock().unwrap();
            (guard.fencing_token(), guard.predecessor().clone())
        });
        eventually("a thread waits", || entries(&waiter) > 0);
        watched.servers[0].kill().unwrap();
        watched.wait_for_failover();
        let before = holder.metrics().renewals;
        eventually_within(secs(20), "renewed at the new master", || {
            holder.metrics().renewals > before + 1
        });
        held.verify().unwrap();
        fixed.verify().unwrap();
        assert!(!waits.is_finished());
        held.unlock().unwrap();
        let (next, predecessor) = waits.join().unwrap();
        assert!(next > token);
        assert_eq!(predecessor, Predecessor::Clean);
    });
    assert_eq!((holder.metrics().lost, waiter.metrics().lost), (0, 0));
    // The new master grants new locks, too.
    let next = holder.mutex("other").lock().unwrap();
    assert!(query::<bool>(
        &mut connect(&watched.servers[1].url()),
        "EXISTS other"
    ));
    next.unlock().unwrap();
}

/// The new master grants the lock to a second client. The fenced resource then refuses writes of the first client.
#[test]
fn lock_that_the_new_master_does_not_know_is_lost_and_fenced() {
    let watched = SentinelFixture::start();
    let ttl = 6 * SECOND;
    let first = watched.builder().ttl(ttl).build().unwrap();
    let second = watched.builder().ttl(ttl).build().unwrap();
    let resource = Fenced::new();
    watched.stop_replication();
    let held = first.mutex("job").lock().unwrap();
    assert!(resource.write(held.fencing_token(), "first"));
    watched.servers[0].kill().unwrap();
    watched.wait_for_failover();
    let mut new = connect(&watched.servers[1].url());
    assert!(
        !query::<bool>(&mut new, "EXISTS job"),
        "the new master knows the lock"
    );
    let granted = on_other_thread(|| {
        let guard = second.mutex("job").try_lock_for(secs(20)).unwrap();
        assert!(resource.write(guard.fencing_token(), "second"));
        guard.fencing_token()
    });
    assert!(granted > held.fencing_token());
    let told = held.lost().recv_timeout(secs(20));
    assert!(
        told.is_err_and(|e| e.is_disconnected()),
        "the loss was not signalled"
    );
    assert!(held.check().is_err());
    assert!(!resource.write(held.fencing_token(), "first again"));
    assert_eq!(resource.read(), "second");
    assert_eq!(held.unlock().unwrap_err().kind(), ErrorKind::Lost);
    assert_eq!(first.metrics().lost, 1);
}

/// The master works and would renew the lock, but without a majority of the sentinels the client must not trust it.
#[test]
fn holder_without_a_majority_of_the_sentinels_loses_its_lock() {
    let watched = SentinelFixture::start();
    let client = watched.builder().ttl(6 * SECOND).build().unwrap();
    let held = client.mutex("job").lock().unwrap();
    watched.proxies[0].black_hole(true);
    let before = client.metrics().renewals;
    eventually_within(
        secs(20),
        "the lock is renewed with two of three sentinels",
        || client.metrics().renewals > before,
    );
    watched.proxies[1].black_hole(true);
    wait_until_ended(&held);
    let error = client.mutex("other").try_lock_for(SECOND).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(error.to_string().contains("sentinels"), "{error}");
    for proxy in &watched.proxies[..2] {
        proxy.black_hole(false);
    }
    drop(client.mutex("other").try_lock_for(secs(20)).unwrap());
}

#[test]
fn clients_leave_a_master_that_becomes_a_replica() {
    let watched = SentinelFixture::start();
    let client = watched.builder().ttl(10 * SECOND).build().unwrap();
    let waiter = watched.builder().ttl(10 * SECOND).build().unwrap();
    let held = client.mutex("job").lock().unwrap();
    thread::scope(|scope| {
        let waits = scope.spawn(|| waiter.mutex("job").lock().map(drop));
        eventually("a thread waits", || entries(&waiter) > 0);
        eventually("the replica has all writes", || {
            is_replica_synced(&mut watched.connection())
        });
        let mut sentinel = connect(&watched.sentinels[2].url());
        query::<()>(&mut sentinel, &format!("SENTINEL FAILOVER {SERVICE_NAME}"));
        watched.wait_for_failover();
        let before = client.metrics().renewals;
        eventually_within(secs(20), "renewed at the new master", || {
            client.metrics().renewals > before + 1
        });
        held.verify().unwrap();
        held.unlock().unwrap();
        waits.join().unwrap().unwrap();
    });
    drop(client.mutex("new").lock().unwrap());
    let mut new = connect(&watched.servers[1].url());
    assert!(query::<bool>(&mut new, "EXISTS {new}:lh"));
    assert_eq!(client.metrics().lost, 0);
}

/// The old master was silent during the failover. For some seconds it still believes that it is the master.
#[test]
fn clients_do_not_use_an_old_master_that_is_back() {
    let watched = SentinelFixture::start();
    let [one, other] = [(); 2].map(|()| watched.builder().ttl(3600 * SECOND).build().unwrap());
    let before = one.mutex("before").lock().unwrap();
    let given_back = one.mutex("given back").lock().unwrap();
    let fixed = one.mutex("fixed").with_fixed_lease(60 * SECOND);
    let fixed = fixed.lock().unwrap();
    eventually("the replica has all writes", || {
        is_replica_synced(&mut watched.connection())
    });
    drop(one.mutex("job").lock().unwrap());
    watched.servers[0].pause().unwrap();
    watched.wait_for_failover();
    let held = other.mutex("job").try_lock_for(secs(20)).unwrap();
    query::<()>(&mut connect(&watched.servers[1].url()), "DEL before");
    watched.servers[0].resume().unwrap();
    let is_master = query::<Vec<redis::Value>>(&mut connect(&watched.servers[0].url()), "ROLE");
    assert_eq!(is_master[0], redis::Value::BulkString(b"master".to_vec()));
    given_back.unlock().unwrap();
    drop(other.mutex("given back").try_lock().unwrap());
    fixed.extend(3600 * SECOND).unwrap();
    let left: i64 = query(&mut connect(&watched.servers[1].url()), "PTTL fixed");
    assert!(left > 60_000, "{left} ms at the new master");
    let error = on_other_thread(|| one.mutex("job").try_lock().map(drop)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::WouldBlock, "{error}");
    // The old master still has the lock.
    assert_eq!(
        before.verify().unwrap_err().loss_reason(),
        Some(LossReason::Revoked)
    );
    held.unlock().unwrap();
}

/// The client has asked the sentinels a moment before they agreed on a new master. Then the old one comes back.
#[test]
fn busy_client_does_not_use_an_old_master_that_was_restarted() {
    let watched = SentinelFixture::start();
    let client = watched.builder().build().unwrap();
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Ordering::SeqCst) {
                let _ = client.mutex("job").try_lock();
            }
        });
        watched.servers[0].kill().unwrap();
        watched.wait_for_failover();
        // Requests that are under way end in this time.
        thread::sleep(SECOND / 5);
        watched.servers[0].restart().unwrap();
        let (mut old, start, mut keys) = (watched.connection(), Instant::now(), 0);
        while start.elapsed() < SECOND {
            let now = try_query::<u64>(&mut old, "DBSIZE");
            // Later the sentinels make it a replica, which has all keys of its master.
            match try_query::<String>(&mut old, "INFO replication") {
                Ok(role) if role.contains("role:master") => keys = now.unwrap(),
                _ => break,
            }
        }
        is_over.store(true, Ordering::SeqCst);
        assert_eq!(keys, 0, "the old master granted a lock");
    });
}

#[test]
fn wrong_names_and_addresses_are_refused_without_io() {
    for (master, sentinels) in [
        ("mymaster", &[][..]),
        ("mymaster", &["h:1", "redis://h:1/"]),
        ("mymaster", &["h", "h:26379"]),
        ("", &["h:1"]),
        ("mymaster", &["http://h:1"]),
        ("mymaster", &["redis://u:s3cret@[nonsense"]),
    ] {
        let sentinels = sentinels.iter().map(|s| s.to_string());
        let result = Client::builder().sentinel(master, sentinels).build();
        let error = result.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidOptions, "{error}");
        assert!(!format!("{error:?}").contains("s3cret"), "{error:?}");
    }
}

#[test]
fn master_that_the_sentinels_do_not_know_is_reported_at_once() {
    let watched = SentinelFixture::start();
    let wrong = Client::builder().sentinel("yourmaster", watched.addresses());
    let wrong = wrong.build().unwrap();
    let (took, error) = timed(|| wrong.mutex("job").lock().unwrap_err());
    assert_eq!(error.kind(), ErrorKind::InvalidOptions, "{error}");
    assert!(error.to_string().contains("\"yourmaster\""), "{error}");
    assert!(took < secs(10), "{took:?}");
}

#[test]
fn sentinels_that_are_all_down_are_unavailable() {
    let closed = ["127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"];
    let client = Client::builder()
        .sentinel(SERVICE_NAME, closed)
        .build()
        .unwrap();
    let error = client.mutex("job").try_lock().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert_eq!(error.nodes().len(), 3, "{error:?}");
}

#[test]
fn sentinels_and_master_may_have_different_logins() {
    let watched = SentinelFixture::start();
    for sentinel in &watched.sentinels {
        query::<()>(
            &mut connect(&sentinel.url()),
            "ACL SETUSER eye on >l00k ~* &* +@all",
        );
    }
    let as_user = "ACL SETUSER batch on >s3cret ~* &* +@all";
    query::<()>(&mut watched.connection(), as_user);
    let at = |login: &str| {
        let with = |a: &String| format!("redis://{login}@{a}");
        watched.addresses().iter().map(with).collect::<Vec<_>>()
    };
    let master = format!("redis://batch:s3cret@{SERVICE_NAME}");
    let client = Client::builder()
        .sentinel(&master, at("eye:l00k"))
        .build()
        .unwrap();
    let guard = client.mutex("job").lock().unwrap();
    let who: String = query(&mut watched.connection(), "CLIENT LIST");
    assert!(who.contains("user=batch"), "{who}");
    guard.unlock().unwrap();
    for (master, login) in [
        (format!("redis://batch:wr0ng@{SERVICE_NAME}"), "eye:l00k"),
        (master, "eye:wr0ng"),
    ] {
        let client = Client::builder()
            .sentinel(&master, at(login))
            .build()
            .unwrap();
        let error = client.mutex("job").lock().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::AccessDenied, "{error}");
        let text = format!("{error} {error:?} {client:?}");
        for password in ["s3cret", "l00k", "wr0ng"] {
            assert!(!text.contains(password), "{text}");
        }
    }
}

/// Many masters are called `mymaster`.
#[test]
fn masters_with_the_same_name_have_separate_locks() {
    let servers = [(); 2].map(|()| Server::start().unwrap());
    let eyes = servers
        .each_ref()
        .map(|s| start_sentinel(s.port(), 1, 60_000));
    let [one, other] = eyes.each_ref().map(|eye| {
        let address = format!("127.0.0.1:{}", eye.port());
        Client::builder()
            .sentinel(SERVICE_NAME, [address])
            .build()
            .unwrap()
    });
    let held = one.mutex("job").lock().unwrap();
    other.mutex("job").lock().unwrap().unlock().unwrap();
    held.unlock().unwrap();
}

#[test]
fn databases_of_one_master_have_separate_locks() {
    let server = Server::start().unwrap();
    let eye = start_sentinel(server.port(), 1, 60_000);
    let [one, two] = [1, 2].map(|db| {
        let (master, address) = (
            format!("redis://{SERVICE_NAME}/{db}"),
            format!("127.0.0.1:{}", eye.port()),
        );
        Client::builder()
            .sentinel(&master, [address])
            .build()
            .unwrap()
    });
    // One thread has both, which would be a deadlock if they were the same lock.
    let _one = one.mutex("job").try_lock().unwrap();
    let _two = two.mutex("job").try_lock().unwrap();
}

/// The time limit is for all of them together.
#[test]
fn silent_sentinels_delay_a_request_only_once() {
    let watched = SentinelFixture::start();
    let limit = Duration::from_secs(6);
    let client = watched.builder().io_timeout(limit).build().unwrap();
    for proxy in &watched.proxies {
        proxy.black_hole(true);
    }
    let (took, outcome) = timed(|| client.ping());
    assert_eq!(outcome.unwrap_err().kind(), ErrorKind::Unavailable);
    assert!(took < 5 * limit / 2, "{took:?}");
}

/// Each renewal asks the sentinels. If all threads did this one after the other, the last ones would learn of their loss minutes late.
#[test]
fn silent_sentinels_do_not_hide_the_loss_of_many_locks() {
    let watched = SentinelFixture::start();
    let client = watched.builder().ttl(6 * SECOND).build().unwrap();
    let lock = |i| client.mutex(format!("job:{i}")).lock().unwrap();
    let held: Vec<_> = (0..60).map(lock).collect();
    for proxy in &watched.proxies {
        proxy.black_hole(true);
    }
    let start = Instant::now();
    held.iter().for_each(|guard| wait_until_ended(guard));
    drop(held);
    let took = start.elapsed();
    assert!(took < secs(30), "{took:?}");
}

/// The old master may be cut off together with the client. It would accept both, and the new master would never learn of them.
#[test]
fn downgrade_and_completion_need_a_majority_of_the_sentinels() {
    let watched = SentinelFixture::start();
    let client = watched.builder().build().unwrap();
    let writer = client.rw_lock("rw").write().unwrap();
    let run = client.once("job").begin().unwrap().expect("an open job");
    for proxy in &watched.proxies {
        proxy.black_hole(true);
    }
    let error = writer.downgrade().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    let error = run.complete().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
}
