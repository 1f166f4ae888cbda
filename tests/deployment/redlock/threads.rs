//! Many threads of one client share its connections without holding each other up.

use rstest::rstest;
use test_support::prelude::*;

use super::waiters::*;

const THREADS: usize = 100;

/// Lets every thread take the lock once over 20 ms links.
fn lock_once_per_thread(redlock: &RedlockFixture, kind: LockType) {
    set_latency(redlock, ms(20));
    let client = rotated_client(redlock, 0);
    let barrier = Barrier::new(THREADS);
    for_each(0..THREADS, |_| {
        barrier.wait();
        let guard = kind.of(&client, "job").try_lock_for(secs(60)).unwrap();
        guard.unlock().unwrap();
    });
}

#[rstest]
#[ignore = "long level"]
fn hundred_threads_are_served_without_flooding_the_nodes(
    #[values(LockType::Fair, LockType::Mutex)] kind: LockType,
) {
    let _serial = serialize_cpu_heavy();
    let redlock = RedlockFixture::start(3);
    let (elapsed, ()) = timed(|| lock_once_per_thread(&redlock, kind));

    // A thread asks on arrival, after subscribing, when it is next and when it is notified. The
    // other attempts are polls, of which it sends one per second.
    let limit = THREADS * (4 + elapsed.as_secs() as usize);
    for node in &redlock.nodes {
        let attempts = node.proxy.count(is_acquire);
        assert!(attempts <= limit, "{attempts} attempts in {elapsed:?}");
    }
}
