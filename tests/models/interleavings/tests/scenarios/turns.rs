//! Threads that share a turn at a `SharedValue`. Each appends its own number to a list, and what it
//! is told has to agree with the list that is left. Every third update is one of a set, which also
//! appends to a mirror.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use leasehold::testing::{entries, suspend};
use leasehold::{Client, Error, ErrorKind, Result, SharedValue, SharedValues, Wait};
use shuttle::rand::Rng;
use shuttle::thread;

use crate::harness::{Admin, explore_lock};
use crate::{yield_randomly, yield_up_to};

const THREADS: u32 = 4;
/// No lease expires unless a scenario moves the clock.
const TTL: Duration = Duration::from_secs(300);

/// Runs inside the second closure, so the first one's store may be pending.
type Fault = fn(&Client, &str, &Admin);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Append,
    Read,
    Panic,
    /// Appends, but gives up waiting at about the time of a handoff.
    Hurry,
}

/// One update, with the list that its closure was given.
#[derive(Debug)]
struct Update {
    id: u32,
    appends: bool,
    result: Result<Vec<u32>>,
}

/// Makes an update of a random kind. Returns `None` if it panics or gives up as planned.
fn update(
    [list, mirror]: &[SharedValue<Vec<u32>>; 2],
    id: u32,
    body: impl FnOnce(),
) -> Option<Update> {
    use Action::*;
    let actions = [Append, Append, Append, Read, Panic, Hurry];
    let action = actions[shuttle::rand::thread_rng().gen_range(0..actions.len())];
    let wait = match action {
        Hurry => Wait::from(Duration::from_millis(5)),
        _ => Wait::default(),
    };
    let append = |list: &mut Vec<u32>| {
        let seen = list.clone();
        body();
        if action != Read {
            list.push(id);
        }
        if action == Panic {
            resume_unwind(Box::new(()));
        }
        seen
    };
    let update = || {
        if !id.is_multiple_of(3) {
            return list.update_with(wait, append);
        }
        (list, mirror).update_with(wait, |(list, mirror)| {
            if action != Read {
                mirror.push(id);
            }
            append(list)
        })
    };
    let result = match catch_unwind(AssertUnwindSafe(update)) {
        Ok(Err(error)) if action == Hurry && has_given_up(&error) => return None,
        Ok(result) => result,
        Err(panic) if panic.is::<()>() => return None,
        Err(panic) => resume_unwind(panic),
    };
    Some(Update {
        id,
        appends: action != Read,
        result,
    })
}

/// A set asks the server for its second lock, so its time can run out in the middle of a fault.
fn has_given_up(error: &Error) -> bool {
    use ErrorKind::{LeaseTooShort, OutOfMemory, TimedOut, Unavailable};
    let kinds = [TimedOut, Unavailable, OutOfMemory, LeaseTooShort];
    kinds.contains(&error.kind()) && !error.is_indeterminate()
}

/// Explores two updates on each thread, of which only the `allowed` errors may come.
fn explore_turns(fault: Fault, allowed: &'static [ErrorKind]) {
    let lock_key = |name: &str| format!("{{{name}}}:lh:value");
    explore_lock(lock_key, move |client, name, admin| {
        let names = [name.to_owned(), format!("{name}:mirror")];
        let values = names.map(|name| client.shared_value::<Vec<u32>>(name).with_ttl(TTL));
        for value in &values {
            value.set(&Vec::new()).unwrap();
        }
        let closures = Arc::new(AtomicUsize::new(0));
        let spawn = |index| {
            let values = values.clone();
            let client = client.clone();
            let name = name.to_owned();
            let admin = admin.clone();
            let closures = closures.clone();
            thread::spawn(move || {
                let body = || {
                    if closures.fetch_add(1, SeqCst) == 1 {
                        fault(&client, &name, &admin);
                    }
                    yield_randomly();
                };
                [index, THREADS + index].map(|id| update(&values, id, body))
            })
        };
        let threads: Vec<_> = (0..THREADS).map(spawn).collect();
        let updates = threads.into_iter().flat_map(|it| it.join().unwrap());
        let updates: Vec<_> = updates.flatten().collect();
        assert_eq!(entries(&client), 0);
        let (mut list, mirror) = (&values[0], &values[1]).get().unwrap();
        check(&updates, &list, allowed);
        list.retain(|id| id.is_multiple_of(3));
        assert_eq!(mirror, list);
    });
}

fn check(updates: &[Update], stored: &[u32], allowed: &[ErrorKind]) {
    let mut expected_len = 0;
    for update in updates {
        match &update.result {
            Ok(seen) => {
                assert!(stored.starts_with(seen), "{update:?} in {stored:?}");
                if update.appends {
                    assert_eq!(stored.get(seen.len()), Some(&update.id), "{updates:?}");
                    expected_len += 1;
                }
            }
            Err(error) => assert!(allowed.contains(&error.kind()), "{error}"),
        }
    }
    assert_eq!(stored.len(), expected_len, "{updates:?} left {stored:?}");
}

#[test]
fn every_update_of_a_turn_applies_once_and_in_order() {
    explore_turns(|_, _, _| {}, &[]);
}

#[test]
fn stores_that_are_resent_for_a_missing_script_stay_in_order() {
    explore_turns(|_, _, admin| admin.run(&["SCRIPT", "FLUSH"]), &[]);
}

#[test]
fn stores_that_are_resent_after_a_cut_connection_apply_once() {
    let cut: Fault = |_, _, admin| admin.run(&["CLIENT", "KILL", "TYPE", "normal"]);
    explore_turns(cut, &[]);
}

#[test]
fn stores_that_a_full_server_rejects_are_retried_in_order() {
    let fill_briefly: Fault = |_, _, admin| {
        admin.run(&["CONFIG", "SET", "maxmemory", "1"]);
        yield_up_to(300);
        admin.run(&["CONFIG", "SET", "maxmemory", "0"]);
    };
    explore_turns(fill_briefly, &[]);
}

/// The space changes the stored bytes, but not the list.
#[test]
fn outside_write_fails_only_the_updates_that_it_overtakes() {
    let write: Fault = |_, name, admin| admin.run(&["APPEND", name, " "]);
    explore_turns(write, &[ErrorKind::Changed]);
}

#[test]
fn renewal_in_the_middle_of_a_turn_precedes_its_release() {
    let make_renewal_due: Fault = |client, _, _| {
        suspend(client, TTL / 2);
        yield_up_to(150);
    };
    explore_turns(make_renewal_due, &[]);
}

#[test]
fn lease_that_lapses_in_the_middle_of_a_turn_disowns_no_applied_store() {
    explore_turns(|client, _, _| suspend(client, TTL), &[ErrorKind::Lost]);
}
