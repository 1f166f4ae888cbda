//! `SharedValue` on every topology that supports it.

mod histories;
mod other_writers;
mod sets;
mod store;
mod turns;
mod unknown_data;
mod versions;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::mem::ManuallyDrop;
use std::os::unix::ffi::OsStrExt;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::PathBuf;

use leasehold::ErrorKind::*;
use leasehold::{Result, SharedValue};
use rstest::rstest;
use rstest_reuse::{apply, template};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use test_support::prelude::*;

const NAME: &str = "stock";
const LOCK_KEY: &str = "{stock}:lh:value";
const HOUR: Duration = secs(3600);

#[template]
#[rstest]
#[case::standalone(Standalone::start())]
#[ignore = "long level"]
#[case::cluster(Cluster::start())]
fn deployments(#[case] servers: impl Topology) {}

#[derive(Debug, Default, PartialEq, Deserialize, Serialize)]
struct Stock {
    available: u32,
}

fn is_store(request: &Request) -> bool {
    request.runs("value/store")
}

/// Returns a string that is too long for a script.
fn long_text() -> String {
    "x".repeat(16 << 10)
}

fn value<T>(servers: &impl Topology) -> SharedValue<T> {
    client_with_long_timeouts(servers.builder()).shared_value(NAME)
}

/// Returns a handle that bypasses the proxy.
fn rival(servers: &impl Topology) -> SharedValue<u32> {
    servers.direct_client().shared_value(NAME)
}

fn stored(servers: &impl Topology) -> Option<String> {
    get(&mut servers.connection(), NAME)
}

fn increment(value: &SharedValue<u32>) -> Result<u32> {
    value.update(|count| {
        *count += 1;
        *count
    })
}

fn is_free<T>(value: &SharedValue<T>) -> bool {
    value.inspect().unwrap().state == LockState::Free
}

#[apply(deployments)]
fn value_is_json_at_its_name_in_the_namespace(servers: impl Topology) -> TestResult {
    let client = client_with_long_timeouts(servers.builder().namespace("shop"));
    for name in ["tea", "{tea}:green"] {
        let (stock, key) = (client.shared_value::<Stock>(name), format!("shop:{name}"));
        assert_eq!(stock.get()?, Stock::default());
        stock.update(|stock| stock.available += 3)?;
        let json: String = servers.node().query(&format!("GET {key}"));
        assert_eq!(json, r#"{"available":3}"#);
        assert_eq!(servers.node().query::<i64>(&format!("PTTL {key}")), -1);
        assert_eq!(stock.get()?, Stock { available: 3 });
        assert_eq!([stock.remove()?, stock.remove()?], [true, false]);
        assert_eq!(stock.get()?, Stock::default());
    }
    Ok(())
}

#[apply(deployments)]
fn concurrent_updates_are_serialized(servers: impl Topology) -> TestResult {
    let clients = [(); 2].map(|()| value::<u32>(&servers));
    for_each(0..6, |thread| {
        for _ in 0..20 {
            increment(&clients[thread % 2]).unwrap();
        }
    });
    assert_eq!(clients[0].get()?, 120);
    Ok(())
}

#[apply(deployments)]
fn every_write_waits_for_the_lock_and_no_read_does(servers: impl Topology) -> TestResult {
    let writes: [fn(SharedValue<u32>) -> Result<()>; 3] = [
        |value| increment(&value).map(drop),
        |value| value.set(&7),
        |value| value.remove().map(drop),
    ];
    let (value, holder) = (value::<u32>(&servers), rival(&servers));
    for (write, expected) in writes.into_iter().zip([3, 7, 0]) {
        holder.set(&1)?;
        let writer = holder.update(|count| {
            *count = 2;
            let waiter = value.clone();
            let writer = thread::spawn(move || write(waiter));
            eventually("it is queued", || {
                holder.inspect().unwrap().waiter_count == 1
            });
            assert_eq!(value.get().unwrap(), 1);
            assert_eq!(value.wait_while(|_| false).unwrap(), 1);
            writer
        })?;
        join_thread(writer)?;
        assert_eq!(value.get()?, expected);
    }
    Ok(())
}

#[apply(deployments)]
fn read_of_a_long_value_is_fenced(servers: impl Topology) {
    let (value, rival) = (value::<String>(&servers), rival(&servers));
    value.set(&long_text()).unwrap();
    let revoke = move |r: &Request| r.name() == "WATCH" && rival.force_unlock().unwrap();
    servers.proxy().once(revoke, Action::DelayReply(ms(0)));
    let result = value.update(|_| panic!("the closure saw an unfenced read"));
    assert_lost(result, LossReason::Revoked);
}

#[apply(deployments)]
fn write_is_fenced(servers: impl Topology) -> TestResult {
    let (value, rival) = (value::<u32>(&servers), rival(&servers));
    let result = value.update(|count| {
        assert!(rival.force_unlock().unwrap());
        on_other_thread(|| rival.set(&7)).unwrap();
        *count += 1;
    });
    assert_lost(result, LossReason::Revoked);
    assert_eq!(value.get()?, 7);
    Ok(())
}

#[apply(deployments)]
fn list_and_force_unlock_see_only_the_lock(servers: impl Topology) -> TestResult {
    let value = value::<u32>(&servers);
    let client = client_with_long_timeouts(servers.builder());
    // With an expiry, the data looks like another library's lock.
    value.clone().with_expiry(HOUR).set(&7)?;
    assert!(client.list("*")?.is_empty() && !value.force_unlock()?);
    value.update(|_| {
        assert!(servers.node().exists(LOCK_KEY));
        let [lock] = &client.list("*").unwrap()[..] else {
            panic!("expected one lock");
        };
        assert_eq!((&*lock.name, lock.kind), (NAME, LockKind::SharedValue));
        assert!(client.shared_value::<u32>(NAME).force_unlock().unwrap());
    })?;
    assert_eq!(value.get()?, 7);
    Ok(())
}

#[apply(deployments)]
fn write_preserves_the_expiry_unless_the_handle_sets_one(servers: impl Topology) -> TestResult {
    let value = value::<u32>(&servers);
    let expires_in = |expiry| (expiry - secs(600)..=expiry).contains(&servers.node().ttl(NAME));
    value.clone().with_expiry(HOUR).set(&1)?;
    increment(&value)?;
    assert!(expires_in(HOUR) && value.get()? == 2);
    value.set(&5)?;
    assert!(expires_in(HOUR));
    increment(&value.clone().with_expiry(2 * HOUR))?;
    assert!(expires_in(2 * HOUR) && value.get()? == 6);
    Ok(())
}

#[apply(deployments)]
fn value_that_expires_during_an_update_stays_expired(servers: impl Topology) -> TestResult {
    let value = value::<u32>(&servers);
    value.clone().with_expiry(HOUR).set(&1)?;
    value.update(|count| {
        servers.node().query::<()>("PEXPIRE stock 0");
        *count += 1;
    })?;
    assert_eq!(stored(&servers), None);
    Ok(())
}

#[apply(deployments)]
fn failing_or_panicking_closure_leaves_the_value_unchanged(servers: impl Topology) -> TestResult {
    let value = value::<u32>(&servers);
    value.set(&1)?;
    let failed: TestResult = value.try_update(|count| {
        *count = 2;
        Err("out of stock".into())
    });
    assert_eq!(failed.unwrap_err().to_string(), "out of stock");
    assert!(is_free(&value) && value.get()? == 1);

    let update = || {
        value.update(|count| {
            *count = 2;
            resume_unwind(Box::new(()))
        })
    };
    assert!(catch_unwind(AssertUnwindSafe(update)).is_err());
    assert!(is_free(&value) && value.get()? == 1);
    assert_eq!(increment(&value)?, 2);
    Ok(())
}

#[apply(deployments)]
fn only_a_change_is_written(servers: impl Topology) -> TestResult {
    let stock = value::<Stock>(&servers);
    stock.update(|_| ())?;
    assert_eq!(stored(&servers), None);

    let json = r#"{"origin":"Assam","available":3}"#;
    servers.node().query::<()>(&format!("SET stock {json}"));
    stock.update(|stock| stock.available = 3)?;
    assert_eq!(stored(&servers).unwrap(), json);
    stock.update(|stock| stock.available = 2)?;
    assert_eq!(
        stored(&servers).unwrap(),
        r#"{"origin":"Assam","available":2}"#
    );
    Ok(())
}

#[apply(deployments)]
fn value_that_could_not_be_read_back_is_rejected(servers: impl Topology) -> TestResult {
    let price = value::<f64>(&servers);
    price.set(&1.5)?;
    assert_err(price.update(|price| *price = f64::NAN), InvalidData);
    assert_err(price.set(&f64::INFINITY), InvalidData);
    let grid = value::<BTreeMap<(u8, u8), u8>>(&servers);
    assert_err(grid.set(&BTreeMap::from([((0, 0), 0)])), InvalidData);
    assert_eq!(price.get()?, 1.5);
    Ok(())
}

#[test]
fn standalone_hint_covers_a_path_that_is_not_utf8() {
    let path = PathBuf::from(OsStr::from_bytes(b"caf\xe9"));
    let error = assert_err(value(&Standalone::start()).set(&path), InvalidData);
    assert!(error.hint().unwrap().contains("UTF-8"), "{error:?}");
}

#[test]
fn standalone_hint_covers_a_skipped_field_without_a_default() {
    #[derive(Default, Serialize, Deserialize)]
    struct Account {
        password: String,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        roles: Vec<String>,
    }

    let account = Account {
        password: "s3cret".into(),
        roles: Vec::new(),
    };
    let error = assert_err(value(&Standalone::start()).set(&account), InvalidData);
    let hint = error.hint().unwrap();
    assert!(hint.contains("#[serde(default)]"), "{error:?}");
    assert!(!format!("{error:?}").contains("s3cret"), "{error:?}");
}

/// By default, serde_json parses some floats inexactly, so unrelated updates would change them.
/// Returns arrays and objects in turn, nested `depth` levels deep.
fn nested(depth: usize) -> Value {
    (0..depth).fold(Value::Null, |inner, level| {
        if level % 2 == 0 {
            Value::Array(vec![inner])
        } else {
            Value::Object([("a".into(), inner)].into_iter().collect())
        }
    })
}

#[test]
fn standalone_deepest_value_that_can_be_parsed_is_accepted() -> TestResult {
    let server = Standalone::start();
    let tree = value::<Value>(&server);
    tree.set(&nested(127))?;
    assert_eq!(tree.get()?, nested(127));
    // Siblings do not add up.
    let wide = Value::Array(vec![nested(126); 10]);
    tree.update(|tree| *tree = wide.clone())?;
    assert_eq!(tree.get()?, wide);
    Ok(())
}

#[rstest]
fn standalone_value_that_is_too_deep_is_rejected(#[values(128, 512, 100_000)] depth: usize) {
    let server = Standalone::start();
    let tree = value::<Value>(&server);
    let deep = ManuallyDrop::new(nested(depth));
    let rejected_set = tree.set(&deep);
    assert!(server.proxy.commands().is_empty());
    for result in [rejected_set, tree.update(|tree| *tree = nested(depth))] {
        let message = assert_err(result, InvalidData).to_string();
        assert!(message.contains("more than 127 levels"), "{message}");
    }
    assert_eq!(stored(&server), None);
    assert!(is_free(&tree));
}

#[test]
fn standalone_rejected_value_is_dropped_if_that_is_safe() {
    #[derive(Default, Deserialize, Serialize)]
    struct Tracked {
        tree: Value,
        #[serde(skip)]
        _token: Arc<()>,
    }

    let server = Standalone::start();
    let token = Arc::new(());
    let tracked = Tracked {
        tree: nested(511),
        _token: token.clone(),
    };
    let result = value(&server).update(|value| *value = tracked);
    assert_err(result, InvalidData);
    assert_eq!(Arc::strong_count(&token), 1);
}

/// The process has no room for the JSON, so the check must not build it.
#[cfg(target_os = "linux")]
#[test]
#[ignore = "takes a core for a minute"]
fn serial_alone_value_that_is_too_large_is_rejected_under_a_memory_limit() {
    use rustix::process::{Resource, getrlimit, setrlimit};

    isolated(|| -> TestResult {
        let server = Standalone::start();
        let text = value::<String>(&server);
        text.set(&"small".into())?;
        // The quotes make this one byte too long.
        let large = "x".repeat((512 << 20) - 1);

        let status = std::fs::read_to_string("/proc/self/status")?;
        let mut words = status.split_once("VmSize:").unwrap().1.split_whitespace();
        let used_kb: u64 = words.next().unwrap().parse()?;
        let mut limit = getrlimit(Resource::As);
        limit.current = Some((used_kb << 10) + (400 << 20));
        setrlimit(Resource::As, limit)?;

        let sent = server.proxy.commands().len();
        let message = assert_err(text.set(&large), InvalidData).to_string();
        assert!(message.contains("larger than 512 MiB"), "{message}");
        assert_eq!(server.proxy.commands().len(), sent);
        assert_eq!(text.get()?, "small");
        Ok(())
    });
}

#[test]
fn standalone_floats_are_read_back_exactly() -> TestResult {
    let servers = Standalone::start();
    let floats: Vec<f64> = (1..1000).map(|n| f64::from(n).sqrt().recip()).collect();
    value(&servers).set(&floats)?;
    assert_eq!(value::<Vec<f64>>(&servers).get()?, floats);
    Ok(())
}

#[apply(deployments)]
fn unparsable_data_is_an_error_until_it_is_repaired(servers: impl Topology) -> TestResult {
    let (stock, node) = (value::<Stock>(&servers), servers.node());
    let dump = || node.query::<Vec<u8>>("DUMP stock");
    for (corrupt, kind) in [
        ("SET stock s3cret", InvalidData),
        (r#"SET stock {"available":"s3cret"}"#, InvalidData),
        ("HSET stock available s3cret", KeyConflict),
    ] {
        node.query::<()>(corrupt);
        let before = dump();
        for result in [
            stock.get(),
            stock.wait_while(|_| true),
            stock.update(|_| panic!("the closure was called")),
        ] {
            let error = assert_err(result, kind);
            assert!(!error.is_indeterminate() && !format!("{error:?}").contains("s3cret"));
        }
        assert!(is_free(&stock) && dump() == before);

        assert!(stock.remove()?);
        node.query::<()>(corrupt);
        stock.set(&Stock { available: 1 })?;
        assert_eq!(stock.get()?.available, 1);
        assert!(stock.remove()?);
    }
    Ok(())
}

#[apply(deployments)]
fn confirmed_write_succeeds_although_the_release_fails(servers: impl Topology) -> TestResult {
    let client = client_with_long_timeouts(servers.builder());
    let value = client.shared_value(NAME);
    servers.proxy().once(is_release, reply_with("-ERR broken"));
    value.set(&long_text())?;
    assert_eq!(
        (client.metrics().release_errors, value.get()?),
        (1, long_text())
    );
    Ok(())
}

#[apply(deployments)]
fn indeterminate_long_write_is_reported_and_not_retried(servers: impl Topology) -> TestResult {
    let value = value::<String>(&servers);
    value.set(&String::new())?;
    for (fault, expected) in [
        (Action::DisconnectBeforeRequest, String::new()),
        (Action::DisconnectBeforeReply, long_text()),
    ] {
        let result = value.update(|text| {
            *text += &long_text();
            servers.proxy().once(named("EXEC"), fault);
        });
        let error = assert_err(result, Indeterminate);
        assert!(!error.is_retryable(), "{error:?}");
        assert_eq!(value.update(|text| text.clone())?, expected);
    }
    Ok(())
}

#[apply(deployments)]
fn interrupted_read_is_retried(servers: impl Topology) -> TestResult {
    let value = value::<String>(&servers);
    value.set(&long_text())?;
    let fault = servers
        .proxy()
        .once(named("EXEC"), Action::DisconnectBeforeReply);
    assert_eq!(value.update(|text| text.clone())?, long_text());
    assert_eq!(fault.hits(), 1);
    Ok(())
}

#[apply(deployments)]
fn update_can_time_out_and_detects_nesting(servers: impl Topology) -> TestResult {
    let value = value::<u32>(&servers);
    value.update(|_| {
        assert_err(increment(&value), Deadlock);
        on_other_thread(|| {
            assert_err(value.update_with(Wait::immediate(), |n| *n = 1), WouldBlock);
            assert_err(value.update_with(ms(50), |n| *n = 2), TimedOut);
            assert_err(value.try_update_with(ms(50), |_| Ok(())), TimedOut);
        });
    })?;
    assert_eq!(value.update_with(TIMEOUT, |n| std::mem::replace(n, 3))?, 0);
    assert_eq!(value.get()?, 3);
    Ok(())
}

#[apply(deployments)]
fn wait_while_polls_through_an_outage_until_the_value_changes(
    servers: impl Topology,
) -> TestResult {
    let (value, rival) = (value::<u32>(&servers), rival(&servers));
    let outage = servers
        .proxy()
        .rule(named("GET"), loading_error(), Times::N(3));
    let mut seen = Vec::new();
    let last = value.wait_while(|count| {
        seen.push(*count);
        rival.set(&(count + 1)).unwrap();
        *count < 2
    })?;
    assert_eq!((last, seen, outage.hits()), (2, vec![0, 1, 2], 3));
    Ok(())
}

#[apply(deployments)]
fn wait_while_backs_off_until_it_times_out_or_is_cancelled(servers: impl Topology) -> TestResult {
    let value = value::<u32>(&servers);
    assert_err(
        value.wait_while_with(Wait::immediate(), |_| true),
        WouldBlock,
    );

    let (start, mut polls) = (Instant::now(), 0);
    let result = value.wait_while_with(secs(1), |_| {
        polls += 1;
        true
    });
    assert_err(result, TimedOut);
    assert!(start.elapsed() >= secs(1));
    // Polls that took no time would start at 0, 5, 10, 20, 40, 80, 160, 320, 640 and 1,000 ms.
    // Any latency only makes them rarer.
    assert!(polls <= 10, "{polls} polls");
    let deadline = Instant::now() + secs(1);
    value
        .wait_while_with(deadline, |_| Instant::now() < deadline)
        .unwrap();

    let stop = CancellationToken::new();
    let result = value.wait_while_with(Wait::default().cancelled_by(&stop), |_| {
        stop.cancel();
        true
    });
    assert_err(result, Cancelled);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn standalone_wait_while_gives_up_after_a_long_outage() {
    let servers = Standalone::start();
    let value = value::<u32>(&servers).with_options(LockOptions::new().ttl(secs(1)));
    servers.proxy.partition();
    let (elapsed, result) = timed(|| value.wait_while(|_| true));
    assert_err(result, Unavailable);
    assert_in_time(elapsed, secs(5), "the wait");
}

#[test]
fn standalone_mutex_of_the_same_name_is_a_key_conflict() -> TestResult {
    let servers = Standalone::start();
    let guard = servers.client().mutex(NAME).lock()?;
    let value = value::<u32>(&servers);
    for result in [
        value.get().map(drop),
        increment(&value).map(drop),
        value.set(&1),
        self::value(&servers).set(&long_text()),
        value.remove().map(drop),
    ] {
        let error = assert_err(result, ErrorKind::KeyConflict);
        assert!(error.to_string().contains("mutex"), "{error}");
    }
    Ok(guard.unlock()?)
}

#[test]
fn standalone_mutex_that_is_locked_during_a_set_survives() {
    let servers = Standalone::start();
    let server = servers.server.clone();
    let lock = format!("SET {NAME} {} PX 60000", uuid::Uuid::new_v4().simple());
    let lock = move |request: &Request| is_store(request) && server.query(&lock);
    servers.proxy.once(lock, Action::DelayReply(ms(0)));
    assert_err(value::<u32>(&servers).set(&1), KeyConflict);
}

#[test]
fn standalone_disabled_command_is_not_a_key_conflict() -> TestResult {
    let server = Server::start_with(["--rename-command", "PTTL", ""])?;
    let value = server.client().shared_value::<u32>(NAME);
    let error = assert_err(increment(&value), Command);
    assert!(error.to_string().contains("PTTL"), "{error}");
    Ok(())
}

#[test]
#[ignore = "long level"]
fn standalone_write_does_not_download_the_old_value() -> TestResult {
    const SIZE: usize = 1 << 20;
    let servers = Standalone::start();
    let value = value::<String>(&servers).with_expiry(HOUR);
    let large = "x".repeat(SIZE);
    value.set(&large)?;
    value.set(&large)?;
    assert!(value.remove()?);
    let stats: redis::InfoDict = servers.query("INFO stats");
    let sent: usize = stats.get("total_net_output_bytes").unwrap();
    assert!(sent < SIZE / 10, "the server sent {sent} bytes");
    Ok(())
}

#[test]
fn standalone_uuid_without_a_ttl_is_data_that_can_be_repaired() -> TestResult {
    let servers = Standalone::start();
    let value = value::<u32>(&servers);
    let corrupt = || servers.query::<()>("SET stock 67e55044-10b1-426f-9247-bb680e5fe0c8");
    corrupt();
    value.set(&7)?;
    assert_eq!(value.get()?, 7);
    corrupt();
    assert_err(increment(&value), InvalidData);
    assert!(value.get().unwrap_err().hint().unwrap().contains("set()"));
    assert!(value.remove()?);
    Ok(())
}

#[test]
fn standalone_outside_writer_causes_no_retry() -> TestResult {
    let servers = Standalone::start();
    let server = servers.server.clone();
    let interfere = move |r: &Request| named("EXEC")(r) && server.query("SET stock 1");
    servers.proxy.once(interfere, Action::DelayReply(ms(0)));
    let value = value(&servers);
    value.set(&long_text())?;
    assert_eq!(servers.proxy.count(named("EXEC")), 1);
    assert_eq!(value.get()?, long_text());
    Ok(())
}

#[rstest]
#[case::longest_in_a_script((16 << 10) - 2, [2, 2, 2])]
#[case::long((16 << 10) - 1, [4, 4, 2])]
fn standalone_round_trips_of_set_update_and_remove(
    #[case] len: usize,
    #[case] expected: [usize; 3],
) {
    let servers = Standalone::start();
    let client = client_with_long_timeouts(servers.builder().pool_size(1));
    leasehold::testing::stop_aging(&client);
    let value = client.shared_value(NAME).with_expiry(HOUR);
    let count = |call: &dyn Fn() -> Result<()>| {
        servers.proxy.reset_counts();
        call().unwrap();
        servers.proxy.round_trips()
    };
    let count_each = || {
        let set = count(&|| value.set(&"a".repeat(len)));
        let update = count(&|| value.update(|text| *text = "b".repeat(len)));
        // A transaction saves a round trip only if no `INFO` is due.
        let has_sent = |name| servers.proxy.count(named(name)) > 0;
        let has_missed = has_sent("WATCH") && has_sent("INFO");
        let remove = count(&|| value.remove().map(drop));
        (!has_missed).then_some([set, update, remove])
    };
    let round_trips = repeat_if_missed("a write without `INFO`", || {
        // A connection that has been idle for a second costs a `PING`.
        repeat_if_stalled(ms(200), || {
            count_each();
            count_each()
        })
    });
    assert_eq!(round_trips, expected);
}

#[test]
fn standalone_get_rides_out_a_freeze() -> TestResult {
    let servers = Standalone::start();
    rival(&servers).set(&7)?;
    let client = servers.builder().io_timeout(ms(300)).build()?;
    servers.server.pause()?;
    let reader = thread::spawn(move || client.shared_value::<u32>(NAME).get());
    eventually("the read is retried", || {
        servers.proxy.count(named("GET")) >= 3 || reader.is_finished()
    });
    servers.server.resume()?;
    assert_eq!(join_thread(reader)?, 7);
    Ok(())
}

#[test]
fn standalone_get_with_retries_only_until_its_wait_ends() -> TestResult {
    let servers = Standalone::start();
    let value = value::<u32>(&servers);
    value.set(&7)?;
    let outage = servers.proxy.always(named("GET"), loading_error());
    assert_err(value.get_with(Wait::immediate()), Unavailable);
    assert_eq!(outage.hits(), 1);

    let (elapsed, result) = timed(|| value.get_with(secs(1)));
    assert_err(result, Unavailable);
    assert_in_time(elapsed, secs(1), "the read");

    let token = CancellationToken::new();
    token.cancel();
    let cancelled = || Wait::default().cancelled_by(&token);
    assert_err(value.get_with(cancelled()), Cancelled);
    outage.remove();
    assert_eq!(value.get_with(cancelled())?, 7);
    Ok(())
}

#[test]
fn standalone_get_counts_max_wait_from_its_start() -> TestResult {
    let servers = Standalone::start();
    let client = client_with_long_timeouts(servers.builder().max_wait(secs(1)));
    servers.server.pause()?;
    let result = within(secs(1 + 1), || client.shared_value::<u32>(NAME).get());
    assert_err(result, Unavailable);
    Ok(())
}

#[test]
fn standalone_cancelled_client_can_get_but_does_not_retry() -> TestResult {
    let servers = Standalone::start();
    let token = CancellationToken::new();
    let client = client_with_long_timeouts(servers.builder().cancelled_by(&token));
    let value = client.shared_value::<u32>(NAME);
    token.cancel();
    assert_eq!(value.get()?, 0);
    servers.proxy.partition();
    assert_err(value.get(), Cancelled);
    Ok(())
}

#[test]
fn standalone_invalid_name_or_expiry_is_rejected_before_anything_is_sent() {
    let servers = Standalone::start();
    let unnamed = servers.client().shared_value("");
    assert_err(unnamed.get(), InvalidName);
    assert_err(increment(&unnamed), InvalidName);
    let fleeting = value(&servers).with_expiry(ms(1));
    let error = assert_err(fleeting.set(&1), InvalidOptions);
    assert!(error.to_string().contains("expiry: "), "{error}");
    assert!(servers.proxy.commands().is_empty());
}

#[test]
#[ignore = "long level"]
fn replicated_write_without_an_acknowledgment_is_indeterminate() -> TestResult {
    let servers = Replicated::start();
    // The write keeps asking for the rest of its lease.
    let client = servers.builder().ttl(secs(3)).build()?;
    let value = client.shared_value::<u32>(NAME);
    let result = value.update(|count| {
        *count += 1;
        servers.proxy().always(named("WAIT"), reply_with(":0"));
    });
    let error = assert_err(result, Replication);
    assert!(error.is_indeterminate(), "{error:?}");
    assert_eq!(value.get()?, 1);
    Ok(())
}

#[test]
fn cluster_get_follows_a_migrating_value() -> TestResult {
    let cluster = ClusterFixture::start(2, 0);
    let (name, client) = (cluster.name_on(NAME, 0), cluster.builder().build()?);
    let (value, slot) = (client.shared_value(&name), cluster.slot(&name));
    value.set(&7)?;
    cluster.begin_migration(slot, 0, 1);
    cluster.migrate_key(&name, 0, 1);
    assert_eq!(value.get()?, 7);
    cluster.migrate_key(&format!("{{{name}}}:lh:value:record"), 0, 1);
    cluster.finish_migration(slot, 1);
    assert_eq!((value.get()?, increment(&value)?), (7, 8));
    Ok(())
}

#[test]
fn redlock_is_unsupported() {
    let servers = Redlock::start();
    let value = value::<u32>(&servers);
    assert_err(increment(&value), Unsupported);
    assert_err(value.set(&1), Unsupported);
    assert_err(value.remove(), Unsupported);
    assert_err(value.get(), Unsupported);
    assert_err(value.wait_while(|_| true), Unsupported);
    assert!(servers.proxy().commands().is_empty());
}
