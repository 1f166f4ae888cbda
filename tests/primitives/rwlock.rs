use LockType::{Read, Write};

use crate::helpers::*;

#[test]
fn is_fifo_and_admits_consecutive_readers_together() -> TestResult {
    let (server, client) = setup();
    let lock = client.rw_lock("job");
    let holders_and_waiters = || lock.inspect().map(|i| (i.holder_count, i.waiter_count));
    let first = Read.of(&client, "job").hold_in_background();
    lock.try_read()?.unlock()?;
    assert_err(lock.try_write(), WouldBlock);

    let [writer, readers @ .., last] = [Write, Read, Read, Write]
        .map(|kind| kind.of(&server.client(), "job"))
        .map(|lock| enqueue(&server, &lock, AnyLock::hold_in_background));
    assert_err(lock.try_read(), WouldBlock);
    first.unlock()?;
    let writer = join_thread(writer);
    assert_eq!(holders_and_waiters()?, (1, 3));
    writer.unlock()?;
    for (reader, holders) in readers.map(join_thread).into_iter().zip([2, 1]) {
        assert_eq!(holders_and_waiters()?, (holders, 1));
        reader.unlock()?;
    }
    let last = join_thread(last);
    assert_err(lock.try_read(), WouldBlock);
    Ok(last.unlock()?)
}

#[test]
fn is_independent_of_a_mutex_with_the_same_name() -> TestResult {
    let (_server, client) = setup();
    let mutex = client.reentrant_mutex("job").lock()?;
    client.rw_lock("job").write()?.unlock()?;
    let _reader = client.rw_lock("job").read()?;
    assert_eq!(mutex.depth(), 1);
    Ok(mutex.unlock()?)
}

#[test]
fn recursive_read_needs_no_round_trip() -> TestResult {
    let (server, client) = setup();
    let outer = client.rw_lock("job").with_ttl(HOUR).read()?;
    server.proxy.reset_counts();
    let token = client.rw_lock("job").read()?.lease().fencing_token();
    assert_eq!(token, outer.lease().fencing_token());
    assert_eq!(server.proxy.round_trips(), 0);
    Ok(())
}

#[test]
fn downgrade_admits_readers_and_keeps_deadlock_detection() -> TestResult {
    let (server, client) = setup();
    let lock = client.rw_lock("job").with_ttl(SHORT_TTL);
    let reader = lock.write()?.downgrade()?;
    server.client().rw_lock("job").try_read()?.unlock()?;
    // Outlast the lease that the writer acquired.
    wait_for_renewals(&client, 4);
    assert_err(lock.write(), Deadlock);
    Ok(reader.unlock()?)
}

#[test]
fn dropping_a_lost_reader_keeps_a_later_one_reentrant() -> TestResult {
    let (_server, client) = setup();
    let lock = client.rw_lock("job");
    let lost = lock.read()?;
    assert!(lock.force_unlock()?);
    let reader = lock.write()?.downgrade()?;
    drop(lost);
    assert_eq!(
        lock.read()?.lease().fencing_token(),
        reader.lease().fencing_token()
    );
    Ok(())
}

#[test]
fn downgrade_keeps_an_extended_deadline() -> TestResult {
    let (_server, client) = setup();
    let writer = client
        .rw_lock("job")
        .with_options(fixed_lease(HOUR))
        .write()?;
    writer.lease().extend(WEEK)?;
    assert!(writer.downgrade()?.lease().remaining() > HOUR);
    Ok(())
}

#[test]
fn reader_skips_a_killed_queued_writer_without_a_release() -> TestResult {
    let (server, client) = setup();
    let lock = client.rw_lock("job");
    let first = lock.read()?;
    let mut writer = spawn_process(&server, Write, 1);
    eventually("the writer is queued", || waiters(&server) == 1);
    let second = enqueue(&server, &lock, |lock| lock.try_read_for(TIMEOUT)?.unlock());
    writer.kill();
    join_thread(second)?;
    Ok(first.unlock()?)
}

/// See <https://github.com/redisson/redisson/issues/1604>.
#[test]
fn killed_reader_expires_while_another_is_renewed() -> TestResult {
    let (server, client) = setup();
    let lock = client.rw_lock("job").with_ttl(SHORT_TTL);
    let readers = || lock.inspect().unwrap().holder_count;
    let reader = lock.read()?;
    let mut process = spawn_process(&server, Read, 1);
    eventually("both readers hold the lock", || readers() == 2);
    let writer = enqueue(&server, &lock, |lock| lock.write()?.unlock());
    process.kill();
    wait_for_renewals(&client, 4);
    eventually("the killed reader expires", || readers() == 1);
    assert!(!writer.is_finished());
    reader.unlock()?;
    Ok(join_thread(writer)?)
}

#[test]
fn short_lease_does_not_shorten_a_long_one() -> TestResult {
    let (server, client) = setup();
    // Longer than the week for which the key outlives any lease.
    let long = Read.of(&client, "job").with_options(fixed_lease(4 * WEEK));
    let long = long.hold_in_background();
    let key_ttl = || server.ttl(&Read.key("job"));
    let short = client.rw_lock("job").with_ttl(SHORT_TTL);
    let reader = short.read()?;
    assert!(key_ttl() > 4 * WEEK);
    wait_for_renewals(&client, 1);
    assert!(key_ttl() > 4 * WEEK);
    reader.unlock()?;
    assert_times_out(|timeout| short.try_write_for(timeout));
    assert!(key_ttl() > 4 * WEEK);
    Ok(long.unlock()?)
}

#[test]
fn self_deadlock_is_detected() -> TestResult {
    let (_server, client) = setup();
    let lock = client.rw_lock("job");
    let reader = lock.read()?;
    // Another reader's release must not unregister this one.
    on_other_thread(|| lock.read()?.unlock())?;
    assert_err(lock.write(), Deadlock);
    assert_err(lock.try_write(), WouldBlock);
    reader.unlock()?;
    let _writer = lock.write()?;
    assert_err(lock.read(), Deadlock);
    assert_err(lock.write(), Deadlock);
    assert_err(lock.try_read(), WouldBlock);
    Ok(())
}

#[test]
fn deadlock_between_a_reader_and_a_writer_is_detected() -> TestResult {
    let (server, client) = setup();
    let reader = client.rw_lock("job").read()?;
    let polls = server.watch(|request| request.runs("permits/acquire"));
    let writer = enqueue(&server, &client, |client| {
        let _guard = client.mutex("other").lock()?;
        client.rw_lock("job").write()?.unlock()
    });
    // By its second poll, the writer has registered with the deadlock detector.
    assert!(polls.wait_hits(2, TIMEOUT));
    assert_err(client.mutex("other").lock(), Deadlock);
    reader.unlock()?;
    Ok(join_thread(writer)?)
}

/// One reader waits for a mutex whose holder then asks to read, behind a waiting writer.
#[test]
fn readers_deadlock_only_behind_a_writer_without_a_timeout() -> TestResult {
    for (wait, expected) in [(secs(3).into(), None), (Wait::default(), Some(Deadlock))] {
        let (server, client) = setup();
        let guard = client.mutex("other").lock()?;
        let reader = enqueue_locally(&client, |client| {
            let _reader = client.rw_lock("job").read()?;
            client.mutex("other").lock()?.unlock()
        });
        let polls = server.watch(|request| request.runs("permits/acquire"));
        let lock = client.rw_lock("job");
        let writer = enqueue(&server, &lock, |lock| error_kind(lock.write_with(wait)));
        // By its second poll, the writer has registered with the deadlock detector.
        assert!(polls.wait_hits(2, TIMEOUT));
        assert_eq!(error_kind(lock.read()), expected);
        guard.unlock()?;
        join_thread(reader)?;
        assert_eq!(join_thread(writer), expected.is_none().then_some(TimedOut));
    }
    Ok(())
}

#[test]
fn retrying_a_read_is_not_mistaken_for_a_deadlock() -> TestResult {
    let (server, client) = setup();
    let guard = client.mutex("other").lock()?;
    let reader = enqueue_locally(&client, |client| {
        let _reader = client.rw_lock("job").read()?;
        client.mutex("other").lock()?.unlock()
    });
    let is_read = |request: &Request| request.runs("permits/acquire");
    let failure = server.proxy.once(is_read, loading_error());
    client.rw_lock("job").read()?.unlock()?;
    assert_eq!(failure.hits(), 1);
    guard.unlock()?;
    Ok(join_thread(reader)?)
}

#[test]
fn only_a_write_lock_has_a_cooldown() -> TestResult {
    let (_server, client) = setup();
    let lock = client
        .rw_lock("job")
        .with_options(LockOptions::new().hold_at_least(HOUR));
    lock.read()?.unlock()?;
    lock.try_write()?.downgrade()?.unlock()?;
    lock.try_write()?.unlock()?;
    assert_err(lock.try_read(), WouldBlock);
    assert_err(lock.try_write(), WouldBlock);
    assert_eq!(lock.inspect()?.state, LockState::Cooldown);
    Ok(())
}
