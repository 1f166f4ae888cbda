//! `inspect` and client metrics.

use std::process;
use std::time::SystemTime;

use crate::conformance::fixture::*;

#[apply(all_combinations)]
fn inspect_reports_the_holder_and_waiters(env: Env) -> TestResult {
    let inspect_free = || {
        let info = env.lock.inspect().unwrap();
        assert!(!info.is_locked() && info.holders.is_empty());
        assert_eq!((info.state, info.expires_in), (LockState::Free, None));
        assert_eq!((info.holder_count, info.waiter_count), (0, 0));
        info.fencing_token
    };
    assert_eq!(inspect_free(), None);

    let labeled = env.builder().label("settle").build()?;
    // The server shares this machine's clock, which Redlock nodes round down to 10 ms.
    let before = SystemTime::now() - ms(if env.is_redlock { 10 } else { 2 });
    let guard = env.kind.of(&labeled, "job").lock()?;
    let token = Some(guard.fencing_token());
    let (held, permits) = match env.kind {
        LockType::Permit => (1, Some((0, 1))),
        LockType::Permits => (2, Some((1, 3))),
        _ => (1, None),
    };
    for lock in [&env.kind.of(&labeled, "job"), &env.rival] {
        let info = lock.inspect()?;
        assert!(lock.is_locked()? && info.is_locked());
        assert_eq!((&*info.name, info.kind), ("job", env.kind.lock_kind()));
        assert_eq!((info.holders.len(), info.holder_count), (1, 1));
        assert_eq!((info.fencing_token, info.waiter_count), (token, 0));
        assert!((env.default_ttl / 2..=env.default_ttl).contains(&info.expires_in.unwrap()));
        assert_eq!(info.permits.map(|p| (p.available, p.limit)), permits);
        let holder = &info.holders[0];
        assert_eq!(holder.label.as_deref(), Some("settle"));
        assert_eq!((holder.pid, holder.permits), (process::id(), held));
        assert_eq!(holder.thread.as_deref(), thread::current().name());
        assert_eq!(holder.shared, env.kind.is_shared());
        assert!((before..SystemTime::now() + secs(1)).contains(&holder.since));
    }

    let waiters = [&env.rival; 2].map(Contender::spawn);
    let queued = match env.kind {
        // The threads of one client share a place in the queue.
        LockType::Mutex | LockType::Reentrant => 1,
        _ => 2,
    };
    eventually("both threads wait", || env.rival.waiters() == queued);
    let info = env.lock.inspect()?;
    let pids: Vec<_> = info.waiters.iter().map(|waiter| waiter.pid).collect();
    assert_eq!(pids, vec![process::id(); queued as usize]);
    assert_eq!(info.fencing_token, token);
    guard.unlock()?;
    for waiter in waiters {
        waiter.join()?;
    }
    assert!(inspect_free() > token);
    Ok(())
}

#[apply(standalone_locks)]
fn metrics_are_counted_per_client(env: Env) -> TestResult {
    let counts = |client: &Client| {
        let m = client.metrics();
        assert_eq!((m.lost, m.release_errors, m.releases_refused), (0, 0, 0));
        (m.acquired, m.contended, m.renewals)
    };
    for _ in 0..3 {
        env.lock.lock()?.unlock()?;
    }
    assert_eq!(counts(&env.client), (3, 0, 0));

    let holder = env.rival.lock()?;
    assert_err(try_contend(&env.lock), WouldBlock);
    let waiter = Contender::spawn(&env.lock);
    env.wait_until_blocked();
    holder.unlock()?;
    waiter.join()?;
    assert_eq!(counts(&env.client), (4, 1, 0));

    let guard = env.named("job").with_ttl(SHORT_TTL).lock()?;
    wait_for_renewals(&env.client, 1);
    guard.report_stale_write();
    guard.unlock()?;
    assert_eq!(env.client.metrics().stale_writes_rejected, 1);
    assert_eq!(counts(&env.direct), (1, 0, 0));
    Ok(())
}
