//! Several waiters for permits can block at once, each on a wake key of its own.

use std::thread::JoinHandle;

use leasehold::{Result, SemaphorePermit};

use super::{blocks, remote_client, stop_at_block};
use crate::faults::util::*;

const LIMIT: u32 = 3;

fn hold_all(client: &Client) -> Result<SemaphorePermit> {
    client.semaphore("job", LIMIT).acquire_many(LIMIT)
}

fn spawn_acquire(client: &Client) -> JoinHandle<Result<()>> {
    let semaphore = client.semaphore("job", LIMIT);
    thread::spawn(move || semaphore.acquire()?.release())
}

fn wakeups(redis: &ProxiedServer) -> Vec<String> {
    redis.query("KEYS {job}:lh:sem:queue:*")
}

#[rstest]
#[case::healthy(0)]
#[case::full_server(1)]
fn release_wakes_every_waiter_that_it_admits(#[case] maxmemory: u8) -> TestResult {
    let redis = ProxiedServer::start();
    let held = hold_all(&redis.direct_client())?;
    let links = [(); 2].map(|()| redis.another_proxy());
    let waiters = links.each_ref().map(|link| {
        link.set_latency(ms(2));
        let client = client_with_long_timeouts(Client::builder().url(link.url()));
        stop_at_block(link, || spawn_acquire(&client))
    });
    redis.query::<()>(&format!("CONFIG SET maxmemory {maxmemory}"));
    held.release()?;
    let keys = wakeups(&redis);
    assert_eq!(keys.len(), 2);
    assert!(
        keys_without_ttl(&mut redis.connection())
            .iter()
            .all(|key| !keys.contains(key))
    );
    for (waiter, resume) in waiters {
        drop(resume);
        join_thread(waiter)?;
    }
    assert_eq!(wakeups(&redis), [""; 0]);
    Ok(())
}

#[test]
fn client_with_more_waiters_than_blocking_connections_still_blocks() -> TestResult {
    let redis = ProxiedServer::start();
    let direct = redis.direct_client();
    let held = hold_all(&direct)?;
    let client = remote_client(&redis);
    // Waiters with a fixed lease never block, so they leave the connections to the third.
    let fixed = client
        .semaphore("job", LIMIT)
        .with_options(fixed_lease(LONG_TTL));
    let queued = || fixed.inspect().unwrap().waiter_count;
    thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| drop(fixed.acquire().unwrap()));
        }
        eventually("two threads wait", || queued() == 2);
        let (third, resume) = stop_at_block(&redis.proxy, || spawn_acquire(&client));
        let waiter_count = direct.semaphore("job", LIMIT).inspect()?.waiter_count;
        held.release()?;
        drop(resume);
        assert_eq!(waiter_count, 3);
        Ok(join_thread(third)?)
    })
}

#[test]
fn cancellation_returns_the_permit_of_a_blocked_claim() -> TestResult {
    let redis = ProxiedServer::start();
    redis.proxy.set_latency(ms(2));
    let held = hold_all(&redis.direct_client())?;
    let token = CancellationToken::new();
    let client = client_with_long_timeouts(redis.builder().cancelled_by(&token));
    let (waiter, resume) = stop_at_block(&redis.proxy, || spawn_acquire(&client));
    token.cancel();
    held.release()?;
    drop(resume);
    assert_err(join_thread(waiter), ErrorKind::Cancelled);
    assert!(client.flush(TIMEOUT));
    assert!(LockType::Permit.is_free(&redis, "job"));
    Ok(())
}

fn wait_until_told_to_exit() {
    let client = client_with_long_timeouts(Client::builder().url(&child_args()[0]));
    let _waiter = spawn_acquire(&client);
    recv_line();
    client.exit(0);
}
entry_point!(wait_until_told_to_exit);

#[test]
fn waiter_that_exits_during_its_block_does_not_stall_the_next() -> TestResult {
    let redis = ProxiedServer::start();
    redis.proxy.set_latency(ms(2));
    let direct = redis.direct_client();
    let held = hold_all(&direct)?;
    let program = Child::builder(wait_until_told_to_exit).arg(redis.proxy.url());
    let (mut program, resume) = stop_at_block(&redis.proxy, || program.spawn());
    program.send_line("");
    drop(resume);
    program.assert_success(TIMEOUT);
    eventually("the server notices", || {
        redis
            .query::<String>("INFO clients")
            .contains("blocked_clients:0")
    });
    held.release()?;
    let next = direct
        .semaphore("job", LIMIT)
        .acquire_many_with(LIMIT, TIMEOUT)?;
    Ok(next.release()?)
}

#[test]
fn release_in_a_migrating_slot_hands_off_without_a_wakeup() -> TestResult {
    let cluster = ClusterFixture::start(2, 0);
    set_node_timeout(&cluster.nodes, NEVER_DOWN_MS);
    let slot = cluster.slot("job");
    let from = cluster.primary_of("job");
    let source = &cluster.nodes[from];
    source.proxy.set_latency(ms(2));
    let client = client_with_long_timeouts(cluster.builder());
    let semaphore = client.semaphore("job", LIMIT);
    let kept = semaphore.acquire()?;
    let held = semaphore.acquire_many(LIMIT - 1)?;
    let (waiter, resume) = stop_at_block(&source.proxy, || spawn_acquire(&client));
    // A script cannot use a key that it has emptied in a migrating slot, so a holder and a waiter
    // stay.
    let second = thread::spawn(move || semaphore.acquire_many(LIMIT)?.release());
    eventually("both wait", || {
        source.query::<u8>("ZCARD {job}:lh:sem:queue") == 2
    });
    cluster.begin_migration(slot, from, 1 - from);
    assert_confirmed(&client, || held.release());
    source.query::<()>(&format!("CLUSTER SETSLOT {slot} STABLE"));
    drop(resume);
    join_thread(waiter)?;
    kept.release()?;
    Ok(join_thread(second)?)
}

/// Six clients take turns, as the user that the guide describes. Half of them have `options` with
/// which they cannot block, and which end the blocks of the others.
#[rstest]
#[case::default(LockOptions::new())]
#[case::rate_limit(hold_at_least(ms(30)))]
#[case::short_ttl(LockOptions::new().ttl(secs(1)))]
#[ignore = "long level"]
fn limit_holds_and_every_waiter_is_served(#[case] options: LockOptions) {
    let redis = ProxiedServer::start();
    redis.proxy.set_latency(ms(2));
    let guide = include_str!("../../../src/guide/servers.md");
    for rule in guide.lines().filter(|line| line.starts_with("ACL SETUSER")) {
        redis.query::<()>(&portable_acl(rule));
    }
    let builder = redis.builder_as("locks", "PASSWORD").namespace("billing");
    let holder = client_with_long_timeouts(builder.clone());
    let held = hold_all(&holder).unwrap();
    let observed = holder.semaphore("job", LIMIT);
    let leases = parking_lot::Mutex::new(Vec::new());
    thread::scope(|scope| {
        scope.spawn(|| {
            eventually("all six wait", || {
                observed.inspect().unwrap().waiter_count == 6
            });
            drop(held);
        });
        for_each(0..6, |index| {
            let client = client_with_long_timeouts(builder.clone());
            let mut semaphore = client.semaphore("job", LIMIT);
            if index % 2 == 0 {
                // Only the first three waiters are invited to block, so these must not be first.
                eventually("a claim is blocked", || blocks(&redis.proxy) > 0);
                semaphore = semaphore.with_options(options.clone());
            }
            for _ in 0..10 {
                let permit = semaphore.acquire_with(TIMEOUT).unwrap();
                let mut valid = leases.lock();
                valid.push(permit.lease().clone());
                valid.retain(Lease::is_held);
                assert!(valid.len() <= LIMIT as usize);
                drop(valid);
                thread::sleep(ms(5));
            }
        });
    });
    assert_eq!(redis.query::<Vec<redis::Value>>("ACL LOG"), []);
}
