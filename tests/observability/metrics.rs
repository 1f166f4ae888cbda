//! Counters, and the names under which the `metrics` feature exports them.

use std::collections::{BTreeMap, BTreeSet};

use crossbeam_channel::unbounded;
use leasehold::telemetry::{Event, EventKind};
use metrics_exporter_prometheus::PrometheusBuilder;
use test_support::prelude::*;

/// Returns the failures of `client` that were busy, timed out, cancelled, unavailable or other.
fn failures(client: &Client) -> [u64; 5] {
    let failures = client.metrics().acquire_failures;
    [
        failures.busy,
        failures.timed_out,
        failures.cancelled,
        failures.unavailable,
        failures.other,
    ]
}

fn cancelled() -> Wait {
    let token = CancellationToken::new();
    token.cancel();
    Wait::default().cancelled_by(&token)
}

#[test]
#[ignore = "long level"]
fn failed_acquires_are_counted_by_reason() {
    for_each(LockType::ALL, |kind| {
        let servers = Standalone::start();
        let client = client_with_long_timeouts(servers.builder());
        let lock = kind.of(&client, "job");
        let rival = kind.conflicting().of(&servers.direct_client(), "job");
        let holder = rival.hold_in_background();
        assert!(lock.try_lock().is_err());
        assert_eq!(failures(&client), [1, 0, 0, 0, 0]);
        assert!(lock.try_lock_for(Duration::ZERO).is_err());
        assert_eq!(failures(&client), [1, 1, 0, 0, 0]);
        assert!(lock.acquire(AcquireMethod::With(cancelled())).is_err());
        assert_eq!(failures(&client), [1, 1, 1, 0, 0]);
        holder.unlock().unwrap();

        let node = servers.node();
        node.query::<()>(&format!("LPUSH {} data", kind.key("job")));
        assert_err(lock.lock(), ErrorKind::KeyConflict);
        assert_eq!(failures(&client), [1, 1, 1, 0, 1]);
        // However often it retries, a call fails once.
        node.server.kill().unwrap();
        assert!(lock.try_lock_for(ms(200)).is_err());
        assert_eq!(failures(&client), [1, 1, 1, 1, 1]);
        assert_eq!(client.metrics().acquired, 0);
    });
}

#[test]
fn failed_multi_mutex_without_a_quorum_is_counted_once() {
    let client = RedlockFixture::quarantined(3).client();
    assert!(client.multi_mutex(["a", "b"]).try_lock().is_err());
    assert_eq!(failures(&client), [0, 0, 0, 1, 0]);
}

#[test]
fn failed_acquire_is_an_event_with_its_error_and_wait_time() -> TestResult {
    let server = Server::start()?;
    let (sender, events) = unbounded();
    let observer = move |event: &Event| drop(sender.send(event.clone()));
    let client = Client::builder().url(server.url()).observer(observer);
    let client = client_with_long_timeouts(client);
    let _holder = LockType::Mutex.of(&client, "job").hold_in_background();
    assert!(events.recv_timeout(TIMEOUT)?.fencing_token().is_some());

    let (elapsed, result) = timed(|| client.mutex("job").try_lock_for(ms(100)));
    let returned = assert_err(result, ErrorKind::TimedOut);
    let event = events.recv_timeout(TIMEOUT)?;
    assert_eq!((event.name(), event.fencing_token()), ("job", None));
    let EventKind::AcquireFailed { waited, error, .. } = event.kind() else {
        panic!("unexpected event: {event:?}");
    };
    assert!((ms(100)..=elapsed).contains(waited), "{waited:?}");
    assert_eq!(error.to_string(), returned.to_string());
    Ok(())
}

/// Parses Prometheus's text format, omitting quantiles.
fn samples(text: &str) -> BTreeMap<String, f64> {
    let lines = text.lines();
    lines
        .filter(|line| line.starts_with("leasehold") && !line.contains("quantile"))
        .map(|line| line.split_once(' ').unwrap())
        .map(|(name, value)| (name.to_owned(), value.parse().unwrap()))
        .collect()
}

/// Makes every counter nonzero, and as many as practical distinct, to expose swapped names.
fn cause_every_event(redis: &ProxiedServer, client: &Client) -> TestResult {
    let mutex = client.mutex("job");
    for _ in 0..2 {
        let guard = mutex.lock()?;
        redis.query::<()>("DEL job");
        assert_err(guard.unlock(), ErrorKind::Lost);
    }
    for _ in 0..3 {
        let guard = mutex.lock()?;
        let denied = Action::ReplaceReply("-NOPERM no\r\n".into());
        redis.proxy.once(|r| r.runs("release"), denied);
        assert!(guard.unlock().is_err());
        redis.query::<()>("DEL job");
    }
    let fixed = client
        .mutex("fixed")
        .with_options(fixed_lease(secs(1)))
        .lock()?;
    for _ in 0..4 {
        fixed.lease().report_stale_write();
        leasehold::testing::lose(mutex.lock()?.lease());
        redis.query::<()>("DEL job");
    }
    redis.proxy.once(is_renewal, loading_error());
    let renewed = client.mutex("renewed").with_ttl(secs(6)).lock()?;
    wait_for_renewals(client, 2);
    renewed.unlock()?;
    wait_until_ended(fixed.lease());

    set_foreign_lock(&mut redis.connection(), "job", secs(60));
    redis.query::<()>("LPUSH list data");
    assert!(client.mutex("list").lock().is_err());
    (0..2).for_each(|_| assert!(mutex.lock_with(cancelled()).is_err()));
    (0..3).for_each(|_| assert!(mutex.try_lock_for(Duration::ZERO).is_err()));
    (0..4).for_each(|_| assert!(mutex.try_lock().is_err()));
    for _ in 0..5 {
        redis.proxy.once(is_acquire, loading_error());
        assert!(mutex.try_lock().is_err());
    }
    let waiter = thread::spawn(move || mutex.lock()?.unlock());
    eventually("the waiter is queued", || redis.exists("{job}:lh:queue"));
    redis.query::<()>("DEL job");
    Ok(join_thread(waiter)?)
}

#[test]
fn every_metric_is_exported_under_its_documented_name() {
    isolated(|| -> TestResult {
        let exporter = PrometheusBuilder::new().install_recorder()?;
        let exported = || samples(&exporter.render());
        let redis = ProxiedServer::start();
        let (_unblock, blocked) = unbounded::<()>();
        let observer = move |_: &Event| _ = blocked.recv();
        let client = client_with_long_timeouts(redis.builder().observer(observer));
        let initial = exported();
        cause_every_event(&redis, &client)?;
        // Overflows the blocked observer's buffer.
        for _ in 0..4096 {
            assert!(client.mutex("job").lock_with(cancelled()).is_err());
        }

        let metrics = client.metrics();
        let [busy, timed_out, cancelled, unavailable, other] = failures(&client);
        assert_eq!(failures(&client), [4, 3, 4098, 5, 1]);
        let mut counters = BTreeMap::new();
        for (name, value) in [
            ("leasehold_acquired_total", metrics.acquired),
            ("leasehold_contended_total", metrics.contended),
            ("leasehold_renewals_total", metrics.renewals),
            ("leasehold_renewal_failures_total", metrics.renewal_failures),
            ("leasehold_lost_total", metrics.lost),
            ("leasehold_releases_refused_total", metrics.releases_refused),
            ("leasehold_release_errors_total", metrics.release_errors),
            ("leasehold_overrun_leases_total", metrics.overrun_leases),
            ("leasehold_stale_writes_rejected_total", 4),
            ("leasehold_events_dropped_total", metrics.events_dropped),
        ] {
            assert!(value > 0, "{name}");
            counters.insert(name.to_owned(), value as f64);
        }
        let mut histograms = BTreeMap::from([
            (
                "leasehold_wait_seconds_count".into(),
                metrics.acquired as f64,
            ),
            ("leasehold_hold_seconds_count".into(), 2.0),
        ]);
        for (reason, value) in [
            ("busy", busy),
            ("timed_out", timed_out),
            ("cancelled", cancelled),
            ("unavailable", unavailable),
            ("other", other),
        ] {
            let (label, value) = (format!("{{reason=\"{reason}\"}}"), value as f64);
            counters.insert(format!("leasehold_acquire_failures_total{label}"), value);
            histograms.insert(format!("leasehold_failed_wait_seconds_count{label}"), value);
        }

        // Counters start at zero, so that an alert on their rate sees the first increment.
        let zeros = counters.keys().map(|name| (name.clone(), 0.0));
        assert_eq!(initial, zeros.collect());
        // The watchdog's events are exported by another thread.
        let expected: BTreeMap<_, _> = counters.into_iter().chain(histograms).collect();
        let start = Instant::now();
        loop {
            let mut exported = exported();
            exported.retain(|name, _| !name.contains("_sum"));
            if exported == expected {
                break;
            }
            assert!(start.elapsed() < TIMEOUT, "{exported:#?}\n{expected:#?}");
            thread::sleep(ms(20));
        }

        let family = |name: &'_ String| name.split('{').next().unwrap().replace("_count", "");
        let families: BTreeSet<_> = expected.keys().map(family).collect();
        let guide = include_str!("../../src/guide/runbooks.md");
        let words = guide.split(|c: char| !c.is_ascii_lowercase() && c != '_');
        let alerts: Vec<_> = words.filter(|w| w.starts_with("leasehold_")).collect();
        assert!(alerts.contains(&"leasehold_acquire_failures_total"));
        for name in alerts {
            assert!(families.contains(name), "the guide uses {name}");
        }
        Ok(())
    });
}

#[test]
fn unfinished_work_is_not_counted_as_a_lost_lock() {
    isolated(|| -> TestResult {
        let exporter = PrometheusBuilder::new().install_recorder()?;
        let server = Server::start()?;
        let client = server.client();
        let lost = || {
            assert!(client.flush(TIMEOUT));
            let exported = samples(&exporter.render())["leasehold_lost_total"];
            (client.metrics().lost, exported)
        };
        let mutex = client.mutex("job");
        let failed: TestResult = mutex.lock()?.run(|_| Err("no database".into()));
        assert!(failed.is_err());
        assert_eq!(lost(), (0, 0.0));
        mutex.lock()?.lease().abandon();
        assert_eq!(lost(), (0, 0.0));
        leasehold::testing::lose(mutex.lock()?.lease());
        assert_eq!(lost(), (1, 1.0));
        Ok(())
    });
}
