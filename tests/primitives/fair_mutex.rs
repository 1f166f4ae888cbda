use leasehold::{MutexGuard, Result, Sendable};

use crate::helpers::*;

fn lock(client: &Client) -> Result<Sendable<MutexGuard>> {
    let guard = client.fair_mutex("job").try_lock_for(TIMEOUT);
    guard.map(MutexGuard::into_sendable)
}

/// Holds the lock briefly, and returns the fencing token.
fn take_turn(client: &Client) -> FencingToken {
    let guard = lock(client).unwrap();
    thread::sleep(ms(10));
    guard.lease().verify().unwrap();
    guard.fencing_token()
}

/// See <https://github.com/ionelmc/python-redis-lock/issues/58>.
#[test]
fn is_fifo_across_clients_and_cannot_be_barged() -> TestResult {
    let (server, client) = setup();
    let clients = [(); 3].map(|()| server.client());
    let mutex = client.fair_mutex("job");
    let mut holder = LockType::Fair.of(&client, "job").hold_in_background();
    let mut queue = Vec::new();
    // A plain `Mutex` joins the same queue.
    for kind in [LockType::Fair, LockType::Mutex, LockType::Fair] {
        for lock in clients.iter().map(|client| kind.of(client, "job")) {
            queue.push(enqueue(&server, &lock, AnyLock::hold_in_background));
        }
    }
    assert_eq!(mutex.inspect()?.waiter_count, 9);
    let mut foreign = server.connection();
    for next in queue {
        holder.unlock()?;
        assert!(!query::<bool>(&mut foreign, "SET job foreign NX PX 60000"));
        assert_err(mutex.try_lock(), WouldBlock);
        holder = join_thread(next);
    }
    Ok(holder.unlock()?)
}

#[test]
fn queue_survives_a_foreign_lock() -> TestResult {
    let (server, client) = setup();
    let guard = lock(&client)?;
    let queue = [(); 4].map(|()| enqueue(&server, &client, take_turn));
    server.query::<()>("SET job foreign PX 60000");
    assert!(server.watch(is_acquire).wait_hits(8, TIMEOUT));
    assert_eq!(waiters(&server), 4);
    assert_eq!(server.query::<String>("GET job"), "foreign");
    // Until then, the waiters would protect the holder whose lease was overwritten.
    assert_err(guard.unlock(), Lost);
    server.query::<()>("DEL job");
    assert!(queue.map(join_thread).is_sorted());
    Ok(())
}

/// See <https://github.com/hashicorp/consul/issues/7523> and
/// <https://github.com/redis/rueidis/issues/602>.
#[test]
#[ignore = "long level"]
fn waiters_poll_slowly_and_a_release_wakes_only_one() -> TestResult {
    const WAITERS: usize = 20;
    let (server, client) = setup();
    let guard = lock(&server.direct_client())?;
    let queue = [(); WAITERS].map(|()| enqueue(&server, &client, take_turn));
    let channels = || server.query::<Vec<String>>("PUBSUB CHANNELS");
    eventually("the client subscribes", || !channels().is_empty());
    let start = Instant::now();
    assert!(server.watch(is_acquire).wait_hits(4 * WAITERS, TIMEOUT));
    assert!(start.elapsed() > ms(1500));

    let start = Instant::now();
    server.proxy.reset_counts();
    guard.unlock()?;
    assert!(queue.map(join_thread).is_sorted());
    let polls = WAITERS as f64 * (start.elapsed().as_secs_f64() + 1.0);
    let acquires = server.proxy.count(is_acquire);
    assert!(acquires <= WAITERS + polls as usize, "{acquires} acquires");
    assert_eq!(server.proxy.count(is_release), WAITERS);
    Ok(())
}

/// A 3 s reservation for each killed waiter would add up to 36 s.
/// See <https://github.com/redisson/redisson/issues/1104>.
#[test]
fn killed_waiters_do_not_each_delay_the_queue() -> TestResult {
    let (server, client) = setup();
    let guard = lock(&client)?;
    let mut process = spawn_process(&server, LockType::Fair, 12);
    eventually("all threads are queued", || waiters(&server) == 12);
    let next = enqueue(&server, &client, take_turn);
    process.kill();
    guard.unlock()?;
    eventually_within(secs(15), "the queue advances", || next.is_finished());
    join_thread(next);
    assert_eq!(waiters(&server), 0);
    Ok(())
}

#[test]
fn killed_waiter_stops_being_counted() -> TestResult {
    let (server, client) = setup();
    let _guard = lock(&client)?;
    let count = || client.fair_mutex("job").inspect().unwrap().waiter_count;
    let mut process = spawn_process(&server, LockType::Fair, 1);
    eventually("the waiter is counted", || count() == 1);
    process.kill();
    eventually("the waiter is no longer counted", || count() == 0);
    Ok(())
}

/// The waiter's TTL is too short for a blocked claim. `faults/blocked_claims.rs` pauses one that
/// has made such a claim.
/// See <https://github.com/redisson/redisson/issues/4929>.
#[test]
fn paused_waiter_is_skipped_and_requeues() -> TestResult {
    let (server, client) = setup();
    let guard = lock(&client)?;
    let process = spawn_process(&server, LockType::Fair, 1);
    eventually("the process is queued", || waiters(&server) == 1);
    let next = enqueue(&server, &client, lock);
    process.pause();
    guard.unlock()?;
    let guard = join_thread(next)?;
    let token = guard.fencing_token().get();
    process.resume();
    eventually("the process requeues", || waiters(&server) == 1);
    guard.unlock()?;
    assert!(process.recv_line(TIMEOUT).parse::<u64>()? > token);
    Ok(())
}

/// See <https://github.com/redisson/redisson/issues/4595>.
#[test]
fn cancelled_waiter_passes_on_its_reservation() -> TestResult {
    let ((server, client), token) = (setup(), CancellationToken::new());
    let guard = lock(&client)?;
    let builder = server.builder().io_timeout(secs(1)).cancelled_by(&token);
    let cancelled = enqueue(&server, &builder.build()?, lock);
    let next = enqueue(&server, &server.direct_client(), lock);
    let claim = server.proxy.always(is_acquire, Action::DropRequest);
    // An attempt that is already past the proxy, such as the poll after subscribing, would get the
    // lock. The waiter makes one at a time, so none is left once the proxy has dropped a later one.
    assert!(claim.wait_hit(TIMEOUT));
    guard.unlock()?;
    // Keep the reservation from expiring by itself.
    server.query::<()>("EXPIRE job 3600");
    token.cancel();
    assert_err(join_thread(cancelled), Cancelled);
    Ok(join_thread(next)?.unlock()?)
}

/// See <https://github.com/redisson/redisson/issues/3829>.
#[test]
fn waiters_make_progress_while_keys_are_deleted() -> TestResult {
    const QUEUE: &str = "{job}:lh:queue {job}:lh:waiters";
    let (server, client) = setup();
    let guard = lock(&client)?;
    let queue = [(); 4].map(|()| enqueue(&server, &client, take_turn));
    let mut connection = server.connection();
    let token = guard.fencing_token();
    assert_eq!(
        server.query::<u32>(&format!("DEL job {{job}}:lh {QUEUE}")),
        4
    );
    eventually("a waiter blocks the lock", || server.exists("job"));
    assert_err(guard.unlock(), Lost);
    eventually("every waiter is served", || {
        query::<()>(&mut connection, &format!("DEL {QUEUE}"));
        queue.iter().all(|waiter| waiter.is_finished())
    });
    for waiter in queue {
        assert!(join_thread(waiter) > token);
    }
    Ok(())
}
