//! Several values in one update. `histories` has their faults in the middle of a turn.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

use leasehold::SharedValues;

use super::*;

const NAMES: [&str; 3] = ["{bank}:a", "{bank}:b", "{bank}:fee:long"];

type Accounts = [SharedValue<i64>; 3];

/// Returns three accounts, which each have 100.
fn accounts(servers: &impl Topology) -> Accounts {
    let client = client_with_long_timeouts(servers.builder());
    let accounts = NAMES.map(|name| client.shared_value(name));
    accounts.update(|balances| balances.fill(100)).unwrap();
    accounts
}

/// Pays one from the first account to each other, and calls `meanwhile` in the closure.
fn pay(accounts: &Accounts, meanwhile: impl FnOnce()) -> Result<()> {
    accounts.update(|balances| {
        meanwhile();
        balances[0] -= 2;
        balances[1..].iter_mut().for_each(|balance| *balance += 1);
    })
}

#[track_caller]
fn assert_ends_with(accounts: &Accounts, expected: [i64; 3]) {
    assert_eq!(*SharedValues::get(&accounts[..]).unwrap(), expected);
    assert!(accounts.iter().all(is_free));
}

#[test]
fn simulated_lost_reply_follows_the_next_change() -> TestResult {
    let server = ProxiedServer::start();
    let client = client_with_long_timeouts(server.builder());
    let accounts: Accounts = NAMES.map(|name| client.shared_value(name));
    leasehold::testing::lose_next_reply(&client);
    accounts.update(|_| {})?;
    assert_err(pay(&accounts, || {}), ErrorKind::Indeterminate);
    pay(&accounts, || {})?;
    assert_ends_with(&accounts, [-4, 2, 2]);
    Ok(())
}

#[apply(deployments)]
fn values_of_several_types_change_together(servers: impl Topology) -> TestResult {
    let client = client_with_long_timeouts(servers.builder().namespace("shop"));
    let order = client
        .shared_value::<Vec<String>>("{1}:order")
        .with_expiry(HOUR);
    let untouched = client.shared_value::<bool>("{1}:x");
    let items = ["{1}:tea", "{1}:cup"].map(|name| client.shared_value::<Stock>(name));
    items[0].set(&Stock { available: 5 })?;

    let set = (&order, (&items[..], &untouched));
    let left = set.update(|(order, (items, _))| {
        order.push("tea".into());
        items[0].available -= 1;
        items[1].available = 7;
        items[0].available
    })?;
    let (lines, (stocks, _)) = set.get()?;
    assert_eq!((left, lines), (4, vec!["tea".to_owned()]));
    assert_eq!(*stocks, [4, 7].map(|available| Stock { available }));
    let ttl = |key| client.query::<(i64,)>(redis::pipe().ttl(key)).unwrap().0;
    assert!(ttl(order.key()) > 0);
    assert_eq!([items[0].key(), untouched.key()].map(ttl), [-1, -2]);
    Ok(())
}

#[test]
fn update_takes_two_round_trips_and_get_takes_one() {
    let servers = Standalone::start();
    let accounts = accounts(&servers);
    // A write also checks an idle socket and the replicas once a second, so this takes the best
    // try.
    let round_trips = |call: &dyn Fn()| {
        let tries = (0..10).map(|_| {
            servers.proxy.reset_counts();
            call();
            servers.proxy.round_trips()
        });
        tries.min().unwrap()
    };
    assert_eq!(round_trips(&|| pay(&accounts, || {}).unwrap()), 2);
    let get = || drop(SharedValues::get(&accounts[..]).unwrap());
    assert_eq!(round_trips(&get), 1);
}

/// Processes that disagreed on this order could deadlock.
#[test]
fn locks_are_taken_from_the_longest_key_to_the_shortest() {
    let servers = Standalone::start();
    let [a, b, fee] = accounts(&servers);
    servers.proxy.reset_counts();
    (&b, &a, &fee).update(|_| ()).unwrap();
    let commands = servers.proxy.commands();
    let acquires = commands.iter().filter(|request| is_acquire(request));
    let position = |request: &Request| NAMES.iter().position(|name| request.contains(name));
    let order: Vec<_> = acquires.filter_map(|request| position(request)).collect();
    assert_eq!(order, [2, 1, 0]);
}

#[test]
fn wrong_set_is_refused_before_anything_is_sent() {
    let servers = Standalone::start();
    let client = client_with_long_timeouts(servers.builder());
    let named = |number: usize| client.shared_value::<u32>(number.to_string());
    let other_client = value::<u32>(&servers);
    let cluster = Client::builder()
        .cluster([servers.proxy.url()])
        .build()
        .unwrap();
    for (set, problem) in [
        (vec![named(1), named(2), named(1)], "twice"),
        (vec![named(1), other_client], "different clients"),
        ((0..65).map(named).collect(), "at most 64"),
        (
            ["a", "b"].map(|it| cluster.shared_value(it)).into(),
            "hash slot",
        ),
    ] {
        let results = [set.update(|_| ()), SharedValues::get(&set[..]).map(drop)];
        for result in results {
            let error = assert_err(result, InvalidOptions);
            assert!(error.message().contains(problem), "{error}");
        }
    }
    let invalid = (named(1), client.shared_value::<u32>("a:lh"));
    assert_err(invalid.update(|_| ()), InvalidName);
    assert_err(invalid.get(), InvalidName);
    assert!(servers.proxy.commands().is_empty());
}

#[test]
fn outside_write_to_any_value_fails_the_whole_update() {
    let servers = Standalone::start();
    for (index, name) in NAMES.into_iter().enumerate() {
        for (command, left) in [
            (format!("INCRBY {name} 5"), 105),
            (format!("DEL {name}"), 0),
        ] {
            let accounts = accounts(&servers);
            let error = assert_err(pay(&accounts, || servers.query(&command)), Changed);
            assert_eq!(error.name(), Some(name));
            let mut expected = [100; 3];
            expected[index] = left;
            assert_ends_with(&accounts, expected);
        }
    }
}

#[test]
fn loss_of_any_lock_fails_the_whole_update() {
    let servers = Standalone::start();
    let accounts = accounts(&servers);
    let operator = servers.direct_client();
    for name in NAMES {
        let revoke = || assert!(operator.shared_value::<()>(name).force_unlock().unwrap());
        assert_eq!(assert_err(pay(&accounts, revoke), Lost).name(), Some(name));
        assert_ends_with(&accounts, [100; 3]);
    }
}

#[test]
fn value_that_expires_fails_the_whole_update() {
    let servers = Standalone::start();
    let accounts = accounts(&servers);
    servers.query::<()>("EXPIRE {bank}:a 1000");
    let result = pay(&accounts, || servers.query("EXPIRE {bank}:a 0"));
    assert_err(result, Changed);
    assert_ends_with(&accounts, [0, 100, 100]);
}

/// The values were read at different times, so they may never have been stored together.
#[test]
fn closure_that_writes_nothing_is_checked_too() {
    let servers = Standalone::start();
    let accounts = accounts(&servers);
    let credit = || servers.query::<()>("INCR {bank}:b");
    assert_err(accounts.update(|_| credit()), Changed);
    let refuse = |meanwhile: &dyn Fn()| {
        accounts.try_update(|balances| -> Result<()> {
            balances[0] = 0;
            meanwhile();
            Err(WouldBlock.into())
        })
    };
    assert_err(refuse(&credit), Changed);
    assert_err(refuse(&|| {}), WouldBlock);
    assert_ends_with(&accounts, [100, 102, 100]);
}

#[test]
fn bad_value_or_a_panic_leaves_all_values_unchanged() {
    let servers = Standalone::start();
    let accounts = accounts(&servers);
    let panics = || pay(&accounts, || resume_unwind(Box::new(())));
    assert!(catch_unwind(AssertUnwindSafe(panics)).is_err());
    assert_err(accounts.update(|it| *it = Box::new([1])), InvalidData);
    assert_ends_with(&accounts, [100; 3]);

    for (command, kind) in [
        ("HSET {bank}:b f 1", KeyConflict),
        ("SET {bank}:b x", InvalidData),
    ] {
        servers.query::<()>("DEL {bank}:b");
        servers.query::<()>(command);
        let results = [
            pay(&accounts, || unreachable!()),
            SharedValues::get(&accounts[..]).map(drop),
        ];
        for result in results {
            assert_eq!(assert_err(result, kind).name(), Some("{bank}:b"));
        }
        assert!(accounts.iter().all(is_free));
    }
}

#[test]
fn lost_reply_applies_the_update_once() -> TestResult {
    let servers = Standalone::start();
    let accounts = accounts(&servers);
    let lost = servers.proxy.once(is_store, Action::DisconnectBeforeReply);
    pay(&accounts, || {})?;
    assert_eq!(lost.hits(), 1);
    assert_ends_with(&accounts, [98, 101, 101]);
    Ok(())
}

#[test]
fn timeout_leaves_no_lock_behind() -> TestResult {
    let servers = Standalone::start();
    let accounts = accounts(&servers);
    let rival = servers.direct_client();
    for name in NAMES {
        let try_set = |_: &mut i64| accounts.update_with(ms(20), |_| ());
        // On this thread, the wait could be taken for a deadlock.
        let result = rival
            .shared_value(name)
            .update(|it| thread::scope(|scope| scope.spawn(|| try_set(it)).join().unwrap()))?;
        assert_err(result, TimedOut);
        assert_ends_with(&accounts, [100; 3]);
    }
    Ok(())
}

#[test]
fn long_value_is_downloaded_once_and_compared_with_the_others() -> TestResult {
    let servers = Standalone::start();
    let client = client_with_long_timeouts(servers.builder());
    let set = (
        client.shared_value::<String>(NAME),
        client.shared_value::<u32>("n"),
    );
    set.0.set(&long_text())?;
    let append = |meanwhile: &str| {
        set.update(|(text, count)| {
            servers.query::<redis::Value>(meanwhile);
            text.push('y');
            *count += 1;
        })
    };
    servers.proxy.reset_counts();
    append("EXPIRE stock 1000")?;
    let downloads = |it: &Request| it.name() == "GET" && it.contains(NAME) && !it.contains(":lh:");
    assert_eq!(servers.proxy.count(downloads), 1);
    assert_eq!(assert_err(append("INCR n"), Changed).name(), Some("n"));
    let changed = assert_err(append("SETRANGE stock 9000 z"), Changed);
    assert_eq!(changed.name(), Some(NAME));
    let (text, count) = set.get()?;
    assert!(text.ends_with("xy") && count == 2);
    Ok(())
}

#[test]
fn long_update_rides_out_a_full_server() -> TestResult {
    let servers = Standalone::start();
    let value = value::<String>(&servers);
    value.set(&long_text())?;
    let server = servers.server.clone();
    let attempts = AtomicUsize::new(0);
    let free_memory = move |request: &Request| {
        if named("EXEC")(request) && attempts.fetch_add(1, SeqCst) == 2 {
            lift_memory_limit(&mut server.connection());
        }
        false
    };
    value.update(|text| {
        text.push('y');
        servers.query::<()>("CONFIG SET maxmemory 1");
        servers.proxy.always(free_memory, Action::DropRequest);
    })?;
    assert_eq!(value.get()?, long_text() + "y");
    Ok(())
}

#[test]
#[ignore = "long level"]
fn value_above_the_limit_of_an_update_can_only_be_replaced() -> TestResult {
    let servers = Standalone::start();
    let value = servers.direct_client().shared_value::<u32>(NAME);
    servers.query::<()>(&format!("SETRANGE stock {} 1", 64 << 20));
    let error = assert_err(increment(&value), InvalidData);
    assert!(error.message().contains("64 MiB"), "{error}");
    value.set(&1)?;
    assert_eq!(increment(&value)?, 2);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn overlapping_sets_keep_the_sum_and_the_widest_is_served() -> TestResult {
    const WIDTH: usize = 64;
    let servers = Standalone::start();
    let clients = [(); 2].map(|()| servers.direct_client());
    let account = |client: &Client, number| client.shared_value::<i64>(format!("account:{number}"));
    let is_done = AtomicBool::new(false);
    let all: Vec<_> = (0..WIDTH).map(|it| account(&clients[0], it)).collect();
    thread::scope(|scope| {
        for seed in 0..8 {
            let (client, is_done) = (&clients[seed % 2], &is_done);
            scope.spawn(move || {
                let mut rng = fastrand::Rng::with_seed(seed as u64);
                while !is_done.load(SeqCst) {
                    // These include names of two lengths.
                    let width = rng.usize(1..=3);
                    let mut numbers = rng.choose_multiple(6..14, width);
                    rng.shuffle(&mut numbers);
                    let set: Vec<_> = numbers.iter().map(|it| account(client, *it)).collect();
                    let transfer = |balances: &mut Box<[i64]>| {
                        balances.iter_mut().for_each(|balance| *balance += 1);
                        balances[0] -= width as i64;
                    };
                    set.update_with(3 * TIMEOUT, transfer).unwrap();
                }
            });
        }
        let audit = || all.update_with(3 * TIMEOUT, |it| it.iter().sum::<i64>());
        let sums: Result<Vec<_>> = (0..10).map(|_| audit()).collect();
        is_done.store(true, SeqCst);
        assert_eq!(sums.unwrap(), [0; 10]);
    });
    let balances = SharedValues::get(&all[..])?;
    assert!(balances.iter().sum::<i64>() == 0 && balances.iter().any(|it| *it != 0));
    Ok(())
}
