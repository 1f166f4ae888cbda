//! What the client logs, and its isolation from a logger that panics or blocks.

use std::panic::resume_unwind;

use leasehold::Batch;
use log::Level::{self, Debug, Info, Warn};
use parking_lot::Mutex;
use rstest::rstest;
use test_support::prelude::*;

#[derive(Debug)]
struct Entry {
    level: Level,
    message: String,
    name: Option<String>,
    token: Option<String>,
}

static LOG: Mutex<Vec<Entry>> = Mutex::new(Vec::new());

/// Records each message, and then passes it to a hook.
struct Logger(fn(&str));

impl log::Log for Logger {
    fn enabled(&self, metadata: &log::Metadata<'_>) -> bool {
        metadata.target() == "leasehold"
    }

    fn log(&self, record: &log::Record<'_>) {
        if self.enabled(record.metadata()) {
            let field = |key: &str| record.key_values().get(key.into()).map(|v| v.to_string());
            LOG.lock().push(Entry {
                level: record.level(),
                message: record.args().to_string(),
                name: field("name"),
                token: field("fencing_token"),
            });
            self.0(&record.args().to_string());
        }
    }

    fn flush(&self) {}
}

fn with_logger(hook: fn(&str), test: impl FnOnce(&ProxiedServer, Client) -> TestResult) {
    isolated(|| {
        log::set_logger(Box::leak(Box::new(Logger(hook)))).unwrap();
        log::set_max_level(log::LevelFilter::Trace);
        let redis = ProxiedServer::start();
        test(&redis, redis.client_with_ttl(secs(9)))
    });
}

fn always_panic(_: &str) {
    resume_unwind(Box::new(()));
}

fn block_on_renewal_failure(message: &str) {
    if message.contains("was not renewed") {
        thread::sleep(Duration::MAX);
    }
}

fn logged(text: &str) -> usize {
    let log = LOG.lock();
    log.iter().filter(|e| e.message.contains(text)).count()
}

#[track_caller]
fn assert_levels(lease: &Lease, expected: [Level; 2]) {
    let name = format!("{:?}", lease.name());
    eventually("both messages are logged", || logged(&name) >= 2);
    let mut levels = Vec::new();
    for entry in LOG.lock().iter().filter(|e| e.message.contains(&name)) {
        assert_eq!(entry.name.as_deref(), Some(lease.name()));
        assert_eq!(entry.token, Some(lease.fencing_token().to_string()));
        levels.push(entry.level);
    }
    assert_eq!(levels, expected);
}

#[test]
#[ignore = "long level"]
fn events_are_logged_once_with_name_and_fencing_token() {
    let no_hook = |_: &str| ();
    with_logger(no_hook, |redis, client| {
        let lease = client.mutex("released").lock()?.lease().clone();
        assert_levels(&lease, [Debug, Debug]);

        let guard = client
            .mutex("expired")
            .with_options(fixed_lease(secs(2)))
            .lock()?;
        let expired = guard.lease().clone();
        assert_levels(&expired, [Debug, Warn]);
        assert!(guard.check().is_err() && guard.lease().verify().is_err());
        drop(guard);

        let guard = client.mutex("revoked").lock()?;
        let lease = guard.lease().clone();
        redis.query::<()>("DEL revoked");
        drop(guard);
        assert_levels(&lease, [Debug, Warn]);

        let guard = client.mutex("given-up").lock()?;
        guard.lease().abandon();
        assert_levels(guard.lease(), [Debug, Info]);
        drop(guard);

        redis.proxy.once(is_renewal, loading_error());
        assert_levels(client.mutex("retried").lock()?.lease(), [Debug, Warn]);
        assert_levels(&expired, [Debug, Warn]);

        let denied = redis.builder_as("", "s3cret").build()?.mutex("job").lock();
        assert_eq!(error_kind(denied), Some(ErrorKind::AccessDenied));
        assert!(!format!("{:?}", LOG.lock()).contains("s3cret"));
        Ok(())
    });
}

#[test]
fn missed_occurrence_is_a_warning() {
    let no_hook = |_: &str| ();
    with_logger(no_hook, |_, client| {
        let job = client.job("job");
        let _stuck = job.begin(Wait::default())?.unwrap().into_sendable();
        let now = std::time::SystemTime::now();
        let late = job.for_occurrence(now - secs(3600), now + ms(100));
        assert_err(late.begin(Wait::default()), ErrorKind::Missed);

        let log = LOG.lock();
        let missed = log.iter().filter(|e| e.message.contains("missed"));
        let levels: Vec<_> = missed.map(|entry| entry.level).collect();
        assert_eq!(levels, [Warn]);
        Ok(())
    });
}

#[test]
fn failed_acquire_is_a_warning_unless_it_is_routine() {
    let no_hook = |_: &str| ();
    with_logger(no_hook, |redis, client| {
        set_foreign_lock(&mut redis.connection(), "job", secs(60));
        let (mutex, cancelled) = (client.mutex("job"), CancellationToken::new());
        cancelled.cancel();
        mutex.try_lock().unwrap_err();
        let wait = Wait::default().cancelled_by(&cancelled);
        mutex.lock_with(wait).unwrap_err();
        mutex.try_lock_for(Duration::ZERO).unwrap_err();
        redis.server.kill()?;
        mutex.try_lock().unwrap_err();

        let log = LOG.lock();
        let failures = log.iter().filter(|e| e.name.as_deref() == Some("job"));
        let failures: Vec<_> = failures.collect();
        let levels: Vec<_> = failures.iter().map(|entry| entry.level).collect();
        assert_eq!(levels, [Debug, Debug, Info, Warn]);
        for entry in failures {
            assert!(entry.message.starts_with("failed to acquire lock \"job\""));
            assert_eq!(entry.token, None);
        }
        Ok(())
    });
}

#[test]
fn outage_causes_one_warning_however_many_calls_retry() {
    let no_hook = |_: &str| ();
    with_logger(no_hook, |redis, client| {
        let outage = redis.proxy.always(is_acquire, loading_error());
        let waiters = [0, 1, 2, 3].map(|i| {
            let mutex = client.mutex(format!("a{i}"));
            thread::spawn(move || mutex.lock_with(Wait::forever()).map(drop))
        });
        let retries = |i| logged(&format!("retrying lock \"a{i}\""));
        eventually("every call retries", || (0..4).all(|i| retries(i) >= 3));
        outage.remove();
        waiters.into_iter().try_for_each(join_thread)?;

        let log = LOG.lock();
        let warnings = Vec::from_iter(log.iter().filter(|entry| entry.level == Warn));
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[0].message.contains("LOADING"), "{warnings:?}");
        Ok(())
    });
}

#[test]
#[ignore = "long level"]
fn healthy_batch_logs_nothing_at_info_level() {
    let no_hook = |_: &str| ();
    with_logger(no_hook, |redis, _| {
        let client = client_with_long_timeouts(Client::builder().url(redis.server.url()));
        for_each(0..16, |worker| {
            for item in (worker..2000).step_by(16) {
                let guard = client.mutex(format!("item:{item}")).lock().unwrap();
                guard.unlock().unwrap();
            }
        });
        assert_eq!(logged("released lock"), 2000);
        let log = LOG.lock();
        let loud: Vec<_> = log.iter().filter(|entry| entry.level <= Info).collect();
        assert!(loud.is_empty(), "{loud:?}");
        Ok(())
    });
}

#[test]
#[ignore = "long level"]
fn batch_logs_an_outage_once_and_throttles_its_failures() {
    let no_hook = |_: &str| ();
    with_logger(no_hook, |redis, _| {
        let client = client_with_long_timeouts(redis.builder());
        redis.proxy.rule(is_acquire, Action::Reject, Times::N(12));
        let result = Batch::new(0..150, |item| client.job(format!("item:{item}")))
            .with_threads(4)
            .with_retry_delays([ms(1)])
            .run(|_, _| Err("the service\nis down"));
        assert_err(result, ErrorKind::Exhausted);

        let log = LOG.lock();
        let loud = log.iter().filter(|entry| entry.level <= Info);
        let loud: Vec<_> = loud.map(|entry| entry.message.as_str()).collect();
        let count = |text| loud.iter().filter(|line| line.contains(text)).count();
        assert_eq!(count("will be retried: the service\\nis down"), 100);
        assert_eq!(count("was given up: the service\\nis down"), 100);
        assert_eq!(count("retrying job"), 1);
        assert_eq!(loud.len(), 201, "{loud:?}");
        Ok(())
    });
}

#[test]
fn batch_logs_a_long_wait_for_another_host() {
    let no_hook = |_: &str| ();
    with_logger(no_hook, |redis, client| {
        let other = client_with_long_timeouts(redis.builder());
        let run = other.job("a").begin(TIMEOUT)?.unwrap();
        let batch = thread::spawn(move || {
            Batch::new(["a", "b"], |name| client.job(name)).run(|_, run| run.check())
        });
        eventually("the wait is logged", || {
            logged("waiting for job \"a\": held by") == 1
        });
        run.complete()?;
        Ok(join_thread(batch)?)
    });
}

#[test]
fn waiting_is_logged_once_per_name_but_always_observed() {
    let no_hook = |_: &str| ();
    with_logger(no_hook, |redis, holder| {
        let (sender, observed) = crossbeam_channel::unbounded();
        let client = redis.builder().observer(move |event| {
            if event.to_string().starts_with("waiting") {
                let _ = sender.send(());
            }
        });
        let client = client_with_long_timeouts(client);
        let guard = holder.multi_mutex(["a", "b"]).lock()?;
        let waiters = ["a", "a", "a", "b"].map(|name| {
            let mutex = client.fair_mutex(name);
            thread::spawn(move || mutex.lock().map(drop))
        });
        for _ in &waiters {
            observed.recv_timeout(TIMEOUT)?;
        }
        guard.unlock()?;
        waiters.into_iter().try_for_each(join_thread)?;

        eventually("both names are logged", || logged("waiting") >= 2);
        let log = LOG.lock();
        let waits = log.iter().filter(|e| e.message.starts_with("waiting"));
        let mut waits: Vec<_> = waits.map(|e| (e.level, e.name.as_deref())).collect();
        waits.sort();
        assert_eq!(waits, [(Info, Some("a")), (Info, Some("b"))]);
        Ok(())
    });
}

#[test]
fn blocked_logger_does_not_hold_up_a_waiter() {
    let block = |message: &str| {
        while message.starts_with("waiting") {
            thread::park();
        }
    };
    with_logger(block, |_, client| {
        let guard = client.mutex("job").lock()?;
        let mutex = client.mutex("job");
        let waiter = thread::spawn(move || mutex.lock()?.unlock());
        eventually("the wait is logged", || logged("waiting") > 0);
        guard.unlock()?;
        Ok(join_thread(waiter)?)
    });
}

#[rstest]
#[case::panicking(always_panic)]
#[case::blocked(block_on_renewal_failure)]
#[ignore = "long level"]
fn faulty_logger_does_not_affect_renewal_or_release(#[case] hook: fn(&str)) {
    with_logger(hook, |redis, client| {
        redis.proxy.once(is_renewal, loading_error());
        let guard = client.mutex("job").lock()?;
        eventually("the failure is logged", || logged("was not renewed") > 0);
        let other = client.mutex("other").lock()?;
        redis.wait_for_renewals(guard.lease(), 2);
        drop(guard);
        assert!(!redis.exists("job"));
        eventually("other locks are renewed", || redis.renewals("other") >= 2);
        Ok(other.unlock()?)
    });
}

#[test]
fn panicking_logger_does_not_affect_lock_or_drop() {
    with_logger(always_panic, |redis, client| {
        drop(client.mutex("job").lock()?);
        let guard = client.mutex("job").lock()?;
        // A second panic would abort the process.
        drop_while_panicking(guard);
        assert!(!redis.exists("job"));
        assert_eq!((logged("acquired"), logged("released")), (2, 2));
        assert_eq!(leasehold::testing::entries(&client), 0);
        Ok(())
    });
}

#[test]
fn panicking_logger_does_not_stop_the_subscriber() {
    with_logger(always_panic, |redis, client| {
        let guard = redis.direct_client().mutex("job").lock()?;
        let subscribe = redis.watch(named("SUBSCRIBE"));
        let waiter = thread::spawn(move || client.mutex("job").lock().map(drop));
        assert!(subscribe.wait_hit(TIMEOUT));
        redis.proxy.disconnect_all();
        eventually("it is logged", || logged("subscription interrupted") > 0);
        assert!(subscribe.wait_hits(2, TIMEOUT));
        guard.unlock()?;
        Ok(join_thread(waiter)?)
    });
}

#[test]
fn job_that_is_skipped_because_of_another_schedule_logs_a_warning() {
    let no_hook = |_: &str| ();
    with_logger(no_hook, |_, client| {
        let now = std::time::SystemTime::now();
        let (hour, day) = (secs(3600), secs(86_400));
        let completed = (now - hour, now + hour);
        for (name, (time, next), warnings) in [
            ("same", completed, 0),
            ("earlier", (now - 3 * hour, now - hour), 0),
            ("longer", (now - hour, now + day), 1),
            ("shorter", (now - hour, now + hour / 2), 1),
            ("enclosing", (now - day, now + day), 1),
        ] {
            let job = client.job(name);
            let first = job.clone().for_occurrence(completed.0, completed.1);
            first.begin(TIMEOUT)?.unwrap().complete()?;
            assert!(job.for_occurrence(time, next).begin(TIMEOUT)?.is_none());

            let log = LOG.lock();
            let is_warning = |e: &&Entry| e.level == Warn && e.name.as_deref() == Some(name);
            let logged: Vec<_> = log.iter().filter(is_warning).collect();
            assert_eq!(logged.len(), warnings, "{name}: {logged:?}");
            assert!(logged.iter().all(|e| e.message.contains("one schedule")));
            assert!(logged.iter().all(|e| e.message.contains("forget()")));
        }
        Ok(())
    });
}
