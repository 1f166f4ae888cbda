//! `RwLock`: turns of readers and writers, and the leases of readers.

use std::thread;
use std::time::Duration;

use crossbeam_channel::bounded;
use leasehold::testing::entries;
use leasehold::{Client, ErrorKind};
use test_support::prelude::*;

use super::actor::Actor;
use super::{TTL, turn};

#[track_caller]
fn waiting(client: &Client, n: u64) {
    eventually("all threads wait", || {
        client.rw_lock("rw").inspect().unwrap().waiter_count == n
    });
}

#[test]
fn readers_and_writers_get_the_lock_in_order_of_arrival() {
    let scene = ProxiedServer::start();
    let client = scene.direct_client();
    let mut actors = [(); 4].map(|()| Actor::new(&scene.server.url(), TTL));
    let first = client.rw_lock("rw").read().unwrap();
    for (n, what) in ["write rw", "read rw", "read rw", "write rw"]
        .iter()
        .enumerate()
    {
        actors[n].tell(what);
        waiting(&client, n as u64 + 1);
    }
    let late = on_other_thread(|| client.rw_lock("rw").try_read().unwrap_err().kind());
    assert_eq!(late, ErrorKind::WouldBlock);
    let [writer, reader, another, last] = &mut actors;
    drop(first);
    assert_eq!(writer.says(), "got it");
    waiting(&client, 3);
    writer.releases();
    assert_eq!([reader.says(), another.says()], ["got it", "got it"]);
    let info = client.rw_lock("rw").inspect().unwrap();
    assert_eq!((info.holder_count, info.waiter_count), (2, 1), "{info:?}");
    reader.releases();
    waiting(&client, 1);
    another.releases();
    assert_eq!(last.says(), "got it");
}

/// No release helps this reader, because another reader keeps the lock.
#[test]
fn reader_gets_past_a_dead_writer() {
    let scene = ProxiedServer::start();
    let client = scene.direct_client();
    let first = client.rw_lock("rw").read().unwrap();
    let mut dead = Actor::new(&scene.server.url(), TTL);
    dead.tell("write rw");
    waiting(&client, 1);
    let reader = turn(&client, &scene, "r", "read rw");
    waiting(&client, 2);
    dead.child.kill();
    join_thread(reader);
    assert!(first.is_held());
}

/// redisson#1604, #5462, #7098: renewals keep all readers, or none.
#[test]
fn killed_reader_is_gone_after_its_ttl_while_another_is_renewed() {
    let scene = ProxiedServer::start();
    let client = scene.direct_client();
    let ttl = Duration::from_secs(2);
    let readers = || client.rw_lock("rw").inspect().unwrap().holder_count;
    let mut dead = Actor::new(&scene.server.url(), ttl);
    dead.gets("read rw");
    let living = client.rw_lock("rw").with_ttl(ttl).read().unwrap();
    assert_eq!(readers(), 2);
    dead.child.kill();
    eventually("the dead reader is gone", || readers() == 1);
    let writer = turn(&client, &scene, "w", "write rw");
    waiting(&client, 1);
    let lost = living.lost().recv_timeout(ttl * 2);
    assert!(lost.is_err_and(|e| e.is_timeout()), "{:?}", living.check());
    living.verify().unwrap();
    assert!(!writer.is_finished());
    living.unlock().unwrap();
    join_thread(writer);
}

/// Redisson: the end of a reader with a short lease shortens the lock of all.
#[test]
fn short_leases_do_not_shorten_a_long_one() {
    const KEY: &str = "{rw}:lh:rw";
    let scene = ProxiedServer::start();
    let client = scene.direct_client();
    let long = Duration::from_secs(5 * 3600);
    let almost = long - Duration::from_secs(600);
    let held = client.rw_lock("rw").with_fixed_lease(long).read().unwrap();
    let short = client.rw_lock("rw").with_ttl(Duration::from_millis(600));
    on_other_thread(|| {
        let reader = short.read().unwrap();
        assert!(scene.ttl(KEY) > almost);
        let renewals = client.metrics().renewals;
        eventually("the lock is renewed", || {
            client.metrics().renewals > renewals
        });
        assert!(scene.ttl(KEY) > almost);
        reader.unlock().unwrap();
        let wait = Duration::from_millis(200);
        let error = short.try_write_for(wait).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TimedOut);
    });
    assert!(scene.ttl(KEY) > almost);
    held.verify().unwrap();
}

#[test]
fn thread_that_would_wait_for_itself_gets_an_error() {
    let scene = ProxiedServer::start();
    let rw = scene.direct_client().rw_lock("rw");
    let reading = rw.read().unwrap();
    // The process must not forget this reader when another one is done.
    on_other_thread(|| drop(rw.read().unwrap()));
    assert_eq!(rw.write().unwrap_err().kind(), ErrorKind::Deadlock);
    assert_eq!(rw.try_write().unwrap_err().kind(), ErrorKind::WouldBlock);
    drop(reading);
    let _writing = rw.write().unwrap();
    assert_eq!(rw.read().unwrap_err().kind(), ErrorKind::Deadlock);
    assert_eq!(rw.write().unwrap_err().kind(), ErrorKind::Deadlock);
    assert_eq!(rw.try_read().unwrap_err().kind(), ErrorKind::WouldBlock);
}

#[test]
fn deadlock_of_a_reader_and_a_writer_is_found() {
    let scene = ProxiedServer::start();
    let client = scene.direct_client();
    let (rw, mutex) = (client.rw_lock("rw"), client.mutex("m"));
    let reading = rw.read().unwrap();
    let before = entries(&client);
    let (tell, told) = bounded(1);
    let other = thread::spawn({
        let (rw, mutex) = (rw.clone(), mutex.clone());
        move || {
            let held = mutex.lock().unwrap();
            tell.send(()).unwrap();
            drop((rw.write().unwrap(), held));
        }
    });
    told.recv_timeout(TIMEOUT).unwrap();
    // Two entries for its mutex, and two for its wait.
    eventually("a thread waits", || entries(&client) >= before + 4);
    assert_eq!(mutex.lock().unwrap_err().kind(), ErrorKind::Deadlock);
    drop(reading);
    join_thread(other);
}

/// The reader keeps the deadlock protection of the writer, also when the writer's first lease would be over.
#[test]
fn thread_that_has_downgraded_does_not_wait_for_itself() {
    let scene = ProxiedServer::start();
    let client = scene.builder().ttl(Duration::from_secs(1)).build().unwrap();
    let lock = client.rw_lock("rw");
    let _reader = lock.write().unwrap().downgrade().unwrap();
    eventually("the first lease is over", || client.metrics().renewals > 4);
    let error = lock.try_write_for(TIMEOUT).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Deadlock, "{error}");
}
