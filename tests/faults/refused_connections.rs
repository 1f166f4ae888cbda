//! While new connections cannot be opened, a client uses the ones that are still open.

use leasehold::connection::Credentials;

use crate::faults::util::*;

#[derive(Clone, Copy, Debug)]
enum Refusal {
    /// The server accepts the connection, reports an error and closes it.
    MaxClients,
    /// Nothing listens on the port.
    Closed,
    /// Connections that were opened earlier stay authenticated.
    NewPassword,
}

#[rstest]
#[ignore = "long level"]
#[case::standalone(Standalone::start())]
#[ignore = "long level"]
#[case::replicated(Replicated::start())]
#[ignore = "long level"]
#[case::sentinel(Sentinel::start())]
#[ignore = "long level"]
#[case::cluster(Cluster::start())]
#[ignore = "long level"]
#[case::redlock(Redlock::start())]
fn lock_is_renewed_on_the_connection_that_acquired_it(
    #[case] servers: impl Topology,
    #[values(Refusal::MaxClients, Refusal::Closed, Refusal::NewPassword)] refusal: Refusal,
) -> TestResult {
    let client = servers.builder().ttl(secs(6)).build()?;
    let guard = client.mutex("job").lock()?;
    match refusal {
        Refusal::MaxClients => query(&mut servers.connection(), "CONFIG SET maxclients 1"),
        Refusal::NewPassword => query(&mut servers.connection(), "CONFIG SET requirepass x"),
        Refusal::Closed => servers.proxy().refuse(true),
    }
    wait_for_renewals(&client, 3);
    guard.lease().verify()?;
    guard.unlock()?;
    assert!(!client.mutex("job").is_locked()?);
    // Falling back has not taken the connection from the main pool.
    Ok(client.mutex("other").try_lock()?.unlock()?)
}

/// A proxy at its connection limit accepts connections, but does not serve them.
#[test]
#[ignore = "long level"]
fn lock_is_renewed_although_new_connections_hang() -> TestResult {
    let redis = ProxiedServer::start();
    let client = redis.client_with_ttl(secs(9));
    // The proxy serves each connection on its own thread.
    let first = std::sync::OnceLock::new();
    let is_new =
        move |_: &Request| *first.get_or_init(|| thread::current().id()) != thread::current().id();
    let hung = redis.proxy.always(is_new, DropRequest);
    let guard = client.mutex("job").lock()?;
    wait_for_renewals(&client, 2);
    assert!(hung.hits() > 0);
    Ok(guard.unlock()?)
}

#[test]
#[ignore = "long level"]
fn lock_is_renewed_although_the_replacement_of_its_connection_hangs() -> TestResult {
    let redis = ProxiedServer::start();
    let client = redis.builder_as("default", "any").ttl(secs(9)).build()?;
    let guard = client.mutex("job").lock()?;
    wait_for_renewals(&client, 1);

    let hung = redis.proxy.always(named("AUTH"), DropRequest);
    leasehold::testing::age_connections(&client, secs(301));
    wait_for_renewals(&client, 3);
    assert!(hung.hits() > 0);
    Ok(guard.unlock()?)
}

#[test]
#[ignore = "long level"]
fn wait_that_is_shorter_than_the_connect_timeout_leaves_time_to_fall_back() -> TestResult {
    let redis = ProxiedServer::start();
    let builder = redis.builder_as("default", "any").io_timeout(secs(10));
    let client = builder.connect_timeout(secs(10)).ttl(LONG_TTL).build()?;
    client.ping()?;

    let hung = redis.proxy.always(named("AUTH"), DropRequest);
    leasehold::testing::age_connections(&client, secs(301));
    let _guard = client.mutex("job").try_lock_for(secs(9))?;
    assert!(hung.hits() > 0);
    hung.remove();
    Ok(())
}

#[test]
fn failed_transaction_keeps_the_last_connection() -> TestResult {
    let redis = ProxiedServer::start();
    let client = redis.client();
    let (guard, revoked) = (client.mutex("job").lock()?, client.mutex("revoked").lock()?);
    redis.query::<()>("DEL revoked");
    redis.proxy.refuse(true);
    assert_err(
        guard.transaction::<()>(redis::pipe().cmd("SET")),
        ErrorKind::Command,
    );
    assert_err(
        revoked.transaction::<()>(redis::pipe().set("data", 1)),
        ErrorKind::Lost,
    );
    guard.transaction::<()>(redis::pipe().incr("data", 5).ignore())?;
    assert_eq!(redis.query::<u32>("GET data"), 5);
    Ok(guard.unlock()?)
}

#[test]
fn every_operation_falls_back() -> TestResult {
    let redis = ProxiedServer::start();
    let client = redis.client_with_ttl(secs(6));
    let renewed = client.mutex("renewed").lock()?;
    let fixed = client
        .mutex("fixed")
        .with_options(fixed_lease(LONG_TTL))
        .lock()?;
    let writer = client.rw_lock("shared").write()?;
    wait_for_renewals(&client, 2);
    redis.query::<()>("CONFIG SET maxclients 1");
    // One broken connection makes the others due for replacement.
    let broken = redis.proxy.once(is_renewal, DisconnectBeforeRequest);
    assert!(broken.wait_hit(TIMEOUT));
    wait_for_renewals(&client, 1);

    for _ in 0..3 {
        client.mutex("other").try_lock()?.unlock()?;
        assert!(!client.mutex("other").is_locked()?);
    }
    renewed.lease().verify()?;
    renewed.transaction::<()>(redis::pipe().set("data", 1).ignore())?;
    fixed.lease().extend(2 * LONG_TTL)?;
    writer.downgrade()?.unlock()?;
    fixed.unlock()?;
    renewed.unlock()?;
    assert!(!client.rw_lock("shared").is_locked()?);
    assert!(!client.mutex("fixed").is_locked()?);
    assert!(!client.mutex("renewed").is_locked()?);
    Ok(())
}

#[test]
fn acquire_uses_an_aged_connection_at_maxclients() -> TestResult {
    let redis = ProxiedServer::start();
    let client = redis.client();
    let mutex = client.mutex("job");
    mutex.lock()?.unlock()?;
    redis.query::<()>("CONFIG SET maxclients 1");
    leasehold::testing::age_connections(&client, secs(301));
    redis.proxy.reset_counts();
    mutex.try_lock()?.unlock()?;
    assert!(redis.proxy.connections_total() > 0, "it was not yet due");
    Ok(())
}

#[test]
fn acquire_with_a_short_timeout_does_not_close_the_last_connection() -> TestResult {
    let redis = ProxiedServer::start();
    let client = redis.client_with_ttl(secs(6));
    let guard = client.mutex("job").lock()?;
    redis.proxy.refuse(true);
    wait_for_renewals(&client, 1);
    // This is far more than the acquire's timeout, and far less than a meaningful one.
    let slow = redis.proxy.once(is_acquire, DelayReply(ms(50)));
    drop(client.mutex("other").try_lock_for(ms(1)));
    assert_eq!(slow.hits(), 1);
    wait_for_renewals(&client, 1);
    Ok(guard.unlock()?)
}

#[test]
fn rollback_without_time_left_is_sent_and_keeps_the_last_connection() -> TestResult {
    let (redis, client, rollback) = repeat_if_missed("the waiter sends a blocked claim", || {
        let redis = ProxiedServer::start();
        let _holder = hold_job(&redis);
        let client = client_with_long_timeouts(redis.builder());
        // A waiter blocks only on a slow link, and once it has subscribed.
        redis.proxy.set_latency(ms(2));
        assert!(client.mutex("job").try_lock_for(ms(300)).is_err());
        // The claim uses up the call's time on a new connection, which begins a refusal.
        let proxy = Arc::downgrade(&redis.proxy);
        let refuse_others = move |request: &Request| {
            let is_claim = request.name() == "BLPOP";
            if is_claim && let Some(proxy) = proxy.upgrade() {
                proxy.refuse(true);
            }
            is_claim
        };
        let claim = redis.proxy.once(refuse_others, WithholdReply);
        let rollback = redis.proxy.once(|r| r.runs("rollback"), WithholdReply);
        let result = within(secs(2 + 1), || client.mutex("job").try_lock_for(secs(2)));
        assert!(result.is_err());
        (claim.hits() > 0).then_some((redis, client, rollback))
    });
    assert!(rollback.wait_hit(TIMEOUT));
    rollback.remove();
    assert!(client.flush(TIMEOUT));

    // The late reply is not mistaken for that of another request.
    client.mutex("other").try_lock()?.unlock()?;
    assert_eq!(queue_len(&redis), 0);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn slowly_failing_credentials_provider_costs_no_lock() -> TestResult {
    let redis = ProxiedServer::start();
    let is_down = Arc::new(AtomicBool::new(false));
    let calls = Arc::new(AtomicUsize::new(0));
    let provider = {
        let (is_down, calls) = (is_down.clone(), calls.clone());
        move || {
            if is_down.load(Ordering::SeqCst) {
                calls.fetch_add(1, Ordering::SeqCst);
                thread::sleep(secs(5));
                return Err("the vault is down".into());
            }
            Ok(Credentials::new("any").with_username("default"))
        }
    };
    let builder = redis.builder().credentials_provider(provider);
    let client = builder.ttl(secs(9)).build()?;
    let guards = lock_many(&client, 60)?;
    is_down.store(true, Ordering::SeqCst);
    let start = Instant::now();
    thread::sleep(secs(10));
    guards.into_iter().try_for_each(|guard| guard.unlock())?;
    // Three connections discover the failure. After that, only the renewals' thread redials.
    let limit = 3 + start.elapsed().as_secs() as usize;
    assert!(calls.load(Ordering::SeqCst) <= limit, "{calls:?}");
    Ok(())
}

#[test]
fn fallback_ends_when_connecting_works_again() -> TestResult {
    let redis = ProxiedServer::start();
    let client = redis.client_with_ttl(secs(3));
    let guard = client.mutex("job").lock()?;
    redis.proxy.refuse(true);
    wait_for_renewals(&client, 1);
    redis.proxy.refuse(false);
    eventually("a second connection carries a renewal", || {
        let clients = redis.query::<String>("CLIENT LIST");
        clients.matches("cmd=eval").count() == 2
    });
    Ok(guard.unlock()?)
}

#[test]
fn rotated_password_is_a_permanent_error_only_once_no_connection_works() -> TestResult {
    let redis = ProxiedServer::start();
    let client = redis.builder_as("default", "old").build()?;
    let guard = client
        .mutex("job")
        .with_ttl(LONG_TTL)
        .lock()?
        .into_sendable();
    redis.query::<()>("CONFIG SET requirepass new");

    // A commit keeps the only open connection for longer than an I/O timeout.
    let commit = redis.proxy.once(named("EXEC"), WithholdReply);
    let write = move || {
        guard
            .into_inner()
            .transaction::<()>(redis::pipe().set("data", 1))
    };
    let writer = thread::spawn(write);
    assert!(commit.wait_hit(TIMEOUT));
    let busy = assert_err(client.mutex("other").try_lock(), ErrorKind::Unavailable);
    commit.remove();
    join_thread(writer)?;

    redis.proxy.disconnect_all();
    let denied = assert_err(client.mutex("other").try_lock(), ErrorKind::AccessDenied);
    assert_eq!(busy.hint(), denied.hint());
    Ok(())
}
