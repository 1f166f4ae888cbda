//! Redis Clusters: locks on their shards, slots that move and shards that fail over while locks are held.

use std::thread;
use std::time::Duration;

use leasehold::testing::{Server, entries};
use leasehold::{Client, ErrorKind, Predecessor};
use test_support::prelude::*;

const SECOND: Duration = Duration::from_secs(1);

fn has(cluster: &ClusterFixture, node: usize, key: &str) -> bool {
    // EXISTS fails at a node that does not have the slot.
    let keys: Vec<String> = query(&mut cluster.nodes[node].connection(), "KEYS *");
    keys.iter().any(|k| k == key)
}

#[test]
fn locks_are_on_the_shard_of_their_slot() {
    let cluster = ClusterFixture::start(3, 0);
    let (one, other) = (
        cluster.builder().build().unwrap(),
        cluster.builder().build().unwrap(),
    );
    for kind in LockType::ALL {
        for shard in 0..3 {
            let name = cluster.name_on(&format!("{kind:?}"), shard);
            let (lock, rival) = (kind.of(&one, &name), kind.conflicting().of(&other, &name));
            let held = rival.lock().unwrap();
            for node in 0..3 {
                assert_eq!(
                    has(&cluster, node, &kind.key(&name)),
                    node == shard,
                    "{kind:?}"
                );
            }
            thread::scope(|scope| {
                let waiter = scope.spawn(|| lock.try_lock_for(TIMEOUT).map(drop));
                eventually("a thread waits", || rival.waiters() == 1);
                let (took, ()) = timed(|| {
                    held.unlock().unwrap();
                    waiter.join().unwrap().unwrap();
                });
                assert!(
                    took < SECOND / 2,
                    "{kind:?}: polled instead of notified: {took:?}"
                );
            });
        }
    }
    eventually("no entry is left", || entries(&one) + entries(&other) == 0);
    one.ping().unwrap();
}

/// A slot moves to another node while its lock is held. The lock is still renewed and released, and its waiter acquires it at the
/// new node.
#[test]
fn lock_survives_a_move_of_its_slot() {
    let cluster = ClusterFixture::start(2, 0);
    let ttl = 6 * SECOND;
    let client = || cluster.builder().ttl(ttl).build().unwrap();
    let (one, other) = (client(), client());
    let locks = LockType::ALL.map(|kind| {
        let name = cluster.name_on(&format!("{kind:?}"), 0);
        let (lock, rival) = (kind.of(&one, &name), kind.conflicting().of(&other, &name));
        (kind, name, lock, rival)
    });
    thread::scope(|scope| {
        let waits = locks.each_ref().map(|(_, name, lock, rival)| {
            let held = rival.lock().unwrap();
            let waiter = scope.spawn(|| {
                let guard = lock.try_lock_for(secs(60))?;
                // The new node may have undone a grant that the old node has reported.
                guard.verify()?;
                Ok::<_, leasehold::Error>(guard.fencing_token())
            });
            eventually("a thread waits", || rival.waiters() == 1);
            let slot = cluster.slot(name);
            cluster.begin_migration(slot, 0, 1);
            let keys: Vec<String> = query(&mut cluster.nodes[0].connection(), "KEYS *");
            for key in keys.iter().filter(|key| cluster.slot(key) == slot) {
                cluster.migrate_key(key, 0, 1);
            }
            cluster.finish_migration(slot, 1);
            (held, waiter)
        });
        let (before, all) = (other.metrics().renewals, LockType::ALL.len() as u64);
        eventually("all locks are renewed at the new node", || {
            other.metrics().renewals >= before + 2 * all
        });
        for ((held, waiter), (kind, ..)) in waits.into_iter().zip(&locks) {
            held.verify().unwrap();
            let token = held.fencing_token();
            held.unlock().unwrap();
            let (took, next) = timed(|| waiter.join().unwrap().unwrap());
            assert!(next > token, "{kind:?}");
            assert!(took < 3 * SECOND, "{kind:?}: {took:?}");
        }
    });
    for (kind, name, lock, _) in &locks {
        assert!(!has(&cluster, 0, &kind.key(name)), "{kind:?}");
        lock.try_lock().unwrap().unlock().unwrap();
    }
    assert_eq!((one.metrics().lost, other.metrics().lost), (0, 0));
}

/// A node that the others have removed from the cluster still reports its old slots, but can't serve them. Clients must find the
/// new node of the slot.
#[test]
fn node_that_left_the_cluster_is_not_asked_again() {
    let cluster = ClusterFixture::start(2, 0);
    let client = cluster.builder().build().unwrap();
    let lock = client.mutex(cluster.name_on("job", 0));
    lock.lock().unwrap().unlock().unwrap();
    let ids = [0, 1].map(|node| cluster.id(node));
    let mut nodes = [0, 1].map(|node| cluster.nodes[node].connection());
    for (node, id) in nodes.iter_mut().zip(ids.iter().rev()) {
        query::<()>(node, &format!("CLUSTER FORGET {id}"));
    }
    eventually("the removed node stops serving", || {
        query::<String>(&mut nodes[0], "CLUSTER INFO").contains("cluster_state:fail")
    });
    let slots = (0..8192).map(|slot| format!(" {slot}"));
    let slots: String = slots.collect();
    query::<()>(&mut nodes[1], &format!("CLUSTER ADDSLOTS{slots}"));
    eventually("the other node serves all slots", || {
        query::<String>(&mut nodes[1], "CLUSTER INFO").contains("cluster_state:ok")
    });
    lock.try_lock_for(TIMEOUT).unwrap().unlock().unwrap();
}

/// An unfinished migration leaves the lock on one shard and its record on the other. The lock can still be renewed and released.
#[test]
fn lock_survives_an_unfinished_migration_of_its_slot() {
    let cluster = ClusterFixture::start(2, 0);
    let client = cluster.builder().ttl(6 * SECOND).build().unwrap();
    let several = |name: &str| [format!("{{{name}}}a"), format!("{{{name}}}b")];
    for what in ["lock", "record", "one of two"] {
        let name = cluster.name_on(what.split(' ').next().unwrap(), 0);
        let slot = cluster.slot(&name);
        let (mutex, multi) = (client.mutex(&name), client.multi_mutex(several(&name)));
        let held = mutex.lock().unwrap();
        let both = multi.lock().unwrap();
        cluster.begin_migration(slot, 0, 1);
        let moved = match what {
            "lock" => name.clone(),
            "record" => format!("{{{name}}}:lh"),
            _ => several(&name)[0].clone(),
        };
        cluster.migrate_key(&moved, 0, 1);
        let before = client.metrics().renewals;
        eventually("both locks are renewed", || {
            client.metrics().renewals >= before + 4
        });
        held.check().unwrap();
        both.check().unwrap();
        held.unlock().unwrap();
        both.unlock().unwrap();
        for key in several(&name).iter().chain([&name]) {
            for node in 0..2 {
                assert!(!has(&cluster, node, key), "{what}: {key}");
            }
        }
        // An acquire may need both keys, so it may fail until the migration is finished.
        let wait = on_other_thread(|| mutex.try_lock_for(SECOND / 2).map(drop));
        if let Err(error) = wait {
            assert_eq!(error.kind(), ErrorKind::Unavailable, "{what}: {error}");
        }
        let keys: Vec<String> = query(&mut cluster.nodes[0].connection(), "KEYS *");
        for key in keys.iter().filter(|key| cluster.slot(key) == slot) {
            cluster.migrate_key(key, 0, 1);
        }
        cluster.finish_migration(slot, 1);
        on_other_thread(|| mutex.try_lock_for(TIMEOUT).map(drop)).unwrap();
        on_other_thread(|| multi.try_lock_for(TIMEOUT).map(drop)).unwrap();
    }
    assert_eq!(client.metrics().lost, 0);
}

/// The release deletes the queue of a dead waiter and reads it again. The server refuses that halfway, because the key may have moved.
#[test]
fn lock_with_a_dead_waiter_is_released_during_a_migration() {
    let cluster = ClusterFixture::start(2, 0);
    let client = cluster.builder().build().unwrap();
    for kind in [LockType::Mutex, LockType::Write] {
        let name = cluster.name_on(&format!("{kind:?}"), 0);
        let lock = kind.of(&client, &name);
        let held = lock.lock().unwrap();
        let keys = match kind {
            LockType::Mutex => format!("{{{name}}}:lh"),
            _ => format!("{{{name}}}:lh:rw"),
        };
        let mut node = cluster.nodes[0].connection();
        query::<()>(&mut node, &format!("ZADD {keys}:queue 1 dead"));
        query::<()>(&mut node, &format!("HSET {keys}:waiters dead 1"));
        let slot = cluster.slot(&name);
        cluster.begin_migration(slot, 0, 1);
        if let Err(error) = held.unlock() {
            assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        }
        eventually("the lock is free", || !has(&cluster, 0, &kind.key(&name)));
    }
}

/// The replica knows the lock, so it is renewed there after the failover. The waiter acquires it in the end.
#[test]
fn holds_and_waits_survive_the_failover_of_a_shard() {
    let cluster = ClusterFixture::start(3, 1);
    let client = || cluster.builder().ttl(20 * SECOND).build().unwrap();
    let (holder, waiter) = (client(), client());
    let name = cluster.name_on("job", 1);
    let elsewhere_name = cluster.name_on("other", 0);
    let held = holder.mutex(&name).lock().unwrap();
    let table = holder.rw_lock(&name).write().unwrap();
    let token = held.fencing_token();
    thread::scope(|scope| {
        let waits = scope.spawn(|| {
            let guard = waiter.mutex(&name).lock().unwrap();
            (guard.fencing_token(), guard.predecessor().clone())
        });
        eventually("a thread waits", || entries(&waiter) > 0);
        // When the replica confirms this write, it has all earlier ones. The key belongs to the same shard.
        let probe = format!("SET {{{name}}}probe of PX 1000");
        let mut master = cluster.nodes[1].connection();
        eventually("the replica has all writes", || {
            query::<()>(&mut master, &probe);
            query::<u64>(&mut master, "WAIT 1 100") == 1
        });
        cluster.nodes[1].server.kill().unwrap();
        // The other shards still work.
        drop(waiter.mutex(&elsewhere_name).lock().unwrap());
        eventually_within(secs(30), "the replica took over", || {
            let role = try_query::<String>(&mut cluster.nodes[4].connection(), "INFO replication");
            role.is_ok_and(|role| role.contains("role:master"))
        });
        let before = holder.metrics().renewals;
        eventually_within(secs(30), "the lock is renewed at the new master", || {
            holder.metrics().renewals > before + 1
        });
        held.verify().unwrap();
        table.verify().unwrap();
        assert!(!waits.is_finished());
        held.unlock().unwrap();
        let (next, predecessor) = waits.join().unwrap();
        assert!(next > token);
        assert_eq!(predecessor, Predecessor::Clean);
    });
    assert_eq!((holder.metrics().lost, waiter.metrics().lost), (0, 0));
}

/// The names of a multi mutex may be in several slots. If one of the locks is lost, the guard is lost.
#[test]
fn multi_mutex_locks_names_in_several_slots() {
    let cluster = ClusterFixture::start(3, 0);
    let client = || cluster.builder().ttl(3 * SECOND).build().unwrap();
    let (one, other) = (client(), client());
    let names: Vec<String> = (0..3).map(|n| cluster.name_on("part", n)).collect();
    let multi = one.multi_mutex(names.clone());
    let held = multi.lock().unwrap();
    for name in &names {
        let busy = on_other_thread(|| other.mutex(name).try_lock().map(drop)).unwrap_err();
        assert_eq!(busy.kind(), ErrorKind::WouldBlock);
    }
    held.unlock().unwrap();
    for (node, name) in names.iter().enumerate() {
        assert!(!has(&cluster, node, name));
    }
    let held = multi.lock().unwrap();
    assert!(other.mutex(&names[1]).force_unlock().unwrap());
    let told = held.lost().recv_timeout(TIMEOUT);
    assert!(told.is_err_and(|e| e.is_disconnected()));
    assert!(held.check().unwrap_err().to_string().contains(&names[1]));
    assert_eq!(held.unlock().unwrap_err().kind(), ErrorKind::Lost);
    for (node, name) in names.iter().enumerate() {
        assert!(!has(&cluster, node, name));
    }
    assert_eq!(entries(&one), 0);
}

#[test]
fn wrong_cluster_addresses_are_reported() {
    for (urls, says) in [
        (&[][..], "no cluster node"),
        (&["redis://h:1/2"], "selects a database"),
        (&["http://h:1"], "not a Redis URL"),
    ] {
        let error = Client::builder()
            .cluster(urls.iter().copied())
            .build()
            .unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidOptions, "{error}");
        assert!(error.to_string().contains(says), "{error}");
    }
    let server = Server::start().unwrap();
    let client = Client::builder().cluster([server.url()]).build().unwrap();
    let (took, error) = timed(|| client.mutex("job").lock().unwrap_err());
    assert_eq!(error.kind(), ErrorKind::InvalidOptions, "{error}");
    let text = error.to_string();
    assert!(
        text.contains("cluster support disabled") && text.contains("\"job\""),
        "{text}"
    );
    assert!(took < 5 * SECOND);

    let down = ["redis://127.0.0.1:1", "redis://127.0.0.1:2"];
    let client = Client::builder().cluster(down).build().unwrap();
    let error = client.mutex("job").try_lock().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert_eq!(error.nodes().len(), 2, "{error:?}");

    let cluster = ClusterFixture::start(2, 0);
    let name = cluster.name_on("job", 1);
    let first = cluster.nodes[0].proxy.url();
    let client = Client::builder()
        .cluster([down[0], &first])
        .build()
        .unwrap();
    client
        .mutex(&name)
        .try_lock_for(TIMEOUT)
        .unwrap()
        .unlock()
        .unwrap();
    // A client without cluster support gets an error that names the right method.
    let client = Client::open(&first).unwrap();
    let error = client.mutex(&name).lock().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
    assert!(error.hint().unwrap().contains("cluster()"), "{error}");
}

/// A release for the other master is neither put off nor lost.
#[test]
fn silent_master_does_not_delay_the_releases_of_another_one() {
    let cluster = ClusterFixture::start(2, 0);
    let client = cluster.builder().io_timeout(SECOND / 2).build().unwrap();
    let lock = |master| {
        let mutex = client.mutex(cluster.name_on("job", master));
        mutex.lock().unwrap()
    };
    let (silent, other) = (lock(0), lock(1));
    cluster.nodes[0].server.pause().unwrap();
    assert_eq!(silent.unlock().unwrap_err().kind(), ErrorKind::Unavailable);
    other.unlock().unwrap();
    cluster.nodes[0].server.resume().unwrap();
}

/// One master grants its lock again and again, while the other one is away.
#[test]
fn multi_mutex_gives_up_if_one_of_its_servers_is_down() {
    // The other shards must stay up, or the first lock would be lost before the wait ends.
    let cluster = ClusterFixture::start(3, 0);
    for node in &cluster.nodes {
        query::<()>(
            &mut node.connection(),
            "CONFIG SET cluster-require-full-coverage no",
        );
    }
    let client = cluster.builder().ttl(5 * SECOND).build().unwrap();
    let names = [0, 1].map(|master| cluster.name_on("job", master));
    let both = client.multi_mutex(names);
    drop(both.lock().unwrap());
    cluster.nodes[1].server.kill().unwrap();
    let (took, outcome) = timed(|| both.lock().map(drop));
    let error = outcome.unwrap_err();
    assert!(error.is_retryable() && !error.is_busy(), "{error}");
    assert!(took < secs(30), "{took:?}");
}
