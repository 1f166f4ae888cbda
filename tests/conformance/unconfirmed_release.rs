//! `unlock` fails only if the lock was lost. `leases.rs` covers those losses.

use leasehold::telemetry::EventKind;
use test_support::Action::*;

use crate::conformance::fixture::*;

fn releases(kind: LockType) -> impl Matcher {
    move |request: &Request| kind.matches_script("release", "job", request)
}

#[apply(each_type_and_topology)]
fn unconfirmed_release_succeeds_and_continues_in_the_background(
    env: Env,
    #[values(AnyGuard::unlock, AnyGuard::release_unused)] release: fn(AnyGuard) -> Result<()>,
) -> TestResult {
    let failures = Arc::new(AtomicUsize::new(0));
    let counter = failures.clone();
    let builder = env.builder().observer(move |event| {
        if matches!(event.kind(), EventKind::ReleaseFailed { .. }) {
            counter.fetch_add(1, Ordering::SeqCst);
        }
    });
    let client = builder.ttl(secs(60)).build()?;
    let guard = env.kind.of(&client, "job").lock()?;

    env.proxy().partition();
    release(guard)?;
    eventually("the failure is reported", || {
        failures.load(Ordering::SeqCst) == 1
    });
    assert!(!client.flush(ms(200)));
    assert!(!env.is_free("job"));

    env.proxy().refuse(false);
    assert!(client.flush(TIMEOUT));
    assert!(env.is_free("job"));
    Ok(())
}

#[apply(each_type_and_topology)]
fn release_whose_reply_is_lost_succeeds(env: Env) -> TestResult {
    let guard = env.lock.lock()?;
    let fault = env.proxy().once(releases(env.kind), DisconnectBeforeReply);
    guard.unlock()?;
    assert_eq!(fault.hits(), 1);
    assert!(env.is_free("job"));
    Ok(())
}

#[apply(each_type_and_topology)]
fn release_that_arrives_after_the_lease_has_expired_succeeds(env: Env) -> TestResult {
    let lease = secs(3);
    let guard = env.lock.clone().with_options(fixed_lease(lease)).lock()?;
    let fault = env
        .proxy()
        .once(releases(env.kind), DelayRequest(lease + ms(100)));
    guard.unlock()?;
    assert_eq!(fault.hits(), 1);
    Ok(())
}

fn abandon_and_return() -> TestResult {
    let (builder, kind) = child_env();
    let client = client_with_long_timeouts(builder);
    let guard = kind.of(&client, "job").lock()?;
    guard.abandon();
    Ok(())
}
entry_point!(abandon_and_return);

#[apply(each_type_and_topology)]
fn process_that_abandons_its_lease_frees_the_lock_before_it_ends(env: Env) -> TestResult {
    // A process that left its release to the background would end during this delay.
    env.proxy().once(releases(env.kind), DelayRequest(ms(500)));
    env.spawn(abandon_and_return).assert_success(TIMEOUT);
    let next = env.rival.try_lock()?;
    assert_eq!(abandoned_token(&next).is_some(), !env.kind.is_shared());
    Ok(next.unlock()?)
}
