//! A fenced read checks its fence last, which is also the first half of a write.
//!
//! Once a client knows that the server honors `WATCH`, a read leaves its connection inside `MULTI`.
//! A write under the same locks that gets this connection in time *resumes* the transaction, and
//! sends only its second half. Any other request first ends it with an empty `EXEC`.

use leasehold::connection::ConnectionManager;
use leasehold::testing::{age_connections, queued, stop_aging};

use super::*;

/// For how long after a read a write can resume its transaction.
const WINDOW: Duration = ms(100);
const HOUR: Duration = secs(3600);
const GUIDE: &str = include_str!("../../../src/guide/servers.md");

/// Returns a client whose requests all share one pooled connection.
fn client_with_one_connection(builder: ClientBuilder) -> Client {
    client_with_long_timeouts(builder.pool_size(1).local_handoff(HOUR))
}

/// Makes the first write of `client`, from which it learns that the server honors `WATCH`.
fn write_once(client: &Client) {
    let guard = client.mutex(LOCK).lock().unwrap();
    guard.transaction::<()>(pipe().del(DATA)).unwrap();
}

/// The client's open transactions stay within the window, however slow the machine is.
fn start() -> (ProxiedServer, Client) {
    let server = ProxiedServer::start();
    let client = client_with_one_connection(server.builder());
    stop_aging(&client);
    write_once(&client);
    (server, client)
}

fn read(guard: &Guard) -> Result<()> {
    (guard.transact)(pipe().exists(DATA)).map(drop)
}

/// Counts the connections that are waiting inside `MULTI`.
fn open_transactions(server: &ProxiedServer) -> usize {
    let clients: String = server.query("CLIENT LIST");
    // Valkey shows `multi=0` after a transaction too.
    let fields = clients.split_whitespace();
    let flags = fields.filter_map(|field| field.strip_prefix("flags="));
    flags.filter(|flags| flags.contains('x')).count()
}

/// Returns the result of `f`, unless it has sent `INFO`. About one write a second takes that along,
/// and so cannot resume a read.
fn without_info<T>(server: &ProxiedServer, f: impl FnOnce() -> T) -> Option<T> {
    server.proxy.reset_counts();
    let result = f();
    (server.proxy.count(named("INFO")) == 0).then_some(result)
}

/// Repeats `scenario` on a new server until its write can resume its read. It makes its assertions
/// in every round, because any other write must be safe too.
fn repeat_until_resumable(scenario: impl Fn(&ProxiedServer, &Client) -> Option<()>) {
    repeat_if_missed("a write that can resume the read", || {
        let (server, client) = start();
        scenario(&server, &client)
    });
}

/// Asserts that a write through `guard` is refused, and that nothing has been committed.
#[track_caller]
fn assert_refused(server: &ProxiedServer, guard: &Guard) {
    assert_lost(guard.increment(), Revoked);
    assert_eq!(counter(server), 0);
}

/// Returns a handle to the lock `name` that conflicts with a guard of this `kind`.
fn rival(kind: Kind, server: &ProxiedServer, name: &str) -> AnyLock {
    let lock_type = match kind {
        Kind::Write => LockType::Write,
        Kind::Job => LockType::Job,
        _ => LockType::Fair,
    };
    lock_type.of(&server.direct_client(), name)
}

fn command_names(server: &ProxiedServer) -> Vec<String> {
    let commands = server.proxy.commands();
    commands.iter().map(|it| it.name().to_owned()).collect()
}

#[rstest]
fn lock_read_write_and_unlock_take_four_round_trips(
    #[values(Kind::Mutex, Kind::Write)] kind: Kind,
) {
    let (server, client) = start();
    let sell = || {
        let guard = kind.lock(&client);
        read(&guard).unwrap();
        guard.increment().unwrap()
    };
    // A connection that has been idle for a second costs a `PING`, so each round sells twice.
    let round_trips = repeat_if_missed("a write without `INFO`", || {
        let round = unless_stalled(ms(200), || {
            let expected = sell() + 1;
            without_info(&server, || assert_eq!(sell(), expected))?;
            Some(server.proxy.round_trips())
        });
        round.flatten()
    });
    assert_eq!(round_trips, 4);
}

#[apply(guard_types)]
fn write_after_a_read_sends_only_its_second_half(kind: Kind) {
    let (server, client) = start();
    let guard = kind.lock(&client);
    let commands = repeat_if_missed("a write without `INFO`", || {
        read(&guard).unwrap();
        age_connections(&client, WINDOW - ms(1));
        without_info(&server, || guard.increment().unwrap())?;
        Some(command_names(&server))
    });
    assert_eq!(commands, ["INCRBY", "EXISTS", "EXEC"]);
    assert_eq!(open_transactions(&server), 0);
}

/// A socket may have died unnoticed by then, which would make the commit indeterminate.
#[test]
fn late_write_checks_its_fence_again() -> TestResult {
    let (server, client) = start();
    let guard = Kind::Mutex.lock(&client);
    read(&guard)?;
    assert_eq!(open_transactions(&server), 1);
    age_connections(&client, WINDOW);
    let cut = server.proxy.once(|_| true, DisconnectBeforeRequest);
    assert_eq!(guard.increment()?, 1);
    assert_eq!(cut.hits(), 1);
    Ok(())
}

#[test]
fn read_leaves_nothing_open_before_the_first_write() -> TestResult {
    let server = ProxiedServer::start();
    let guard = Kind::Mutex.lock(&client_with_one_connection(server.builder()));
    read(&guard)?;
    assert_eq!(open_transactions(&server), 0);
    assert_eq!(guard.increment()?, 1);
    read(&guard)?;
    assert_eq!(open_transactions(&server), 1);
    Ok(())
}

#[test]
fn another_request_is_preceded_by_an_empty_exec() -> TestResult {
    let (server, client) = start();
    let guard = Kind::Mutex.lock(&client);
    read(&guard)?;
    server.proxy.reset_counts();
    assert_eq!(client.shared_value::<u32>("value").get()?, 0);
    let commands = command_names(&server);
    assert_eq!(commands.first().unwrap(), "EXEC", "{commands:?}");
    assert_eq!(open_transactions(&server), 0);
    Ok(())
}

#[rstest]
#[case::mutex(Kind::Mutex, LOCK)]
#[case::rw_lock_write(Kind::Write, LOCK)]
#[case::first_of_a_multi_mutex(Kind::Multi, "{b}first")]
#[case::last_of_a_multi_mutex(Kind::Multi, LOCK)]
#[ignore = "long level"]
#[case::job(Kind::Job, LOCK)]
fn write_is_refused_after_a_force_unlock(#[case] kind: Kind, #[case] revoked: &str) {
    repeat_until_resumable(|server, client| {
        let guard = kind.lock(client);
        let rival = rival(kind, server, revoked);
        without_info(server, || {
            read(&guard).unwrap();
            assert!(rival.force_unlock().unwrap());
            assert_refused(server, &guard);
        })
    });
}

/// Makes the lease end after `ttl` on the server, without the knowledge of its holder.
fn shorten_lease(kind: Kind, server: &ProxiedServer, ttl: Duration) {
    let key = kind.key();
    let ttl_ms = ttl.as_millis();
    if let Kind::Write = kind {
        let (owner,): (String,) = server.query(&format!("ZRANGE {key} -1 -1"));
        let (seconds, micros): (u128, u128) = server.query("TIME");
        let expiry_ms = seconds * 1000 + micros / 1000 + ttl_ms;
        server.query::<()>(&format!("ZADD {key} XX {expiry_ms} {owner}"));
    } else {
        server.query::<()>(&format!("PEXPIRE {key} {ttl_ms}"));
    }
}

#[rstest]
fn write_is_refused_after_an_expiry_and_a_new_holder(
    #[values(Kind::Mutex, Kind::Multi, Kind::Write)] kind: Kind,
) {
    repeat_until_resumable(|server, client| {
        let guard = kind.lock(client);
        let rival = rival(kind, server, LOCK);
        shorten_lease(kind, server, ms(25));
        let round = without_info(server, || {
            // The round has missed if the lease expires before the read.
            read(&guard).ok()?;
            let mut successor = None;
            eventually("the lease expires", || {
                successor = rival.try_lock().ok();
                successor.is_some()
            });
            assert_refused(server, &guard);
            Some(())
        });
        round.flatten()
    });
}

/// The renewal aborts the open transaction, so the write has to start over.
#[test]
fn write_commits_once_after_a_renewal() {
    repeat_until_resumable(|server, client| {
        let mutex = client.mutex(LOCK).with_options(fixed_lease(HOUR));
        let guard = mutex.lock().unwrap();
        without_info(server, || {
            guard.transaction::<()>(pipe().get(DATA)).unwrap();
            guard.lease().extend(2 * HOUR).unwrap();
            guard.transaction::<()>(pipe().incr(DATA, 1)).unwrap();
            assert_eq!(counter(server), 1);
        })
    });
}

/// The next thread continues with the same owner ID, so it can resume its predecessor's read.
#[rstest]
fn write_after_a_local_handoff_is_fenced(#[values(false, true)] is_revoked: bool) {
    repeat_until_resumable(|server, client| {
        let guard = Kind::Mutex.lock(client);
        let rival = rival(Kind::Mutex, server, LOCK);
        thread::scope(|scope| {
            let next = scope.spawn(|| Kind::Mutex.lock(client).increment());
            eventually("a thread queues", || queued(client) == 1);
            without_info(server, move || {
                read(&guard).unwrap();
                if is_revoked {
                    assert!(rival.force_unlock().unwrap());
                }
                drop(guard);
                let result = next.join().unwrap();
                if is_revoked {
                    assert_lost(result, Revoked);
                } else {
                    assert_eq!(result.unwrap(), 1);
                }
                assert_eq!(counter(server), i64::from(!is_revoked));
            })
        })
    });
}

/// On a new socket, the second half would run outside any transaction.
#[rstest]
#[case::closed(|server: &ProxiedServer, _: &Client| server.proxy.disconnect_all())]
#[ignore = "long level"]
#[case::replaced(|_: &ProxiedServer, client: &Client| age_connections(client, WINDOW / 2))]
fn write_starts_over_on_a_new_connection(
    #[case] end_connection: fn(&ProxiedServer, &Client),
    #[values(false, true)] is_revoked: bool,
) {
    let (server, client) = start();
    let guard = Kind::Mutex.lock(&client);
    let rival = rival(Kind::Mutex, &server, LOCK);
    // A connection is replaced after five minutes, which then end within the window.
    age_connections(&client, secs(300) - WINDOW / 2);
    read(&guard).unwrap();
    end_connection(&server, &client);
    if is_revoked {
        assert!(rival.force_unlock().unwrap());
        assert_refused(&server, &guard);
    } else {
        assert!(rival.is_locked().unwrap());
        assert_eq!(guard.increment().unwrap(), 1);
    }
}

#[test]
fn stale_guard_cannot_resume_the_transaction_of_another() {
    repeat_until_resumable(|server, client| {
        let stale = Kind::Mutex.lock(client);
        let other = client.mutex("{b}other").lock().unwrap();
        assert!(rival(Kind::Mutex, server, LOCK).force_unlock().unwrap());
        without_info(server, || {
            other.transaction::<()>(pipe().get(DATA)).unwrap();
            assert_refused(server, &stale);
        })
    });
}

/// That write has ended the `WATCH` of the read.
#[test]
fn write_is_refused_after_the_write_of_another_guard() {
    repeat_until_resumable(|server, client| {
        let guard = Kind::Mutex.lock(client);
        let other = client.mutex("{b}other").lock().unwrap();
        let rival = rival(Kind::Mutex, server, LOCK);
        without_info(server, || {
            read(&guard).unwrap();
            other.transaction::<()>(pipe().set("{b}more", 1)).unwrap();
            assert!(rival.force_unlock().unwrap());
            assert_refused(server, &guard);
        })
    });
}

/// Makes one request of each kind through `client`, and calls `before_each` just before it.
fn make_every_request(client: &Client, before_each: impl Fn()) -> TestResult {
    let mutex = client.mutex("other").with_options(fixed_lease(HOUR));
    let value = client.shared_value::<u32>("value");
    let errors = client.metrics().release_errors;

    before_each();
    let guard = mutex.try_lock()?;
    before_each();
    guard.lease().extend(2 * HOUR)?;
    before_each();
    guard.lease().verify()?;
    before_each();
    assert_eq!(mutex.inspect()?.state, LockState::Held);
    before_each();
    guard.unlock()?;
    assert_eq!(client.metrics().release_errors, errors);
    assert_eq!(mutex.inspect()?.state, LockState::Free);

    before_each();
    value.update(|count| *count += 7)?;
    before_each();
    assert_eq!(value.get()?, 7);
    Ok(())
}

/// Asserts that every request of `client` works right after a read of `reader` has left their
/// connection inside `MULTI`.
fn assert_harms_no_request(server: &ProxiedServer, reader: &Client, client: &Client) -> TestResult {
    // The ACL of the guide allows only such keys.
    let data = "billing:data";
    let guard = reader.mutex("job").lock()?;
    guard.transaction::<()>(pipe().set(data, 1))?;
    make_every_request(client, || {
        assert_eq!(guard.transaction::<(u8,)>(pipe().get(data)).unwrap(), (1,));
        assert_eq!(open_transactions(server), 1);
    })?;
    Ok(guard.unlock()?)
}

#[rstest]
#[case::standalone(Standalone::start())]
#[ignore = "long level"]
#[case::replicated(Replicated::start())]
#[ignore = "long level"]
#[case::sentinel(Sentinel::start())]
fn open_transaction_harms_no_request(#[case] servers: impl Topology) -> TestResult {
    let client = client_with_one_connection(servers.builder());
    assert_harms_no_request(servers.node(), &client, &client)
}

/// That user may call neither `DISCARD` nor `UNWATCH`.
#[test]
fn open_transaction_harms_no_request_with_the_acl_of_the_guide() -> TestResult {
    let server = ProxiedServer::start();
    for rule in GUIDE.lines().filter(|it| it.starts_with("ACL SETUSER")) {
        server.query::<()>(&portable_acl(rule));
    }
    let builder = server.builder_as("locks", "PASSWORD").namespace("billing");
    let client = client_with_one_connection(builder);
    assert_harms_no_request(&server, &client, &client)?;
    let is_denied = |request: &Request| ["DISCARD", "UNWATCH"].contains(&request.name());
    assert_eq!(server.proxy.count(is_denied), 0);
    Ok(())
}

/// The forwarder only copies bytes, like HAProxy or an SSH tunnel.
#[test]
fn open_transaction_harms_no_request_behind_a_tcp_proxy() -> TestResult {
    let server = ProxiedServer::start();
    let forwarder = Forwarder::to(&server.server);
    let url = format!("redis://{}", forwarder.address());
    let client = client_with_one_connection(Client::builder().url(url));
    assert_harms_no_request(&server, &client, &client)
}

#[test]
fn open_transaction_harms_no_other_client_of_a_custom_pool() -> TestResult {
    let server = ProxiedServer::start();
    let manager = ConnectionManager::open(server.proxy.url())?;
    let pool = r2d2::Pool::builder().max_size(1).build(manager)?;
    let client = || client_with_long_timeouts(Client::builder().pool(pool.clone()));
    assert_harms_no_request(&server, &client(), &client())
}

/// The empty `EXEC` then replies with nil rather than with an array.
#[test]
fn aborted_open_transaction_harms_no_request() -> TestResult {
    let (server, client) = start();
    let guard = Kind::Mutex.lock(&client);
    make_every_request(&client, || {
        read(&guard).unwrap();
        server.query::<()>(&format!("PEXPIRE {LOCK} 60000"));
    })
}

/// Envoy shares its connections to the server, so it ignores `WATCH`.
#[test]
fn read_leaves_nothing_open_behind_a_proxy_that_ignores_watch() -> TestResult {
    let server = ProxiedServer::start();
    server.proxy.ignore_watch();
    let client = client_with_one_connection(server.builder());
    let guard = Kind::Mutex.lock(&client);
    make_every_request(&client, || {
        read(&guard).unwrap();
        assert_err(guard.increment(), Unsupported);
        read(&guard).unwrap();
        assert_eq!(open_transactions(&server), 0);
    })?;
    assert_eq!(counter(&server), 0);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn open_transaction_that_the_server_times_out_harms_no_request() -> TestResult {
    let (server, client) = start();
    let guard = Kind::Mutex.lock(&client);
    server.query::<()>("CONFIG SET timeout 1");
    let read_and_idle = || {
        // A client that has lost its connections must learn again that `WATCH` works.
        (guard.transact)(pipe().del(DATA)).unwrap();
        read(&guard).unwrap();
        assert_eq!(server.proxy.commands().last().unwrap().name(), "MULTI");
        eventually("the server hangs up", || open_transactions(&server) == 0);
    };
    make_every_request(&client, read_and_idle)?;
    read_and_idle();
    assert_eq!(guard.increment()?, 1);
    Ok(())
}
