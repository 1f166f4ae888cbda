//! Dead waiters are pruned, and every key expires.

use std::thread;

use leasehold::{CancellationToken, Client, Wait};
use test_support::prelude::*;

/// Queues a live waiter and one that then loses its connection, on a held lock of each type.
fn assert_dead_waiters_are_pruned(dead_first: bool) {
    let scene = ProxiedServer::start();
    let holder = scene.direct_client();
    let _guards = (
        holder.mutex("a").lock().unwrap(),
        holder.fair_mutex("b").lock().unwrap(),
        holder.rw_lock("c").write().unwrap(),
        holder.semaphore("d", 1).acquire().unwrap(),
        holder.once("e").begin().unwrap(),
    );
    let waits: [fn(Client, Wait); 5] = [
        |client, wait| drop(client.mutex("a").lock_with(wait)),
        |client, wait| drop(client.fair_mutex("b").lock_with(wait)),
        |client, wait| drop(client.rw_lock("c").read_with(wait)),
        |client, wait| drop(client.semaphore("d", 1).acquire_with(wait)),
        |client, wait| drop(client.once("e").begin_with(wait)),
    ];
    let all_queues_have = |length: usize| {
        [("*:queue", "ZCARD"), ("*:waiters", "HLEN")]
            .iter()
            .all(|(pattern, count)| {
                let keys: Vec<String> = scene.query(&format!("KEYS {pattern}"));
                keys.len() == waits.len()
                    && keys
                        .iter()
                        .all(|key| scene.query::<usize>(&format!("{count} {key}")) == length)
            })
    };
    let mut clients = [scene.direct_client(), scene.client()];
    if dead_first {
        clients.reverse();
    }
    let canceller = CancellationToken::new();
    thread::scope(|scope| {
        for (i, client) in clients.iter().enumerate() {
            for wait in waits {
                let policy = Wait::for_duration(secs(20)).cancelled_by(&canceller);
                scope.spawn(move || wait(client.clone(), policy));
            }
            eventually("the waiters are queued", || all_queues_have(i + 1));
        }
        scene.proxy.refuse(true);
        scene.proxy.disconnect_all();
        thread::sleep(secs(3));
        eventually("dead waiters are pruned", || all_queues_have(1));
        canceller.cancel();
    });
}

#[test]
fn dead_waiters_are_pruned_at_the_head() {
    assert_dead_waiters_are_pruned(true);
}

#[test]
fn dead_waiters_are_pruned_behind_a_live_waiter() {
    assert_dead_waiters_are_pruned(false);
}

#[test]
fn record_recreated_by_complete_expires() {
    let scene = ProxiedServer::start();
    let run = scene.client().once("job").begin().unwrap().unwrap();
    assert!(scene.query::<bool>("DEL {job}:lh:once:record"));
    run.complete_with("result").unwrap();
    assert_eq!(keys_without_ttl(&mut scene.connection()), [""; 0]);
}

#[test]
fn record_recreated_by_downgrade_expires() {
    let scene = ProxiedServer::start();
    let writer = scene.client().rw_lock("job").write().unwrap();
    assert!(scene.query::<bool>("DEL {job}:lh:rw:record"));
    let _reader = writer.downgrade().unwrap();
    assert_eq!(keys_without_ttl(&mut scene.connection()), [""; 0]);
}

#[test]
fn record_recreated_by_the_second_redlock_round_expires() {
    let nodes = RedlockFixture::start(3);
    nodes.set_partitioned(2, true);
    // Node 1 issues the higher fencing token, so node 0 has to be raised.
    nodes.nodes[1].query::<()>("HSET {job}:lh fencing 8000000000000000");
    let node = &nodes.nodes[0];
    let raise = node.watch(|c| c.runs("raise"));
    let _guard = nodes.client().mutex("job").lock().unwrap();
    assert!(raise.wait_hit(TIMEOUT));
    // Replaying the request avoids racing with it.
    assert!(node.query::<bool>("DEL {job}:lh"));
    let commands = node.proxy.commands();
    let request = commands.iter().rfind(|c| c.runs("raise")).unwrap();
    redis::Cmd::new()
        .arg(&request.args)
        .exec(&mut node.connection())
        .unwrap();
    assert_ne!(node.query::<i64>("PTTL {job}:lh"), -1);
}

#[test]
fn forget_deletes_the_stored_result() {
    let scene = ProxiedServer::start();
    let once = scene.client().once("job");
    let is_stored = || scene.query::<bool>("HEXISTS {job}:lh:once:completion value");
    once.begin()
        .unwrap()
        .unwrap()
        .complete_with("result")
        .unwrap();
    assert!(is_stored());
    assert!(once.forget().unwrap());
    assert!(!is_stored());
}
