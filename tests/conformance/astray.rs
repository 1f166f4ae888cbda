//! Faults at each script: its request or reply is lost, late, or arrives after the client has given up. There are never two
//! holders, and no key is left. This is invariant 4, at every position of the protocol.

use std::thread;
use std::time::Duration;

use leasehold::ErrorKind;
use leasehold::testing::entries;
use test_support::prelude::*;

#[cfg(every_kind)]
cases! {
    all: [lost_or_late_message_never_causes_two_holders],
    marked: [],
}

#[cfg(not(every_kind))]
mod standalone {
    use test_support::Standalone as Topology;
    use test_support::prelude::*;

    cases!(@kind mutex, Mutex, [lost_or_late_message_never_causes_two_holders]);
    cases!(@kind rw_lock_write, Write, [lost_or_late_message_never_causes_two_holders]);
}

#[cfg(not(every_kind))]
mod quorum {
    use test_support::Redlock as Topology;
    use test_support::prelude::*;

    cases!(@kind mutex, Mutex, [lost_or_late_message_never_causes_two_holders]);
}

/// The first words of the scripts' names.
const PARTS: [&str; 6] = ["acquire", "renew", "release", "leave", "inspect", "force"];
const IO: Duration = Duration::from_millis(300);
/// Longer than a client waits for a reply.
const LATE: Duration = Duration::from_millis(700);
/// No lease expires during the test, so an expiry can't hide a mistake.
const LONG: Duration = Duration::from_secs(60);
/// For locks that must be renewed soon.
const SHORT: Duration = Duration::from_millis(1500);

fn lost_or_late_message_never_causes_two_holders<T: Topology>(kind: LockType) {
    let topology = T::start();
    let faults = [
        ("request-lost", Action::DropRequest),
        ("reply-lost", Action::DropReply),
        ("reply-late", Action::DelayReply(LATE)),
        ("request-late", Action::DelayRequest(LATE)),
        ("cut", Action::DisconnectBeforeReply),
        ("given-up", Action::DeliverAfterClose),
    ];
    for (fault, action) in faults {
        thread::scope(|scope| {
            for part in PARTS.into_iter().filter(|part| has_part(kind, part)) {
                let name = format!("{part}-{fault}");
                let of_lock = name.clone();
                let is_it = move |c: &_| kind.matches_script(part, &of_lock, c);
                let met = topology.proxy().rule(is_it, action.clone(), Times::Once);
                let topology = &topology;
                scope.spawn(move || live(topology, kind, part, &name, &met));
            }
        });
    }
    assert_eq!(entries(&topology.builder().build().unwrap()), 0);
}

/// Counted locks leave the queue by their release script.
fn has_part(kind: LockType, part: &str) -> bool {
    !(kind.is_counted() && part == "leave")
}

/// Takes a lock through its whole life. One message of `part` meets the fault.
fn live<T: Topology>(topology: &T, kind: LockType, part: &str, name: &str, met: &RuleHandle) {
    let ttl = if part == "renew" { SHORT } else { LONG };
    // Threads of one client would wait for each other without asking the server, so this takes two clients.
    let [client, second] = [(); 2].map(|()| {
        let client = topology.builder().ttl(ttl).io_timeout(IO);
        client.build().unwrap()
    });
    let lock = kind.of(&client, name);
    let held = lock.try_lock_for(TIMEOUT).unwrap();
    let token = held.fencing_token();
    is_answered::<T, _>(name, held.verify());
    is_answered::<T, _>(name, lock.inspect());
    let rival = kind.conflicting().of(&second, name);
    wait_and_time_out::<T>(&rival);
    if part == "leave" {
        // On a busy machine, the timeout may end before the waiter is in the queue.
        eventually("a waiter leaves the queue", || {
            met.hits() > 0 || {
                wait_and_time_out::<T>(&rival);
                false
            }
        });
    }
    if part == "renew" {
        eventually("the lock is renewed", || {
            met.hits() > 0 && kind.renewals(topology, name) > 1
        });
        held.check().unwrap_or_else(|lost| panic!("{name}: {lost}"));
    }
    if part == "force" {
        is_answered::<T, _>(name, lock.force_unlock());
    }
    let ended = error_kind(held.unlock());
    let known = [T::OUTAGE_ERROR, ErrorKind::Lost, ErrorKind::Indeterminate];
    assert!(
        ended.is_none_or(|kind| known.contains(&kind)),
        "{name}: {ended:?}"
    );
    assert!(
        met.wait_hits(1, TIMEOUT),
        "{name}: the message was never sent"
    );

    // The next holder gets and keeps the lock, although old messages may still arrive.
    let other = topology.direct_client();
    let next = kind.conflicting().of(&other, name).try_lock_for(LONG / 4);
    let next = next.unwrap_or_else(|e| panic!("{name}: {e}"));
    assert!(next.fencing_token() > token, "{name}");
    thread::sleep(LATE);
    next.verify().unwrap_or_else(|e| panic!("{name}: {e}"));
    next.unlock().unwrap();
    eventually("no key is left", || kind.is_free(topology, name));
}

/// Waits for the lock on another thread, until the timeout.
fn wait_and_time_out<T: Topology>(rival: &AnyLock) {
    let waited = thread::scope(|scope| {
        let wait = || error_kind(rival.try_lock_for(Duration::from_millis(150)));
        scope.spawn(wait).join().expect("it does not panic")
    });
    let known = [ErrorKind::TimedOut, T::OUTAGE_ERROR];
    assert!(
        waited.is_some_and(|kind| known.contains(&kind)),
        "{waited:?}"
    );
}

/// Asserts that the call succeeded, or failed because an answer was missing.
fn is_answered<T: Topology, R>(name: &str, result: leasehold::Result<R>) {
    let kind = error_kind(result);
    let known = [
        T::OUTAGE_ERROR,
        ErrorKind::Replication,
        ErrorKind::Indeterminate,
    ];
    assert!(
        kind.is_none_or(|kind| known.contains(&kind)),
        "{name}: {kind:?}"
    );
}
