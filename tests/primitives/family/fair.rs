//! `FairMutex`: waiters get the lock in order of arrival. Dead and stopped waiters hardly delay the others.

use std::thread;
use std::time::{Duration, Instant};

use leasehold::{CancellationToken, Client, ErrorKind, Wait};
use test_support::prelude::*;

use super::actor::Actor;
use super::{TTL, noted, notes, one_by_one, turn, within};

/// Waits until this many clients and threads are in the queue.
#[track_caller]
fn queued(client: &Client, n: u64) {
    let mutex = client.fair_mutex("q");
    eventually("all are in the queue", || {
        mutex.waiters().is_ok_and(|waiters| waiters == n)
    });
}

/// python-redis-lock#58: a newcomer overtakes the waiters.
#[test]
fn waiters_of_all_processes_are_served_in_order() {
    const WAITERS: usize = 12;
    let scene = ProxiedServer::start();
    let client = scene.direct_client();
    let mut actors = [(); 3].map(|()| Actor::new(&scene.server.url(), TTL));
    let held = client.fair_mutex("q").lock().unwrap();
    let mut threads = Vec::new();
    for n in 0..WAITERS {
        // A plain `Mutex` has a place in the same queue.
        let what = if n < 3 { "mutex q" } else { "fair q" };
        match actors.get_mut(n % 4) {
            Some(actor) => actor.tell(&format!("turn {n} {what}")),
            None => threads.push(turn(&client, &scene, &n.to_string(), what)),
        }
        queued(&client, n as u64 + 1);
    }
    // Neither `try_lock` nor another library gets the lock between two turns.
    let intruder = thread::spawn({
        let (client, mut raw) = (scene.direct_client(), scene.connection());
        move || loop {
            let foreign: Option<String> = query(&mut raw, "SET q foreign NX PX 60000");
            if foreign.is_some() || client.fair_mutex("q").try_lock().is_ok() {
                return query::<usize>(&mut raw, "LLEN turns");
            }
        }
    });
    drop(held);
    assert_eq!(join_thread(intruder), 2 * WAITERS);
    assert_eq!(noted(&scene), one_by_one(0..WAITERS));
    threads.into_iter().for_each(join_thread);
}

/// Another library may take the lock when a lease has expired.
#[test]
fn queue_outlives_a_lock_of_another_library() {
    let scene = ProxiedServer::start();
    let client = scene.direct_client();
    let mut actors = [(); 2].map(|()| Actor::new(&scene.proxy.url(), TTL));
    let held = client.fair_mutex("q").lock().unwrap();
    for n in 0..4 {
        actors[n % 2].tell(&format!("turn {n} fair q"));
        queued(&client, n as u64 + 1);
    }
    scene.query::<()>("SET q foreign PX 60000");
    let polls = || scene.proxy.count(|c| c.runs("acquire"));
    let before = polls();
    eventually("all waiters have polled twice", || polls() >= before + 8);
    assert!(noted(&scene).is_empty());
    assert_eq!(scene.query::<String>("GET q"), "foreign");
    scene.query::<()>("DEL q");
    assert_eq!(notes(&scene, 8), one_by_one(0..4));
    assert!(held.unlock().unwrap_err().is_lost());
}

/// consul#7523, rueidis#602: each release wakes all waiters.
#[test]
fn release_wakes_one_waiter_and_the_others_poll_once_a_second() {
    const WAITERS: usize = 20;
    let scene = ProxiedServer::start();
    let outsider = scene.direct_client();
    let client = scene.client();
    let held = outsider.fair_mutex("q").lock().unwrap();
    let waits: Vec<_> = (0..WAITERS)
        .map(|n| turn(&client, &scene, &n.to_string(), "fair q"))
        .collect();
    queued(&outsider, WAITERS as u64);
    let acquires = || scene.proxy.count(|c| c.runs("acquire"));
    let (start, before) = (Instant::now(), acquires());
    eventually("the waiters poll", || acquires() >= before + 4 * WAITERS);
    let took = start.elapsed();
    assert!(took > Duration::from_millis(1500), "four polls in {took:?}");

    scene.proxy.reset_counts();
    let start = Instant::now();
    drop(held);
    waits.into_iter().for_each(join_thread);
    let polls = WAITERS as f64 * (start.elapsed().as_secs_f64() + 1.0);
    assert_eq!(scene.proxy.count(|c| c.runs("release")), WAITERS);
    let acquires = acquires();
    assert!(acquires <= WAITERS + polls as usize, "{acquires} acquires");
}

/// redisson#1104, #2099, #4929, #6150: dead waiters stay at the head of the queue.
#[test]
fn killed_waiters_delay_the_next_one_only_once() {
    let scene = ProxiedServer::start();
    let client = scene.direct_client();
    let held = client.fair_mutex("q").lock().unwrap();
    let mut dead = Actor::new(&scene.server.url(), TTL);
    dead.tell("wait 8 fair q");
    queued(&client, 8);
    let next = turn(&client, &scene, "next", "fair q");
    queued(&client, 9);
    dead.child.kill();
    let start = Instant::now();
    drop(held);
    join_thread(next);
    // The lock is reserved for one dead waiter, which takes 3 s. For all of them, it would take 24 s.
    within(Duration::from_secs(15), start, "the next turn");
    queued(&client, 0);
}

/// redisson#4929, #6150.
#[test]
fn stopped_waiter_is_skipped_and_waits_again() {
    let scene = ProxiedServer::start();
    let client = scene.direct_client();
    let [mut stopped, mut next] = [(); 2].map(|()| Actor::new(&scene.server.url(), TTL));
    let held = client.fair_mutex("q").lock().unwrap();
    stopped.tell("fair q");
    queued(&client, 1);
    next.tell("fair q");
    queued(&client, 2);
    stopped.child.pause();
    drop(held);
    assert_eq!(next.says(), "got it");
    stopped.child.resume();
    queued(&client, 1);
    assert_eq!(next.does("check"), "held");
    let token: u64 = next.does("token").parse().unwrap();
    next.releases();
    assert_eq!(stopped.says(), "got it");
    assert!(stopped.does("token").parse::<u64>().unwrap() > token);
}

/// redisson#4595, #5019: a failed waiter blocks those behind it.
#[test]
fn cancelled_waiter_passes_on_its_grant() {
    let scene = ProxiedServer::start();
    let outsider = scene.direct_client();
    let io_timeout = Duration::from_millis(200);
    let client = scene.builder().io_timeout(io_timeout).build().unwrap();
    let held = outsider.fair_mutex("q").lock().unwrap();
    let canceller = CancellationToken::new();
    let wait = Wait::forever().cancelled_by(&canceller);
    let mutex = client.fair_mutex("q");
    let cancelled = thread::spawn(move || mutex.lock_with(wait).map(drop));
    queued(&outsider, 1);
    let next = turn(&outsider, &scene, "next", "fair q");
    queued(&outsider, 2);
    // The lock is reserved for the waiter, but its requests are lost.
    let is_acquire = |c: &Request| c.runs("acquire");
    let lost = Action::DropRequest;
    let lost = scene.proxy.rule(is_acquire, lost, Times::Always);
    let start = Instant::now();
    drop(held);
    assert!(lost.wait_hit(TIMEOUT));
    canceller.cancel();
    let error = join_thread(cancelled).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Cancelled);
    join_thread(next);
    within(Duration::from_millis(2800), start, "a reservation of 3 s");
}

/// redisson#3829, #4153, #5989: after keys were deleted by hand, the queue never moves again.
#[test]
fn waiters_go_on_after_keys_were_deleted() {
    const WAITERS: usize = 8;
    let scene = ProxiedServer::start();
    let client = scene.direct_client();
    let held = client.fair_mutex("q").lock().unwrap();
    let token = held.fencing_token();
    let mut actors = [(); 2].map(|()| Actor::new(&scene.server.url(), TTL));
    for n in 0..WAITERS {
        actors[n % 2].tell(&format!("turn {n} fair q"));
        queued(&client, n as u64 + 1);
    }
    const BESIDE: &str = "{q}:lh {q}:lh:queue {q}:lh:waiters";
    assert_eq!(scene.query::<u64>(&format!("DEL q {BESIDE}")), 4);
    let mut raw = scene.connection();
    eventually("all turns are taken", || {
        thread::sleep(Duration::from_millis(10));
        query::<u64>(&mut raw, &format!("DEL {BESIDE}"));
        query::<usize>(&mut raw, "LLEN turns") == 2 * WAITERS
    });
    let notes = noted(&scene);
    for pair in notes.chunks(2) {
        let label = pair[0].strip_prefix("in ").expect("one holder at a time");
        assert_eq!(pair[1], format!("out {label}"), "{notes:?}");
    }
    assert!(held.unlock().unwrap_err().is_lost());
    assert!(client.fair_mutex("q").lock().unwrap().fencing_token() > token);
}

#[test]
fn waiter_that_was_killed_is_not_counted_for_long() {
    let scene = ProxiedServer::start();
    let client = scene.direct_client();
    let _held = client.fair_mutex("fair").lock().unwrap();
    let waiters = || client.fair_mutex("fair").inspect().unwrap().waiter_count;
    let mut actors = [(); 2].map(|()| Actor::new(&scene.server.url(), TTL));
    for actor in &mut actors {
        actor.tell("fair fair");
    }
    eventually("both wait", || waiters() == 2);
    actors[0].child.kill();
    eventually("one waits", || waiters() == 1);
}
