//! How long a lock is held: as long as its guard lives, or with a fixed, extended or limited lease.

use std::thread;
use std::time::{Duration, Instant};

use leasehold::ErrorKind;
use test_support::prelude::*;

cases! {
    all: [
        lock_is_renewed_until_its_release,
        lock_ends_with_its_fixed_lease,
        extend_sets_the_end_of_a_fixed_lease,
        lock_is_renewed_up_to_its_max_hold,
    ],
    marked: [],
}

/// Invariants 2 and 3; redisson#7272, #7251: renewals alone keep the lock for two ttls. After the release there are no more
/// renewals.
fn lock_is_renewed_until_its_release<T: Topology>(kind: LockType) {
    let topology = T::start();
    let ttl = Duration::from_millis(1200);
    let client = topology.builder().ttl(ttl).build().unwrap();
    let other = topology.direct_client();
    let rival = kind.conflicting().of(&other, "job");
    let held = kind.of(&client, "job").lock().unwrap();
    let start = Instant::now();
    while start.elapsed() < ttl * 2 {
        held.check().unwrap();
        assert!(held.remaining() <= ttl);
        assert_eq!(
            on_other_thread(|| error_kind(rival.try_lock())),
            Some(ErrorKind::WouldBlock)
        );
        thread::sleep(ttl / 20);
    }
    held.verify().unwrap();
    let metrics = client.metrics();
    assert!(metrics.renewals >= 3, "{metrics:?}");
    assert_eq!(metrics.lost, 0);
    held.unlock().unwrap();
    let renewals = kind.renewals(&topology, "job");
    assert!(kind.is_free(&topology, "job"));
    // Wait for two renewals of another lock. This one must not be renewed meanwhile.
    let witness = kind.of(&client, "witness").lock().unwrap();
    eventually("another is renewed", || {
        kind.renewals(&topology, "witness") >= 2
    });
    assert_eq!(kind.renewals(&topology, "job"), renewals);
    witness.unlock().unwrap();
}

/// A fixed lease is not renewed. At its end the lock is lost for good, as its lease, the clones, the metrics and the release
/// report. The next holder learns that the lock was abandoned.
fn lock_ends_with_its_fixed_lease<T: Topology>(kind: LockType) {
    let topology = T::start();
    let (client, other) = (
        topology.builder().build().unwrap(),
        topology.direct_client(),
    );
    let term = Duration::from_millis(600);
    let held = kind
        .of(&client, "job")
        .with_fixed_lease(term)
        .lock()
        .unwrap();
    let clone = held.lease();
    held.check().unwrap();
    assert!(!has_ended(&held));
    wait_until_ended(&clone);
    let why = held.check().unwrap_err().to_string();
    assert!(why.contains("fixed lease"), "{why}");
    assert!(!held.is_held() && !clone.is_held() && held.remaining().is_zero());
    assert_eq!(kind.renewals(&topology, "job"), 0);
    let next = on_other_thread(|| {
        let next = kind
            .conflicting()
            .of(&other, "job")
            .try_lock_for(TIMEOUT)
            .unwrap();
        let of = abandoned_token(&next);
        next.unlock().unwrap();
        of
    });
    let told = (!kind.is_shared()).then(|| held.fencing_token().get());
    assert_eq!(next, told);
    // The loss is final, although the lock is free now and could be acquired again.
    assert!(held.check().is_err() && has_ended(&clone));
    assert_eq!(error_kind(held.verify()), Some(ErrorKind::Lost));
    assert_eq!(error_kind(held.extend(TIMEOUT)), Some(ErrorKind::Lost));
    assert_eq!(error_kind(held.unlock()), Some(ErrorKind::Lost));
    let metrics = client.metrics();
    assert_eq!(
        (metrics.overrun_leases, metrics.lost),
        (1, 1),
        "{metrics:?}"
    );
}

/// `extend` sets a new end, later or earlier, at the client and at the server. A renewed lock has no end that could be set.
fn extend_sets_the_end_of_a_fixed_lease<T: Topology>(kind: LockType) {
    let topology = T::start();
    let client = topology.builder().build().unwrap();
    let lock = kind.of(&client, "job");
    let fixed = lock.clone().with_fixed_lease(Duration::from_secs(20));
    let held = fixed.lock().unwrap();
    for secs in [40, 10, 30] {
        let lease = Duration::from_secs(secs);
        held.extend(lease).unwrap();
        let (here, there) = (
            held.remaining(),
            lock.inspect().unwrap().expires_in.unwrap(),
        );
        let least = lease.saturating_sub(Duration::from_secs(5));
        assert!(here > least && here < lease, "{here:?} of {lease:?}");
        // The servers of a quorum never shorten a lease.
        let is_exact = there <= lease || !T::HAS_QUEUE;
        assert!(there >= here && is_exact, "{there:?}, and {here:?} here");
    }
    for bad in [Duration::ZERO, Duration::from_millis(49), Duration::MAX] {
        assert_eq!(
            error_kind(held.extend(bad)),
            Some(ErrorKind::InvalidOptions)
        );
    }
    held.verify().unwrap();
    held.unlock().unwrap();
    let renewed = lock.lock().unwrap();
    let refused = error_kind(renewed.extend(Duration::from_secs(40)));
    assert_eq!(refused, Some(ErrorKind::InvalidOptions));
    renewed.verify().unwrap();
}

/// A job that hangs loses its lock: renewals stop at the limit, so other threads wait no longer than that.
fn lock_is_renewed_up_to_its_max_hold<T: Topology>(kind: LockType) {
    let topology = T::start();
    let (client, other) = (
        topology.builder().build().unwrap(),
        topology.direct_client(),
    );
    let (ttl, max) = (Duration::from_secs(1), Duration::from_millis(1500));
    let lock = kind.of(&client, "job").with_ttl(ttl).with_max_hold(max);
    let start = Instant::now();
    let held = lock.lock().unwrap();
    wait_until_ended(&held);
    let lasted = start.elapsed();
    assert!(lasted > ttl, "the lock was never renewed: {lasted:?}");
    assert!(client.metrics().renewals >= 1);
    let next =
        on_other_thread(|| error_kind(kind.conflicting().of(&other, "job").try_lock_for(TIMEOUT)));
    let waited = start.elapsed();
    assert_eq!(next, None);
    assert!(waited < max + Duration::from_secs(2), "{waited:?}");
    assert!(!held.is_held());
    assert_eq!(error_kind(held.unlock()), Some(ErrorKind::Lost));
    let metrics = client.metrics();
    assert_eq!(
        (metrics.lost, metrics.overrun_leases),
        (1, 0),
        "{metrics:?}"
    );
}
