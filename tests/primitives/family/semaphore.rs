//! `Semaphore`: permits in order of arrival, under one limit.

use std::thread;
use std::time::Duration;

use leasehold::{Client, ErrorKind};
use test_support::prelude::*;

use super::actor::Actor;
use super::{TTL, turn};

#[track_caller]
fn waiting(client: &Client, n: u64) {
    let semaphore = client.semaphore("s", 1);
    eventually("all threads wait", || {
        semaphore.inspect().unwrap().waiter_count == n
    });
}

fn kind<T: std::fmt::Debug>(outcome: leasehold::Result<T>) -> ErrorKind {
    outcome.unwrap_err().kind()
}

#[test]
fn waiter_for_many_permits_is_not_overtaken() {
    let scene = ProxiedServer::start();
    let client = scene.direct_client();
    let semaphore = client.semaphore("s", 3);
    let [mut many, mut few] = [(); 2].map(|()| Actor::new(&scene.server.url(), TTL));
    let two = semaphore.acquire_many(2).unwrap();
    assert_eq!(semaphore.available_permits().unwrap(), 1);
    many.tell("permits s 3 3");
    waiting(&client, 1);
    few.tell("permits s 1 3");
    waiting(&client, 2);
    assert_eq!(kind(semaphore.try_acquire()), ErrorKind::WouldBlock);
    drop(two);
    assert_eq!(many.says(), "got it");
    waiting(&client, 1);
    many.releases();
    assert_eq!(few.says(), "got it");
    assert_eq!(semaphore.available_permits().unwrap(), 2);
}

#[test]
fn one_release_serves_several_waiters() {
    let scene = ProxiedServer::start();
    let client = scene.direct_client();
    let semaphore = client.semaphore("s", 4);
    let mut actors = [(); 4].map(|()| Actor::new(&scene.server.url(), TTL));
    let all = semaphore.acquire_many(4).unwrap();
    for (n, want) in [1, 2, 1, 1].into_iter().enumerate() {
        actors[n].tell(&format!("permits s {want} 4"));
        waiting(&client, n as u64 + 1);
    }
    drop(all);
    for actor in &actors[..3] {
        assert_eq!(actor.says(), "got it");
    }
    waiting(&client, 1);
    actors[1].releases();
    assert_eq!(actors[3].says(), "got it");
    assert_eq!(semaphore.available_permits().unwrap(), 1);
}

#[test]
fn higher_limit_lets_waiters_in() {
    let scene = ProxiedServer::start();
    let client = scene.direct_client();
    let semaphore = client.semaphore("s", 1);
    let held = semaphore.acquire().unwrap();
    let mut actors = [(); 2].map(|()| Actor::new(&scene.server.url(), TTL));
    for (n, actor) in actors.iter_mut().enumerate() {
        actor.tell("permits s 1 1");
        waiting(&client, n as u64 + 1);
    }
    semaphore.set_permits(3).unwrap();
    for actor in &mut actors {
        assert_eq!(actor.says(), "got it");
        actor.releases();
    }
    semaphore.reset_permits().unwrap();
    // The limit of a handle counts only while no client uses the semaphore.
    let handle = client.semaphore("s", 5);
    assert_eq!(kind(handle.try_acquire_many(3)), ErrorKind::WouldBlock);
    held.unlock().unwrap();
    handle.try_acquire_many(5).unwrap().unlock().unwrap();
}

#[test]
fn lower_limit_takes_nothing_from_holders() {
    let scene = ProxiedServer::start();
    let ttl = Duration::from_millis(1500);
    let client = scene.builder().ttl(ttl).build().unwrap();
    let semaphore = client.semaphore("s", 4);
    let held = [(); 4].map(|()| semaphore.acquire().unwrap());
    semaphore.set_permits(2).unwrap();
    let renewals = client.metrics().renewals;
    eventually("all are renewed", || {
        client.metrics().renewals >= renewals + 8
    });
    for permit in &held {
        permit.verify().unwrap();
    }
    let [one, two, three, _four] = held;
    for permit in [one, two] {
        assert_eq!(kind(semaphore.try_acquire()), ErrorKind::WouldBlock);
        permit.unlock().unwrap();
    }
    assert_eq!(kind(semaphore.try_acquire()), ErrorKind::WouldBlock);
    three.unlock().unwrap();
    let _again = semaphore.try_acquire().unwrap();
    assert_eq!(kind(semaphore.try_acquire()), ErrorKind::WouldBlock);
}

#[test]
fn waiter_for_more_permits_than_the_new_limit_gets_an_error() {
    let scene = ProxiedServer::start();
    let client = scene.direct_client();
    let semaphore = client.semaphore("s", 3);
    let too_many = kind(semaphore.acquire_many(4));
    assert_eq!(too_many, ErrorKind::InvalidOptions);
    let two = semaphore.acquire_many(2).unwrap();
    let [mut big, mut small] = [(); 2].map(|()| Actor::new(&scene.server.url(), TTL));
    big.tell("permits s 3 3");
    waiting(&client, 1);
    small.tell("permits s 1 3");
    waiting(&client, 2);
    semaphore.set_permits(2).unwrap();
    assert_eq!(big.says(), "InvalidOptions");
    drop(two);
    assert_eq!(small.says(), "got it");
    waiting(&client, 0);
}

/// So a thread that has all permits may wait for another permit.
#[test]
fn any_thread_can_release_a_permit() {
    let scene = ProxiedServer::start();
    let client = scene.direct_client();
    let semaphore = client.semaphore("s", 1);
    let permit = semaphore.acquire().unwrap();
    let other = thread::spawn({
        let client = client.clone();
        move || {
            waiting(&client, 1);
            permit.unlock().unwrap();
        }
    });
    semaphore.acquire().unwrap().unlock().unwrap();
    join_thread(other);
}

/// redisson#2045, #5066, dv/redis-semaphore#13, #64: a crash loses permits.
#[test]
fn permits_of_a_dead_holder_come_back() {
    let scene = ProxiedServer::start();
    let client = scene.direct_client();
    let ttl = Duration::from_millis(1500);
    let renewed = client.semaphore("s", 3).with_ttl(ttl).acquire().unwrap();
    let mut dead = Actor::new(&scene.server.url(), ttl);
    dead.gets("permits s 2 3");
    let next = turn(&client, &scene, "next", "permits s 2 3");
    waiting(&client, 1);
    dead.child.kill();
    join_thread(next);
    let free = client.semaphore("s", 3).available_permits().unwrap();
    assert_eq!(free, 2);
    renewed.verify().unwrap();
}

#[test]
fn holders_and_waiters_notice_that_the_key_was_deleted() {
    let scene = ProxiedServer::start();
    let client = scene.builder().ttl(Duration::from_secs(1)).build().unwrap();
    let semaphore = client.semaphore("s", 2);
    let held = semaphore.acquire_many(2).unwrap();
    let next = turn(&scene.direct_client(), &scene, "next", "permits s 1 2");
    waiting(&scene.direct_client(), 1);
    scene.query::<()>("DEL {s}:lh:sem");
    let lost = held.lost().recv_timeout(TIMEOUT);
    assert!(lost.is_err_and(|e| e.is_disconnected()));
    join_thread(next);
    assert_eq!(kind(held.unlock()), ErrorKind::Lost);
    assert_eq!(semaphore.available_permits().unwrap(), 2);
}

/// Otherwise more jobs than allowed could start within the time.
#[test]
fn extension_does_not_cut_the_time_for_which_a_permit_is_kept() {
    let scene = ProxiedServer::start();
    let client = scene.client();
    let (short, long) = (Duration::from_secs(10), Duration::from_secs(600));
    let semaphore = client.semaphore("s", 1).with_hold_at_least(long);
    let permit = semaphore.with_fixed_lease(short).acquire().unwrap();
    permit.extend(short / 2).unwrap();
    assert!(permit.remaining() <= short / 2);
    let left = client.semaphore("s", 1).inspect().unwrap().expires_in;
    assert!(left.unwrap() > long / 2, "{left:?}");
}
