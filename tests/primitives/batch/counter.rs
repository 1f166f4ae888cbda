//! The counter is only a hint, so a batch must keep its guarantees whatever happens to it.

use std::collections::BTreeSet;

use super::*;

/// Several chunks of the counter.
const LEN: usize = 320;

fn counter_keys(connection: &mut Connection) -> Vec<String> {
    query(connection, "KEYS *:batch:*")
}

fn delete_counter(connection: &mut Connection) {
    for key in counter_keys(connection) {
        delete(connection, &key);
    }
}

#[test]
fn expires_and_is_not_used_by_a_short_batch() -> TestResult {
    let server = ProxiedServer::start();
    let client = host(&server);
    batch(&client, 128).run(succeed)?;
    assert_eq!(server.proxy.count(is_take), 0);
    let calls = Calls::default();
    batch(&client, LEN).run(|&item, _| {
        // Until an item has ended, a host takes so few that the queue cannot run empty again.
        if item == 128 {
            let mut connection = server.connection();
            eventually("the queue exists", || {
                counter_keys(&mut server.connection()).len() == 2
            });
            for key in counter_keys(&mut connection) {
                assert!(key.starts_with("{item:0}:lh:job:batch:"), "{key}");
                assert!(server.ttl(&key) <= HOUR);
            }
            assert_eq!(keys_without_ttl(&mut connection), [""; 0]);
        }
        calls.succeed(item)
    })?;
    calls.assert_once_each(128..LEN);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn may_be_deleted_before_every_call() {
    let server = ProxiedServer::start();
    let connection = Mutex::new(server.connection());
    let _deletions = server.watch(move |request: &Request| {
        if is_take(request) {
            delete_counter(&mut connection.lock());
        }
        false
    });
    let calls = Calls::default();
    for_each(0..3, |_| {
        let batch = batch(&host(&server), LEN).with_threads(2);
        batch.run(|&item, _| calls.succeed(item)).unwrap();
        calls.assert_once_each(0..LEN);
    });
    assert!(server.proxy.count(is_take) > 3);
}

#[test]
#[ignore = "long level"]
fn may_fail() -> TestResult {
    let denied = reply_with("-NOPERM no permissions to access a key");
    for fault in [Action::Reject, denied, reply_with(":7")] {
        let server = ProxiedServer::start();
        let fault = server.proxy.always(is_take, fault);
        let expected: Vec<_> = (0..LEN).collect();
        assert_eq!(items_run_by(batch(&host(&server), LEN))?, expected);
        assert!((1..=3).contains(&fault.hits()), "{} calls", fault.hits());
    }
    Ok(())
}

#[test]
#[ignore = "long level"]
fn may_hold_anything() -> TestResult {
    for damage in [
        "SET KEY text",
        "HSET KEY position 1000000",
        "HSET KEY position -5 version text",
        "ZADD KEY:queue -1000000 0 -1000000 1000000 -1000000 text",
    ] {
        let server = ProxiedServer::start();
        let calls = Calls::default();
        batch(&host(&server), LEN).run(|&item, _| {
            if item == 1 {
                let counter = counter_keys(&mut server.connection()).into_iter().min();
                server.query::<()>(&damage.replace("KEY", &counter.unwrap()));
            }
            calls.succeed(item)
        })?;
        calls.assert_once_each(0..LEN);
    }
    Ok(())
}

#[test]
fn of_an_interrupted_run_does_not_change_the_order_of_the_next() -> TestResult {
    let server = ProxiedServer::start();
    let (client, token) = cancellable_host(&server);
    let result = batch(&client, LEN).with_retry_delays([]).run(|&item, _| {
        if item == 200 {
            token.cancel();
        }
        if item == 3 || item == 150 {
            Err("down")
        } else {
            Ok(())
        }
    });
    assert_err(result, Cancelled);
    begin_elsewhere(&server, 3).fail("the latest failure")?;
    job(&host(&server), 140).forget()?;

    let expected: Vec<_> = [140].into_iter().chain(201..LEN).chain([150, 3]).collect();
    assert_eq!(items_run_by(batch(&host(&server), LEN))?, expected);
    Ok(())
}

/// A host asks for the item's lock once, to see whether the run has ended. It would ask again if it
/// had to poll its way to the item, which it does only after a pause.
#[test]
#[ignore = "long level"]
fn of_a_finished_run_does_not_delay_the_next() -> TestResult {
    let server = ProxiedServer::start();
    let client = host(&server);
    batch(&client, LEN).run(succeed)?;
    job(&client, 300).forget()?;
    server.proxy.reset_counts();
    assert_eq!(items_run_by(batch(&client, LEN))?, [300]);
    assert_eq!(server.proxy.count(named("PTTL")), 1);
    assert_eq!(server.proxy.count(is_acquire), 1);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn of_a_finished_run_restarts_at_the_first_unfinished_item() -> TestResult {
    let server = ProxiedServer::start();
    let client = host(&server);
    batch(&client, 1200).with_threads(4).run(succeed)?;
    job(&client, 600).forget()?;
    server.proxy.reset_counts();
    let calls = Calls::default();
    batch(&client, 1200).run(|&item, _| {
        let is_earlier = |request: &Request| is_read(request) && request.contains("{item:300}");
        assert_eq!(server.proxy.count(is_earlier), 0);
        calls.succeed(item)
    })?;
    calls.assert_once_each([600]);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn gives_a_retry_its_turn_after_all_new_items() -> TestResult {
    let server = ProxiedServer::start();
    let calls = Calls::default();
    batch(&host(&server), LEN).run(|&item, _| match (item, calls.record(item)) {
        (0, 1) => Err("flaky"),
        _ => Ok(()),
    })?;
    assert_eq!(calls.in_order(), (0..LEN).chain([0]).collect::<Vec<_>>());
    Ok(())
}

#[test]
#[ignore = "long level"]
fn does_not_hide_a_completion_that_must_become_permanent() -> TestResult {
    let server = ProxiedServer::start();
    let calls = Calls::default();
    for_each([HOUR, Duration::MAX], |retention| {
        let client = host(&server);
        let batch = Batch::new(0..LEN, |&item| job(&client, item).with_retention(retention));
        let result = batch.run(|&item, run| {
            calls.record(item);
            eventually("both hosts are at work", || calls.in_order().len() >= 2);
            run.check()
        });
        result.unwrap();
    });
    let permanent: BTreeSet<_> = keys_without_ttl(&mut server.connection())
        .into_iter()
        .collect();
    assert_eq!(permanent.len(), LEN);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn works_with_the_permissions_in_the_guide() -> TestResult {
    let guide = include_str!("../../../src/guide/servers.md");
    let acl = guide.lines().find(|line| line.starts_with("ACL SETUSER"));
    let server = ProxiedServer::start();
    server.query::<()>(&portable_acl(acl.unwrap()));
    let calls = Calls::default();
    for_each(0..2, |_| {
        let builder = server.builder_as("locks", "PASSWORD").namespace("billing");
        let batch = batch(&client_with_long_timeouts(builder), LEN);
        let result = batch.run(|&item, run| {
            calls.record(item);
            eventually("both hosts are at work", || calls.in_order().len() >= 2);
            run.check()
        });
        result.unwrap();
    });
    calls.assert_once_each(0..LEN);
    // A counter that is denied would go unnoticed otherwise.
    let denials = format!("{:?}", server.query::<redis::Value>("ACL LOG 100"));
    assert!(
        !denials.contains("lua") && !denials.contains(":batch:"),
        "{denials}"
    );
    assert!(!counter_keys(&mut server.connection()).is_empty());
    Ok(())
}
