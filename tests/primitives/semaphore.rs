use std::sync::mpsc;

use leasehold::Semaphore;

use crate::helpers::*;

#[test]
#[ignore = "long level"]
fn never_grants_more_than_its_limit() {
    let (server, held) = (ProxiedServer::start(), AtomicUsize::new(0));
    for_each([1, 1, 2, 2, 2], |count| {
        let semaphore = server.direct_client().semaphore("job", 3);
        for _ in 0..10 {
            let permit = semaphore.acquire_many(count).unwrap();
            assert_eq!(permit.permits(), count);
            let count = count as usize;
            assert!(held.fetch_add(count, Ordering::SeqCst) + count <= 3);
            thread::sleep(ms(1));
            held.fetch_sub(count, Ordering::SeqCst);
        }
    });
}

#[test]
fn large_request_is_not_overtaken() -> TestResult {
    let (server, client) = setup();
    let semaphore = client.semaphore("job", 3);
    let two = semaphore.acquire_many(2)?;
    assert_eq!(semaphore.available_permits()?, 1);
    let [large, small] = [3, 1].map(|n| enqueue(&server, &semaphore, move |s| s.acquire_many(n)));
    assert_err(semaphore.try_acquire(), WouldBlock);
    two.release()?;
    let large = join_thread(large)?;
    assert_eq!(waiters(&server), 1);
    large.release()?;
    let _small = join_thread(small)?;
    assert_eq!(semaphore.available_permits()?, 2);
    Ok(())
}

#[test]
fn release_admits_as_many_waiters_as_fit() -> TestResult {
    let (server, client) = setup();
    let semaphore = client.semaphore("job", 4);
    let all = semaphore.acquire_many(4)?;
    let request = |n| enqueue(&server, &semaphore, move |s| s.acquire_many(n).unwrap());
    let [admitted @ .., last] = [1, 2, 1, 1].map(request);
    all.release()?;
    assert_eq!(waiters(&server), 1);
    let [_first, second, _third] = admitted.map(join_thread);
    second.release()?;
    let _last = join_thread(last);
    assert_eq!(semaphore.available_permits()?, 1);
    Ok(())
}

/// The semaphore is never idle, because the new workers arrive before the old ones leave.
fn deploy_concurrency_limit(old_limit: u32, new_limit: u32) -> TestResult {
    const NEW_WORKERS: u32 = 6;
    let (server, client) = setup();
    let old = client.semaphore("job", old_limit);
    let new = client.semaphore("job", new_limit);
    let mut old_permits: Vec<_> = (0..old_limit).map(|_| old.acquire().unwrap()).collect();
    let (sender, admitted) = mpsc::channel();
    for _ in 0..NEW_WORKERS {
        let new = new.clone();
        let sender = sender.clone();
        thread::spawn(move || drop(sender.send(new.acquire())));
    }

    let mut new_permits = Vec::new();
    loop {
        let room = new_limit.saturating_sub(old_permits.len() as u32);
        while new_permits.len() < room as usize {
            new_permits.push(admitted.recv_timeout(TIMEOUT)??);
        }
        eventually("all other workers wait", || {
            waiters(&server) == (NEW_WORKERS - room) as usize
        });
        match old_permits.pop() {
            Some(permit) => permit.release()?,
            None => break,
        }
    }
    assert_eq!(new.inspect()?.holder_count, u64::from(new_limit));

    drop(new_permits);
    for _ in new_limit..NEW_WORKERS {
        admitted.recv_timeout(TIMEOUT)??.release()?;
    }
    Ok(())
}

#[test]
fn rolling_deploy_lowers_the_concurrency() -> TestResult {
    deploy_concurrency_limit(5, 2)
}

#[test]
fn rolling_deploy_raises_the_concurrency() -> TestResult {
    deploy_concurrency_limit(2, 5)
}

fn deploy_rate_limit(old_limit: u32, new_limit: u32) -> TestResult {
    let (_server, client) = setup();
    let limiter = |limit| {
        client
            .semaphore("job", limit)
            .with_options(hold_at_least(PERIOD))
    };
    let mut starts = Vec::new();
    let mut start = |limit| {
        let permit = limiter(limit).try_acquire_for(TIMEOUT).unwrap();
        // A fencing token is the server's time in microseconds.
        let now = Duration::from_micros(permit.lease().fencing_token().get());
        starts.push(now);
        let recent = starts.iter().filter(|&&time| now - time < PERIOD).count();
        assert!(recent <= limit as usize, "over {limit}: {starts:?}");
        permit
    };

    // The old code keeps the semaphore in use until the new code has started.
    let last_old = start(old_limit);
    for _ in 1..old_limit {
        start(old_limit).release()?;
    }
    start(new_limit).release()?;
    last_old.release()?;
    for _ in 0..new_limit {
        start(new_limit).release()?;
    }

    // Keeping these permits shows that all are usable at once, however slow the machine is.
    let _permits: Vec<_> = (0..new_limit).map(|_| start(new_limit)).collect();
    assert_err(limiter(new_limit).try_acquire(), WouldBlock);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn rolling_deploy_lowers_the_rate() -> TestResult {
    deploy_rate_limit(5, 2)
}

#[test]
fn rolling_deploy_raises_the_rate() -> TestResult {
    deploy_rate_limit(2, 5)
}

#[test]
fn waiter_with_a_lower_limit_holds_up_those_behind_it() -> TestResult {
    let (server, client) = setup();
    let [low, high] = [1, 3].map(|limit| client.semaphore("job", limit));
    let permit = high.acquire()?;
    let queue = [&low, &high].map(|handle| enqueue(&server, handle, Semaphore::acquire));
    assert_err(high.try_acquire(), WouldBlock);
    permit.release()?;
    for admitted in queue.map(join_thread) {
        admitted?.release()?;
    }
    Ok(())
}

/// See <https://github.com/madelson/DistributedLock/issues/78>.
#[test]
fn each_handle_counts_against_its_own_limit() -> TestResult {
    let (_server, client) = setup();
    let handle = |limit| client.semaphore("job", limit);
    let _two = handle(2).try_acquire_many(2)?;
    let _one = handle(5).try_acquire()?;
    assert_err(handle(3).try_acquire(), WouldBlock);
    for (limit, available) in [(2, 0), (3, 0), (5, 2), (u32::MAX, u32::MAX - 3)] {
        assert_eq!(handle(limit).available_permits()?, available);
        let latest = handle(limit).inspect()?.permits.unwrap();
        assert_eq!((latest.available, latest.limit), (2, 5));
    }
    let _rest = handle(u32::MAX).try_acquire_many(u32::MAX - 3)?;
    assert_eq!(handle(1).inspect()?.permits.unwrap().limit, u32::MAX);
    Ok(())
}

#[test]
fn request_above_its_own_limit_is_rejected_without_io() -> TestResult {
    let (server, client) = setup();
    let _permit = server.direct_client().semaphore("job", 8).acquire()?;
    let acquires = server.watch(|request| request.runs("permits/acquire"));
    let error = assert_err(client.semaphore("job", 3).acquire_many(4), InvalidOptions);
    assert_eq!(error.name(), Some("job"));
    assert_eq!(acquires.hits(), 0);
    Ok(())
}

#[test]
fn only_a_holder_of_its_whole_limit_records_or_clears_a_crash() -> TestResult {
    let (server, client) = setup();
    let [low, high] = [2, 5].map(|limit| client.semaphore("job", limit));
    let has_crashed = || low.inspect().unwrap().predecessor != Predecessor::Clean;
    let retention = || secs(server.query("TTL {job}:lh:sem:record"));

    let whole = low.acquire_many(2)?;
    let longer = high.clone().with_ttl(HOUR).try_acquire()?;
    drop_while_panicking(high.try_acquire_many(2)?);
    assert!(!has_crashed());
    // If both holders died now, the record would have to keep the crash of the first.
    assert!(retention() > WEEK);

    drop_while_panicking(whole);
    longer.release()?;
    high.acquire_many(2)?.release()?;
    assert!(has_crashed());

    let whole = low.acquire_many(2)?;
    let _other = high.try_acquire()?;
    whole.release()?;
    assert!(!has_crashed());
    assert!(retention() < HOUR);
    Ok(())
}

#[test]
fn waiting_for_an_own_permit_is_not_a_deadlock() -> TestResult {
    let (server, client) = setup();
    let semaphore = client.semaphore("job", 1);
    let permit = semaphore.acquire()?;
    thread::scope(|scope| {
        scope.spawn(|| {
            eventually("the holder is queued", || waiters(&server) == 1);
            permit.release().unwrap();
        });
        Ok(semaphore.acquire()?.release()?)
    })
}

/// See <https://github.com/redisson/redisson/issues/2045> and
/// <https://github.com/dv/redis-semaphore/issues/13>.
#[test]
fn permits_of_a_killed_holder_expire_while_another_is_renewed() -> TestResult {
    let (server, client) = setup();
    let semaphore = client.semaphore("job", 3);
    let renewed = semaphore.clone().with_ttl(SHORT_TTL).acquire()?;
    let mut holder = spawn_process(&server, LockType::Permits, 1);
    holder.recv_line(TIMEOUT);
    let waiter = enqueue(&server, &semaphore, |s| s.acquire_many_with(2, TIMEOUT));
    holder.kill();
    join_thread(waiter)?.release()?;
    assert_eq!(semaphore.available_permits()?, 2);
    Ok(renewed.release()?)
}

#[test]
fn deleting_the_key_revokes_holders_and_admits_waiters() -> TestResult {
    let (server, client) = setup();
    let semaphore = client.semaphore("job", 2);
    let both = semaphore.clone().with_ttl(SHORT_TTL).acquire_many(2)?;
    let waiter = enqueue(&server, &semaphore, Semaphore::acquire);
    server.query::<()>("DEL {job}:lh:sem");
    wait_until_ended(both.lease());
    join_thread(waiter)?.release()?;
    assert_err(both.release(), Lost);
    assert_eq!(semaphore.available_permits()?, 2);
    Ok(())
}

const PERIOD: Duration = secs(2);

fn hold_a_permit_with_a_short_lease() -> TestResult {
    let semaphore = Client::open(&child_args()[0])?.semaphore("job", 3);
    let semaphore = semaphore.with_options(hold_at_least(PERIOD));
    let permit = semaphore.with_ttl(PERIOD / 2).acquire()?;
    send_line(permit.lease().fencing_token().to_string());
    recv_line();
    Ok(())
}
entry_point!(hold_a_permit_with_a_short_lease);

#[test]
fn cooldown_acts_as_a_rate_limit_even_if_a_holder_is_killed() {
    let server = ProxiedServer::start();
    let child = Child::builder(hold_a_permit_with_a_short_lease);
    let mut child = child.arg(server.server.url()).spawn();
    let first = Duration::from_micros(child.recv_line(TIMEOUT).parse().unwrap());
    child.kill();
    let starts = parking_lot::Mutex::new(vec![first]);
    for_each(0..4, |_| {
        let semaphore = server.direct_client().semaphore("job", 3);
        let semaphore = semaphore.with_options(hold_at_least(PERIOD));
        for _ in 0..2 {
            // A fencing token is the server's time in microseconds.
            let token = semaphore.acquire().unwrap().lease().fencing_token();
            starts.lock().push(Duration::from_micros(token.get()));
        }
    });
    let mut starts = starts.into_inner();
    starts.sort_unstable();
    for window in starts.windows(4) {
        assert!(window[3] - window[0] >= PERIOD, "{window:?}");
    }
}

#[test]
fn cooldown_is_not_shortened_by_a_crash_an_extension_or_a_release() -> TestResult {
    let (_server, client) = setup();
    let semaphore = client.semaphore("job", 1).with_options(hold_at_least(HOUR));
    let expires_in = || semaphore.inspect().unwrap().expires_in.unwrap();
    let permit = semaphore
        .clone()
        .with_options(fixed_lease(secs(120)))
        .acquire()?;
    // If this process died now, the lease alone would have to cover the cooldown.
    let granted_at = Duration::from_micros(permit.lease().fencing_token().get());
    assert!(expires_in() + std::time::UNIX_EPOCH.elapsed()? > granted_at + HOUR + ms(100));
    permit.lease().extend(secs(60))?;
    assert!(expires_in() > HOUR - TIMEOUT);
    assert_confirmed(&client, || permit.release());
    assert_eq!(semaphore.available_permits()?, 0);
    Ok(())
}
