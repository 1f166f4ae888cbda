//! All keys of a script call are in one hash slot, whatever the name of the lock.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use leasehold::testing::Server;
use leasehold::{Client, ErrorKind, Result};
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};
use test_support::prelude::*;

/// Braces, colons and parts of leasehold's own keys, beside ordinary characters.
fn names() -> impl Strategy<Value = String> {
    let part = prop_oneof![
        3 => Just("{".to_owned()),
        3 => Just("}".to_owned()),
        2 => Just(":".to_owned()),
        1 => Just("%3A".to_owned()),
        1 => Just(":lh:".to_owned()),
        4 => "[a-c]{1,3}",
        1 => any::<char>().prop_map(String::from),
    ];
    prop::collection::vec(part, 1..7).prop_map(|parts| parts.concat())
}

fn namespaces() -> impl Strategy<Value = String> {
    let is_valid = |n: &String| !n.chars().any(char::is_control);
    prop_oneof![
        2 => Just(String::new()),
        3 => names().prop_filter("no control characters", is_valid),
    ]
}

/// Calls almost every script.
fn use_all(client: &Client, name: &str) -> Result<()> {
    let mutex = client.mutex(name).with_fixed_lease(secs(30));
    let held = mutex.try_lock()?;
    held.extend(secs(20))?;
    assert!(on_other_thread(|| mutex.try_lock_for(ms(20)).map(drop)).is_err());
    assert!(on_other_thread(|| client.fair_mutex(name).try_lock_for(ms(20)).map(drop)).is_err());
    assert!(mutex.force_unlock()?);
    drop(held);
    drop(mutex.try_lock()?);
    let once = client.once(name);
    once.begin()?.expect("not completed").rollback()?;
    once.history()?;
    let run = once.try_begin()?.expect("the job is open");
    run.complete()?;
    assert!(once.get()?.is_some());
    assert!(once.forget()?);
    let rw = client.rw_lock(name).with_fixed_lease(secs(30));
    let reading = rw.try_write()?.downgrade()?;
    reading.extend(secs(20))?;
    assert!(rw.force_unlock()?);
    let semaphore = client.semaphore(name, 3);
    let permit = semaphore.try_acquire()?;
    semaphore.set_permits(2)?;
    permit.unlock()
}

#[test]
fn all_keys_of_a_script_call_are_in_one_slot() {
    let scene = ProxiedServer::start();
    let cluster = Server::start_with(["--cluster-enabled", "yes"]).unwrap();
    let oracle = RefCell::new(connect(&cluster.url()));
    let slot = |key: &Vec<u8>| {
        let mut keyslot = redis::cmd("CLUSTER");
        let keyslot = keyslot.arg("KEYSLOT").arg(key);
        keyslot.query::<u16>(&mut oracle.borrow_mut()).unwrap()
    };
    let (used, refused) = (Cell::new(0), Cell::new(0));
    let called = RefCell::new(BTreeSet::new());
    let config = Config {
        cases: 60,
        failure_persistence: None,
        ..Config::default()
    };
    let outcome = TestRunner::new(config).run(&(namespaces(), names()), |(namespace, name)| {
        scene.proxy.reset_counts();
        let builder = scene.builder().namespace(&namespace);
        let client = builder.pool_size(1).build().unwrap();
        if let Err(error) = use_all(&client, &name) {
            prop_assert_eq!(error.kind(), ErrorKind::InvalidName, "{}", error);
            prop_assert!(scene.proxy.commands().is_empty());
            refused.set(refused.get() + 1);
            return Ok(());
        }
        used.set(used.get() + 1);
        for command in scene.proxy.commands() {
            called.borrow_mut().extend(command.script());
            let slots: BTreeSet<u16> = command.keys().iter().map(slot).collect();
            prop_assert!(slots.len() <= 1, "{:?}", command);
        }
        Ok(())
    });
    outcome.unwrap_or_else(|e| panic!("{e}"));
    assert!(used.get() > 10 && refused.get() > 5, "{used:?} {refused:?}");
    let called = called.into_inner();
    // These are used only by Redlock or during a slot migration.
    let unreachable = [
        "bootstrap",
        "once_record_attempt",
        "once_store_completion",
        "raise",
        "release_key",
        "release_record",
    ];
    let missing =
        script_names().filter(|name| !called.contains(name) && !unreachable.contains(name));
    assert!(
        missing.eq([""; 0]),
        "some scripts were not called: {called:?}"
    );
}
