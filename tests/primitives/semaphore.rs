use leasehold::Semaphore;

use crate::helpers::*;

#[test]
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

#[test]
fn raising_the_limit_admits_waiters() -> TestResult {
    let (server, client) = setup();
    let semaphore = client.semaphore("job", 1);
    let permit = semaphore.acquire()?;
    let queue = [(); 2].map(|()| enqueue(&server, &semaphore, Semaphore::acquire));
    semaphore.set_permits(3)?;
    for admitted in queue.map(join_thread) {
        admitted?.release()?;
    }

    // After a reset, a handle's limit applies once the semaphore is idle.
    semaphore.reset_permits()?;
    let larger = client.semaphore("job", 5);
    assert_err(larger.try_acquire_many(3), WouldBlock);
    permit.release()?;
    Ok(larger.try_acquire_many(5)?.release()?)
}

#[test]
fn lowering_the_limit_revokes_nothing() -> TestResult {
    let (_server, client) = setup();
    let semaphore = client.semaphore("job", 4);
    let renewed = semaphore.clone().with_ttl(SHORT_TTL);
    let [permits @ .., last] = [(); 4].map(|()| renewed.acquire().unwrap());
    semaphore.set_permits(2)?;
    wait_for_renewals(&client, 4);
    for permit in permits {
        assert_err(semaphore.try_acquire(), WouldBlock);
        permit.release()?;
    }
    let _second = semaphore.try_acquire()?;
    assert_err(semaphore.try_acquire(), WouldBlock);
    Ok(last.release()?)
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

#[test]
#[ignore = "child process entry point"]
fn hold_a_permit_with_a_short_lease() -> TestResult {
    let semaphore = Client::open(&child_args()[0])?.semaphore("job", 3);
    let semaphore = semaphore.with_options(hold_at_least(PERIOD));
    let permit = semaphore.with_ttl(PERIOD / 2).acquire()?;
    send_line(permit.lease().fencing_token().to_string());
    recv_line();
    Ok(())
}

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
    permit.release()?;
    assert_eq!(semaphore.available_permits()?, 0);
    Ok(())
}
