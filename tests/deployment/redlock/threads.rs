//! Many threads of one client share its connections without holding each other up.

use rstest::rstest;
use test_support::prelude::*;

use super::waiters::*;

const THREADS: usize = 100;

/// Lets every thread take the lock once over 20 ms links. Returns how many round trips the busiest
/// node served during each release.
fn lock_once_per_thread(redlock: &RedlockFixture, kind: LockType) -> Vec<usize> {
    set_latency(redlock, ms(20));
    let client = rotated_client(redlock, 0);
    let round_trips = || redlock.nodes.iter().map(|node| node.proxy.round_trips());
    let (barrier, releases) = (Barrier::new(THREADS), parking_lot::Mutex::new(Vec::new()));
    for_each(0..THREADS, |_| {
        barrier.wait();
        let guard = kind.of(&client, "job").try_lock_for(secs(60)).unwrap();
        let before = Vec::from_iter(round_trips());
        guard.unlock().unwrap();
        let during = round_trips().zip(before).map(|(now, before)| now - before);
        releases.lock().extend(during.max());
    });
    releases.into_inner()
}

#[rstest]
fn hundred_threads_are_served_and_their_polls_do_not_delay_releases(
    #[values(LockType::Fair, LockType::Mutex)] kind: LockType,
) {
    let _serial = serialize_cpu_heavy();
    let redlock = RedlockFixture::start(3);
    let (elapsed, mut releases) = timed(|| lock_once_per_thread(&redlock, kind));

    // A thread asks on arrival, after subscribing, when it is next and when it is notified. The
    // other attempts are polls, of which it sends one per second.
    let limit = THREADS * (4 + elapsed.as_secs() as usize);
    for node in &redlock.nodes {
        let attempts = node.proxy.count(is_acquire);
        assert!(attempts <= limit, "{attempts} attempts in {elapsed:?}");
    }

    // A release waits for the pipeline in flight, and overlaps with the next holder's requests. The
    // median ignores the releases during which this process was not scheduled.
    releases.sort_unstable();
    assert!(releases[THREADS / 2] <= 6, "{releases:?}");
}
