//! A timeout never fails a call that a healthy server is answering.
//!
//! The sets are locked by child processes that end right afterward, so whatever a call leaves to
//! the background stays on the server.

use crate::conformance::fixture::*;

const ROUND_TRIP: Duration = ms(20);
/// Much shorter than one round trip for each mutex.
const WAIT: Duration = ms(100);

fn names() -> Vec<String> {
    (0..64).map(|i| format!("item-{i:02}")).collect()
}

fn count_locked(env: &Env) -> usize {
    env.query(&format!("EXISTS {}", names().join(" ")))
}

fn lock_the_set() -> TestResult {
    let client = child_env().0.build()?;
    // A positive timeout has to cover connecting.
    client.mutex("other").lock()?.unlock()?;
    let result = client.multi_mutex(names()).try_lock_for(WAIT);
    send_line(format!("{:?}", error_kind(result)));
    Ok(())
}
entry_point!(lock_the_set);

#[template]
#[rstest]
#[case::standalone(Env::start::<Standalone>(LockType::Mutex))]
#[ignore = "long level"]
#[case::redlock(Env::start::<Redlock>(LockType::Mutex))]
fn stores(#[case] env: Env) {}

#[apply(stores)]
fn free_set_is_locked_although_that_outlasts_the_timeout(env: Env) {
    env.proxy().set_latency(ROUND_TRIP);
    let mut program = env.spawn(lock_the_set);
    assert_eq!(program.recv_line(TIMEOUT), "None");
    program.assert_success(TIMEOUT);
    assert_eq!(count_locked(&env), 0);
}

#[apply(stores)]
fn set_whose_last_mutex_is_busy_leaves_nothing_locked(env: Env) -> TestResult {
    let _held = env.direct.mutex("item-63").lock()?;
    env.proxy().set_latency(ROUND_TRIP);
    let mut program = env.spawn(lock_the_set);
    assert_eq!(program.recv_line(TIMEOUT), "Some(TimedOut)");
    program.assert_success(TIMEOUT);
    assert_eq!(count_locked(&env), 1);
    Ok(())
}

#[apply(stores)]
fn lock_any_tries_every_mutex_before_it_times_out(env: Env) -> TestResult {
    let _held = env.direct.multi_mutex(names()).lock()?;
    env.lock.lock()?.unlock()?;
    env.proxy().set_latency(ROUND_TRIP);
    let set = env.client.multi_mutex(names());
    assert_err(set.lock_any_with(WAIT), TimedOut);
    assert!(names().iter().all(|name| env.calls("acquire", name) > 0));
    Ok(())
}

#[test]
fn timeout_that_has_passed_leaves_time_to_connect() -> TestResult {
    let servers = Sentinel::start();
    let slow = Action::DelayReply(secs(1));
    let handshakes = servers.proxy().always(named("AUTH"), slow);
    for wait in [Duration::ZERO.into(), Wait::until(Instant::now())] {
        let client = client_with_long_timeouts(servers.builder_as("default", "any"));
        client.mutex("job").lock_with(wait)?.unlock()?;
    }
    assert!(handshakes.hits() >= 2);
    Ok(())
}
