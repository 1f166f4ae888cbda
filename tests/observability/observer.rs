//! An observer receives a client's events in order, and cannot affect its locks.

use crossbeam_channel::{Receiver, RecvTimeoutError, unbounded};
use leasehold::telemetry::{Event, EventKind};
use test_support::prelude::*;

/// Returns a client whose observer reports each event as `name kind`, and then calls `hook`.
fn observe(url: &str, hook: impl Fn() + Send + Sync + 'static) -> (Client, Receiver<String>) {
    let (sender, events) = unbounded();
    let start = Instant::now();
    let builder = Client::builder().url(url).observer(move |event: &Event| {
        let kind = match event.kind() {
            EventKind::Acquired { waited, .. } if *waited <= start.elapsed() => "acquired",
            EventKind::Released { held, .. } if *held <= start.elapsed() => "released",
            EventKind::Renewed { .. } => "renewed",
            EventKind::RenewalFailed { error, .. } if error.to_string().contains("LOADING") => {
                "not renewed"
            }
            EventKind::Lost { error, .. } if error.to_string().contains(event.name()) => "lost",
            EventKind::ReleaseFailed { error, .. } if error.is_lost() => "not released",
            other => &format!("{other:?}"),
        };
        let _ = sender.send(format!("{} {kind}", event.name()));
        hook();
    });
    (client_with_long_timeouts(builder), events)
}

#[track_caller]
fn assert_next<const N: usize>(events: &Receiver<String>, expected: [&str; N]) {
    for expected in expected {
        assert_eq!(events.recv_timeout(TIMEOUT).as_deref(), Ok(expected));
    }
}

#[test]
#[ignore = "long level"]
fn receives_each_event_in_order() -> TestResult {
    let redis = ProxiedServer::start();
    let (client, events) = observe(&redis.proxy.url(), || ());
    redis.proxy.once(is_renewal, loading_error());
    let guard = client.mutex("a").with_ttl(secs(15)).lock()?;
    assert_next(&events, ["a acquired", "a not renewed", "a renewed"]);
    guard.unlock()?;
    assert_next(&events, ["a released"]);

    let _revoked = client.mutex("a").with_ttl(secs(15)).lock()?;
    redis.query::<()>("DEL a");
    assert_next(&events, ["a acquired", "a lost"]);

    leasehold::testing::lose(client.mutex("b").lock()?.lease());
    assert_next(&events, ["b acquired", "b lost"]);

    let guard = client.mutex("c").lock()?;
    redis.query::<()>("DEL c");
    assert_eq!(error_kind(guard.unlock()), Some(ErrorKind::Lost));
    assert_next(&events, ["c acquired", "c not released"]);

    client.rw_lock("d").write()?.downgrade()?.unlock()?;
    assert_next(&events, ["d acquired", "d released"]);
    assert_next(&events, ["d acquired", "d released"]);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn blocked_observer_loses_events_but_delays_no_lock() -> TestResult {
    let server = Server::start()?;
    let (_unblock, blocked) = unbounded::<()>();
    let (client, events) = observe(&server.url(), move || _ = blocked.recv());
    let guard = client.mutex("job").with_ttl(secs(9)).lock()?;
    assert_next(&events, ["job acquired"]);
    assert_eq!(client.metrics().events_dropped, 0);
    // The buffer holds 4,096 events.
    for _ in 0..2100 {
        client.mutex("other").lock()?.unlock()?;
    }
    assert!(client.metrics().events_dropped > 0);
    wait_for_renewals(&client, 2);
    Ok(guard.unlock()?)
}

#[test]
fn flush_waits_for_the_last_event_until_its_timeout() -> TestResult {
    let server = Server::start()?;
    let (unblock, blocked) = unbounded::<()>();
    let (client, events) = observe(&server.url(), move || _ = blocked.recv());
    leasehold::testing::lose(client.mutex("job").lock()?.lease());
    let (elapsed, is_flushed) = timed(|| client.flush(ms(100)));
    assert!(!is_flushed);
    assert_in_time(elapsed, ms(100), "flush");

    drop(unblock);
    assert!(client.flush(TIMEOUT));
    assert_eq!(events.try_iter().last().unwrap(), "job lost");
    Ok(())
}

#[test]
fn observer_is_called_again_after_a_panic() -> TestResult {
    let server = Server::start()?;
    let (client, events) = observe(&server.url(), || std::panic::resume_unwind(Box::new(())));
    for _ in 0..3 {
        client.mutex("job").lock()?.unlock()?;
        assert_next(&events, ["job acquired", "job released"]);
    }
    Ok(())
}

#[test]
fn observer_is_dropped_after_the_client_and_its_guards() -> TestResult {
    let server = Server::start()?;
    let (client, events) = observe(&server.url(), || ());
    let guard = client.mutex("job").lock()?;
    drop((client, guard));
    assert_next(&events, ["job acquired", "job released"]);
    let end = events.recv_timeout(TIMEOUT);
    assert_eq!(end, Err(RecvTimeoutError::Disconnected));
    Ok(())
}

#[test]
fn forked_child_emits_no_events() {
    isolated(|| {
        let server = Server::start().unwrap();
        let (client, events) = observe(&server.url(), || ());
        let mut guard = Some(client.mutex("job").lock().unwrap());
        assert_next(&events, ["job acquired"]);
        in_fork(|| {
            // The observer thread does not survive the fork, but metrics count every event.
            let metrics = format!("{:?}", client.metrics());
            let guard = guard.take().unwrap();
            assert!(guard.check().is_err() && guard.unlock().is_err());
            assert!(client.mutex("other").lock().is_err());
            assert_eq!(format!("{:?}", client.metrics()), metrics);
        });
        guard.unwrap().unlock().unwrap();
        assert_next(&events, ["job released"]);
    });
}
