use crate::helpers::*;

#[test]
fn nested_guards_need_no_round_trip() -> TestResult {
    let (server, client) = setup();
    let outer = client.reentrant_mutex("job").with_ttl(HOUR).lock()?;
    server.proxy.reset_counts();
    let mutex = client.clone().reentrant_mutex("job");
    let nested = [mutex.lock()?, mutex.try_lock()?, mutex.try_lock_for(ms(0))?];
    assert_eq!(outer.depth(), 4);
    for guard in nested {
        assert_eq!(guard.fencing_token(), outer.fencing_token());
    }
    assert_eq!((outer.depth(), server.proxy.round_trips()), (1, 0));
    Ok(())
}

#[test]
fn last_guard_releases_in_any_order() -> TestResult {
    let (server, client) = setup();
    let mutex = client.reentrant_mutex("job");
    for rotation in 0..3 {
        let mut guards = [mutex.lock()?, mutex.lock()?, mutex.lock()?];
        guards.rotate_left(rotation);
        for guard in guards {
            assert!(mutex.is_locked()?);
            on_other_thread(|| assert_err(mutex.try_lock(), WouldBlock));
            guard.unlock()?;
        }
        assert!(!mutex.is_locked()?);
    }
    assert_eq!((server.proxy.count(is_release), entries(&client)), (3, 0));
    Ok(())
}

#[test]
fn does_not_nest_with_other_mutex_types_or_clients() -> TestResult {
    let (server, client) = setup();
    let mutex = client.reentrant_mutex("job");
    let multi = client.multi_mutex(["a", "job"]);
    for other in [
        LockType::Mutex.of(&client, "job"),
        LockType::Fair.of(&client, "job"),
        LockType::Reentrant.of(&server.client(), "job"),
    ] {
        let guard = mutex.lock()?;
        assert_err(other.lock(), Deadlock);
        assert_err(other.try_lock(), WouldBlock);
        guard.unlock()?;
        let _guard = other.lock()?;
        assert_err(mutex.lock(), Deadlock);
    }
    let guard = mutex.lock()?;
    assert_err(multi.lock(), Deadlock);
    assert_err(multi.try_lock(), WouldBlock);
    guard.unlock()?;
    let _guard = multi.lock()?;
    assert_err(mutex.lock(), Deadlock);
    Ok(())
}

/// See <https://github.com/redisson/redisson/issues/2515>.
#[test]
#[ignore = "long level"]
fn lost_lock_cannot_be_reentered_until_every_guard_is_dropped() -> TestResult {
    let (server, client) = setup();
    let mutex = client.reentrant_mutex("job").with_ttl(SHORT_TTL);
    let (outer, inner) = (mutex.lock()?, mutex.lock()?);
    let token = outer.fencing_token();
    server.query::<()>("DEL job");
    wait_until_ended(inner.lease());
    assert!(!outer.lease().is_held() && !inner.lease().is_held());
    assert_err(mutex.lock(), Lost);
    assert_err(outer.unlock(), Lost);
    assert_err(mutex.try_lock(), Lost);
    on_other_thread(|| mutex.lock()?.unlock())?;
    assert_err(inner.unlock(), Lost);

    let guard = mutex.lock()?;
    assert!(guard.fencing_token() > token);
    wait_for_renewals(&client, 1);
    Ok(())
}

#[test]
fn nested_guards_share_the_outermost_lease() -> TestResult {
    let (_server, client) = setup();
    let mutex = client.reentrant_mutex("job");
    let outer = mutex.clone().with_options(fixed_lease(HOUR)).lock()?;
    let inner = mutex.with_ttl(WEEK).lock()?;
    assert!(inner.lease().remaining() <= HOUR);
    inner.lease().extend(2 * HOUR)?;
    assert!(outer.lease().remaining() > HOUR);
    Ok(())
}
