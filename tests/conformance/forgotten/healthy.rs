//! A holder that has lost its lock on a healthy server does not take that for a loss of data.

use super::HOUR;
use crate::conformance::fixture::*;

#[apply(all_scripts)]
fn revoked_holder_delays_nobody(env: Env) -> TestResult {
    let guard = env
        .lock
        .clone()
        .with_options(fixed_lease(secs(20)))
        .lock()?;
    guard.extend(secs(25))?;
    assert!(env.rival.force_unlock()?);
    assert_lost(guard.extend(secs(25)), LossReason::Revoked);
    env.rival.try_lock()?.unlock()?;
    assert_lost(guard.unlock(), LossReason::Revoked);
    let next = env.rival.try_lock()?;
    assert_eq!(next.predecessor().is_clean(), env.kind != LockType::Job);
    Ok(())
}

#[test]
fn holder_leaves_a_foreign_lock_alone() -> TestResult {
    let server = Server::start()?;
    let mutex = server.client().mutex("job").with_options(fixed_lease(HOUR));
    let guard = mutex.lock()?;
    server.query::<()>("FLUSHALL");
    server.query::<()>("SET job foreign PX 3600000");
    assert_lost(guard.lease().extend(HOUR), LossReason::Revoked);
    assert_lost(guard.unlock(), LossReason::Revoked);
    assert_eq!(server.query::<String>("GET job"), "foreign");
    Ok(())
}

/// Such a thread has a higher token than the record, which must not look like a forgotten grant.
#[test]
fn revoked_thread_that_had_a_local_handoff_delays_nobody() -> TestResult {
    let server = Server::start()?;
    let builder = Client::builder().url(server.url()).local_handoff(HOUR);
    let client = builder.build()?;
    let mutex = client.mutex("job").with_ttl(secs(9));
    let guard = mutex.lock()?;
    let token = guard.lease().fencing_token().get();
    let rival = server.client().mutex("job");
    let next = thread::spawn(move || {
        let guard = mutex.lock()?;
        assert_eq!(guard.lease().fencing_token().get(), token + 1);
        assert!(rival.force_unlock()?);
        wait_until_ended(guard.lease());
        rival.try_lock().map(drop)
    });
    eventually("a thread queues", || {
        leasehold::testing::queued(&client) == 1
    });
    guard.unlock()?;
    Ok(join_thread(next)?)
}
