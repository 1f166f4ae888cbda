//! Failures below the Redis protocol: in DNS, in TLS, and on a Unix socket.
//!
//! An idle client acquires and releases on the caller's thread, while `extend` always goes through a
//! multiplexer.

use rstest::rstest;
use test_support::prelude::*;

use crate::deployment::helpers::*;

const TTL: Duration = secs(3600);

/// Returns a client that sends nothing by itself, because no renewal is ever due.
fn quiet_client(builder: ClientBuilder) -> Client {
    let builder = builder.io_timeout(TIMEOUT).connect_timeout(TIMEOUT);
    builder.ttl(TTL).build().unwrap()
}

/// Acquires a lease that only [`renew`] renews, and opens the connection for that.
fn lock_fixed(client: &Client, server: &Server) -> leasehold::Result<leasehold::MutexGuard> {
    let guard = client.mutex("job").with_options(fixed_lease(TTL)).lock()?;
    // A renewal borrows the other connection if its own is slow to open.
    eventually("a second connection carries a renewal", || {
        renew(guard.lease()).unwrap();
        let clients = server.query::<String>("CLIENT LIST");
        clients.matches("cmd=eval").count() == 2
    });
    Ok(guard)
}

fn renew(lease: &Lease) -> leasehold::Result<()> {
    lease.extend(TTL)
}

fn alias_client(port: u16) -> Client {
    quiet_client(Client::builder().url(format!("redis://{ALIAS}:{port}")))
}

fn disconnect_clients(server: &Server) {
    assert!(server.query::<u32>("CLIENT KILL TYPE normal") > 0);
}

#[rstest]
#[case::direct(|client: &Client, _: &Lease| probe(client, "probe").is_ok())]
#[case::multiplexed(|_: &Client, lease: &Lease| {
    renew(lease).is_err_and(|error| error.kind() == ErrorKind::Lost)
})]
#[ignore = "long level"]
fn socket_is_dropped_once_a_slow_lookup_no_longer_lists_it(
    #[case] reaches_new_server: fn(&Client, &Lease) -> bool,
) {
    with_fake_dns(|| -> TestResult {
        let old = Server::start()?;
        let new = Server::start()?;
        let old_host = Host::forwarding(new.port(), old.port());
        point_alias_at(&name_of([&old_host]));
        let client = alias_client(new.port());
        let guard = lock_fixed(&client, &old)?;
        old.query::<()>("SET probe taken EX 3600");
        assert!(!reaches_new_server(&client, guard.lease()));

        // The client reconnects to the old server, because the new answer takes too long.
        point_alias_at(SLOW_NAME);
        disconnect_clients(&old);
        eventually("the client follows the name", || {
            reaches_new_server(&client, guard.lease())
        });
        Ok(())
    });
}

#[rstest]
#[case::direct(|client: &Client, _: &Lease| client.ping().map(drop))]
#[ignore = "long level"]
#[case::multiplexed(|_: &Client, lease: &Lease| renew(lease))]
fn last_answer_outlasts_failing_dns_but_not_a_deleted_name(
    #[case] request: fn(&Client, &Lease) -> leasehold::Result<()>,
) {
    with_fake_dns(|| -> TestResult {
        let server = Server::start()?;
        point_alias_at("1.test");
        let client = alias_client(server.port());
        let guard = lock_fixed(&client, &server)?;
        let request = || request(&client, guard.lease());

        point_alias_at(FAILING_NAME);
        disconnect_clients(&server);
        request()?;

        // On a busy machine, the last answer may stand in for this lookup until it has finished.
        point_alias_at(MISSING_NAME);
        eventually("the client stops connecting", || {
            // The second round closes a socket that was being opened during the first.
            (0..2).all(|_| {
                server.query::<()>("CLIENT KILL TYPE normal");
                request().is_err()
            })
        });
        point_alias_at(FAILING_NAME);
        assert_contains(request().unwrap_err(), "cannot resolve");
        point_alias_at("1.test");
        Ok(())
    });
}

#[test]
#[ignore = "long level"]
fn timeouts_apply_while_the_backlog_of_a_unix_socket_is_full() -> TestResult {
    let server = Server::start_with(["--tcp-backlog", "1"])?;
    let url = format!("redis+unix://{}", server.unix_socket().unwrap().display());
    let builder = Client::builder().url(url).ttl(secs(3600)).pool_size(1);
    let client = builder.clone().build()?;
    let guard = client.mutex("held").lock()?;
    server.pause()?;

    let lease = guard.lease().clone();
    join_thread(thread::spawn(move || {
        let give_up = |client: &Client, name: u32| {
            let result = client.mutex(name.to_string()).try_lock_for(ms(20));
            let error = result.unwrap_err();
            assert!(error.is_retryable(), "{error:?}");
        };
        // Each of these leaves a connection in the backlog, which has room for two. A new
        // client has no rollback pending, so it connects on the caller's thread.
        for name in 0..4 {
            give_up(&builder.clone().build().unwrap(), name);
        }
        assert_fails(client.ping(), ErrorKind::Unavailable);
        for_each(4..12, |name| give_up(&client, name));
        assert_fails(lease.verify(), ErrorKind::Unavailable);
    }));

    server.resume()?;
    eventually("renewals resume", || guard.lease().verify().is_ok());
    Ok(())
}

/// The server answers a corrupted record with the fatal alert `BadRecordMac`.
#[rstest]
#[ignore = "long level"]
fn tls_alert_on_a_working_socket_is_a_disconnect(
    #[values("acquire", "renew", "release")] request: &str,
) {
    with_fake_dns(|| -> TestResult {
        let ca = CertificateAuthority::generate();
        let tls = TlsServer::start(&ca, &ca.sign(&["2.test"], false), false);
        let host = Host::start(tls.port);
        let url = format!("rediss://{}:{}", name_of([&host]), tls.port);
        let client = quiet_client(Client::builder().url(url).tls_roots(ca.root_pem()));
        let guard = lock_fixed(&client, &tls.server)?;

        host.corrupt_during(|| -> TestResult {
            match request {
                "acquire" => client.mutex("other").lock()?.unlock()?,
                "renew" => renew(guard.lease())?,
                _ => {}
            }
            drop(guard);
            Ok(())
        })?;
        assert!(client.flush(TIMEOUT));
        assert_eq!(tls.server.query::<u32>("EXISTS job other"), 0);
        Ok(())
    });
}

#[test]
#[ignore = "long level"]
fn new_cluster_client_gets_past_addresses_without_slots() {
    with_fake_dns(|| -> TestResult {
        let cluster = ClusterFixture::start(1, 0);
        let outsider = Server::start_with(["--cluster-enabled", "yes"])?;
        let port = cluster.nodes[0].server.port();
        let targets = [outsider.port(), outsider.port(), port];
        let hosts = targets.map(|target| Host::forwarding(port, target));
        let builder = |hosts: &[Host]| {
            Client::builder().cluster([format!("redis://{}:{port}", name_of(hosts))])
        };
        // Even a call that does not wait tries a second address.
        probe(&quiet_client(builder(&hosts[1..])), "job")?;

        let guard = builder(&hosts).build()?.mutex("job").lock()?;
        guard.lease().verify()?;
        Ok(guard.unlock()?)
    });
}
