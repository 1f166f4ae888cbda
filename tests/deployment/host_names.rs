//! Host names that have a dead address, or that are slow to resolve.

use std::io;
use std::net::{TcpStream, ToSocketAddrs};

use rstest::rstest;
use test_support::prelude::*;

use crate::deployment::helpers::*;

/// A server with a plaintext port and a TLS port, whose certificate is valid for `names`.
fn start_tls(names: &[&str]) -> (CertificateAuthority, TlsServer) {
    let ca = CertificateAuthority::generate();
    let server = TlsServer::start(&ca, &ca.sign(names, false), false);
    (ca, server)
}

/// Returns one name for each rotation of `hosts`, so that every host appears in every position.
fn rotated_names(hosts: &[Host; 3]) -> [String; 3] {
    [0, 1, 2].map(|first| name_of(hosts.iter().cycle().skip(first).take(3)))
}

/// Returns a dead and a working host for `port`, and their name, which lists the dead one first.
fn dead_then_working(port: u16) -> ([Host; 2], String) {
    let hosts = [Host::start(port), Host::start(port)];
    hosts[0].kill();
    let address = format!("{}:{port}", name_of(&hosts));
    (hosts, address)
}

/// The other tests would prove little if a dead host accepted or refused connections.
#[test]
fn connection_to_a_dead_host_times_out() {
    with_fake_dns(|| -> TestResult {
        let server = Server::start()?;
        let host = Host::start(server.port());
        let mut addresses = (name_of([&host]), server.port()).to_socket_addrs()?;
        let address = addresses.next().unwrap();
        TcpStream::connect(address)?;

        host.kill();
        let error = TcpStream::connect_timeout(&address, ms(500)).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        Ok(())
    });
}

#[rstest]
#[case::plaintext(false)]
#[case::tls(true)]
#[ignore = "long level"]
fn every_new_client_connects_wherever_the_dead_address_is(#[case] has_tls: bool) {
    with_fake_dns(|| {
        // The hosts of a new process are numbered from 2.
        let (ca, tls) = start_tls(&["2-3-4.test", "3-4-2.test", "4-2-3.test"]);
        let port = if has_tls { tls.port } else { tls.server.port() };
        let hosts = [port; 3].map(Host::start);
        hosts[0].kill();
        for name in rotated_names(&hosts) {
            let builder = if has_tls {
                let url = format!("rediss://{name}:{port}");
                Client::builder().url(&url).tls_roots(ca.root_pem())
            } else {
                Client::builder().url(format!("redis://{name}:{port}"))
            };
            for_each(0..10, |thread| {
                for call in 0..3 {
                    // The dead address would use up any timeout, so these may be generous.
                    let client = client_with_long_timeouts(builder.clone());
                    probe(&client, &format!("{thread}-{call}")).unwrap();
                }
            });
        }
    });
}

#[test]
fn certificate_must_match_the_name_rather_than_the_address() {
    with_fake_dns(|| {
        let (ca, tls) = start_tls(&["other.test", "127.0.0.2", "127.0.0.3"]);
        let (_hosts, address) = dead_then_working(tls.port);
        let builder = Client::builder().url(format!("rediss://{address}"));
        let error = assert_fails_fast(builder.tls_roots(ca.root_pem()), ErrorKind::AccessDenied);
        assert_contains(error, "certificate is for another host");
    });
}

/// The kernel of a frozen host still accepts connections.
#[test]
fn new_client_gets_past_an_address_that_never_completes_the_handshake() {
    with_fake_dns(|| {
        let (ca, tls) = start_tls(&["2-3.test"]);
        let hosts = [tls.port; 2].map(Host::start);
        hosts[0].freeze();
        let url = format!("rediss://{}:{}", name_of(&hosts), tls.port);
        let builder = Client::builder().url(&url).tls_roots(ca.root_pem());
        probe(
            &builder
                .connect_timeout(secs(3))
                .io_timeout(secs(10))
                .build()?,
            "job",
        )
    });
}

/// Unlike a watchdog, `extend` has no retry of its own.
#[test]
fn extension_gets_past_an_address_that_never_completes_the_handshake() {
    with_fake_dns(|| {
        let redis = ProxiedServer::start();
        let port = redis.proxy.port();
        let hosts = [port; 2].map(Host::start);
        let url = format!("redis://default:any@{}:{port}", name_of(&hosts));
        let builder = Client::builder().url(url).io_timeout(TIMEOUT);
        let mutex = builder.connect_timeout(secs(3)).build()?.mutex("job");
        let guard = mutex.with_options(fixed_lease(secs(60))).lock()?;
        redis.proxy.disconnect_all();
        let stall = redis.stall_next_renewal();
        guard.lease().extend(secs(120))?;
        assert_eq!(stall.hits(), 1);
        guard.unlock()
    });
}

#[test]
fn client_does_not_stick_to_an_address_that_rejects_it() {
    with_fake_dns(|| {
        let stale = Server::start_with(["--requirepass", "old"])?;
        let current = Server::start_with(["--requirepass", "new"])?;
        let port = current.port();
        let hosts = [&stale, &current].map(|server| Host::forwarding(port, server.port()));
        let url = format!("redis://:new@{}:{port}", name_of(&hosts));
        let client = client_with_long_timeouts(Client::builder().url(&url));
        assert_fails(client.ping(), ErrorKind::AccessDenied);
        client.ping().map(drop)
    });
}

#[test]
fn dead_address_does_not_use_up_a_short_connect_timeout() {
    with_fake_dns(|| {
        let server = Server::start()?;
        let (_hosts, address) = dead_then_working(server.port());
        let builder = Client::builder().url(format!("redis://{address}"));
        let builder = builder.connect_timeout(ms(240));
        repeat_if_stalled(ms(50), || builder.clone().build()?.ping()).map(drop)
    });
}

#[test]
fn process_that_is_out_of_threads_gets_past_a_dead_address() -> TestResult {
    let (server, dns) = (Server::start()?, FakeDns::compile());
    let (_hosts, address) = dead_then_working(server.port());
    let child = Child::builder(connect_without_threads).env("LD_PRELOAD", dns.library());
    child.arg(address).spawn().assert_success(TIMEOUT);
    Ok(())
}

fn connect_without_threads() -> TestResult {
    let url = format!("redis://{}", child_args()[0]);
    let client = client_with_long_timeouts(Client::builder().url(&url));
    without_new_threads(|| client.ping())?;
    Ok(())
}
entry_point!(connect_without_threads);

#[test]
#[ignore = "long level"]
fn every_topology_gets_past_a_dead_address() {
    with_fake_dns(|| {
        let standalone = Server::start()?;
        let primary = Server::start()?;
        let sentinel = start_sentinel(primary.port(), 1, 60_000);
        let cluster = ClusterFixture::start(1, 0);
        let redlock = RedlockFixture::start(3);

        let mut hosts = Vec::new();
        let mut url = |server: &Server| {
            let (pair, address) = dead_then_working(server.port());
            hosts.push(pair);
            format!("redis://{address}")
        };
        let builders = [
            Client::builder().url(url(&standalone)),
            Client::builder().sentinel(SERVICE_NAME, [url(&sentinel)]),
            Client::builder().cluster([url(&cluster.nodes[0].server)]),
            Client::builder().redlock(redlock.nodes.iter().map(|node| url(&node.server))),
        ];
        try_each(builders, renew_and_hand_off)
    });
}

/// Lets a host `fail` while three clients hold a lock and three are idle. Each of the three lists
/// that host in another position. `builder` maps a name to a client's configuration.
fn assert_clients_survive(
    hosts: &[Host; 3],
    builder: impl Fn(&str) -> ClientBuilder,
    fail: impl FnOnce(),
) -> TestResult {
    let mut holders = Vec::new();
    let mut idle = Vec::new();
    for name in rotated_names(hosts) {
        let holder = builder(&name).ttl(secs(12)).build()?;
        holders.push((holder.mutex(&name).lock()?, holder));
        let client = builder(&name).build()?;
        let lock = format!("idle-{name}");
        probe(&client, &lock)?;
        idle.push((client, lock));
    }

    fail();
    // The first renewal may have begun before the failure.
    let renewals = |holder: &Client| holder.metrics().renewals;
    let targets: Vec<_> = holders.iter().map(|(_, c)| renewals(c) + 2).collect();
    for ((guard, holder), target) in holders.into_iter().zip(targets) {
        eventually("the lease is renewed or lost", || {
            renewals(&holder) >= target || guard.lease().check().is_err()
        });
        guard.lease().verify()?;
        guard.unlock()?;
    }
    try_each(idle, |(client, lock)| Ok(probe(&client, &lock)?))
}

#[test]
#[ignore = "long level"]
fn no_lock_is_lost_when_one_of_three_sentinels_behind_a_name_fails() {
    with_fake_dns(|| {
        let fixture = SentinelFixture::start();
        let port = fixture.sentinels[0].port();
        let start_host = |index: usize| Host::forwarding(port, fixture.sentinels[index].port());
        let builder = |name: &str| {
            let sentinels = [format!("{name}:{port}")];
            Client::builder().sentinel(SERVICE_NAME, sentinels)
        };
        let [kill, freeze]: [fn(&Host); 2] = [Host::kill, Host::freeze];
        let cases = [(0, kill), (1, kill), (2, kill), (0, freeze)];
        try_each(cases, |(victim, fail)| {
            let hosts = [0, 1, 2].map(start_host);
            assert_clients_survive(&hosts, builder, || fail(&hosts[victim]))
        })
    });
}

#[test]
#[ignore = "long level"]
fn established_clients_move_to_another_address_of_their_server() {
    with_fake_dns(|| {
        let server = Server::start()?;
        let port = server.port();
        let builder = |name: &str| Client::builder().url(format!("redis://{name}:{port}"));
        try_each([Host::kill as fn(&Host), Host::freeze], |fail| {
            let hosts = [port; 3].map(Host::start);
            assert_clients_survive(&hosts, builder, || fail(&hosts[0]))
        })
    });
}

#[test]
#[ignore = "long level"]
fn waiting_call_outlasts_slow_dns() {
    with_fake_dns(|| {
        let (ca, tls) = start_tls(&[SLOW_NAME]);
        let sentinel = start_sentinel(tls.server.port(), 1, 60_000);
        let cluster = ClusterFixture::start(1, 0);
        let redlock = RedlockFixture::start(3);

        let url = |server: &Server| format!("redis://{SLOW_NAME}:{}", server.port());
        let tls_url = format!("rediss://{SLOW_NAME}:{}", tls.port);
        let with_tls = Client::builder().url(&tls_url).tls_roots(ca.root_pem());
        let builders = [
            Client::builder().url(url(&tls.server)),
            with_tls.clone(),
            with_tls.connect_timeout(secs(30)),
            Client::builder().sentinel(SERVICE_NAME, [url(&sentinel)]),
            Client::builder().cluster([url(&cluster.nodes[0].server)]),
            Client::builder().redlock(redlock.nodes.iter().map(|node| url(&node.server))),
        ];
        try_each(builders.into_iter().enumerate(), |(index, builder)| {
            let client = builder.build()?;
            let guard = client.mutex(index.to_string()).lock()?;
            // This needs another connection.
            guard.lease().verify()?;
            Ok(guard.unlock()?)
        })
    });
}

#[test]
#[ignore = "long level"]
fn call_that_gives_up_says_that_dns_timed_out() {
    with_fake_dns(|| {
        let url = |port: u16| format!("redis://{HUNG_NAME}:{port}");
        let builders = [
            Client::builder().url(url(1)),
            Client::builder().url(format!("rediss://{HUNG_NAME}")),
            Client::builder().sentinel(SERVICE_NAME, [1, 2, 3].map(url)),
            Client::builder().cluster([1, 2, 3].map(url)),
            Client::builder().redlock([1, 2, 3].map(url)),
        ];
        try_each(builders, |builder| {
            let client = builder.pool_size(1).build()?;
            let give_up_after = |millis: u64| {
                let mutex = client.mutex(millis.to_string());
                let error = mutex.try_lock_for(ms(millis)).unwrap_err();
                assert_contains(&error, &format!("DNS lookup of {HUNG_NAME} timed out"));
                assert!(!format!("{error:?}").contains("redis://"), "{error:?}");
            };
            give_up_after(0);
            // Some of these end before the connect timeout, and some wait for another's attempt.
            for_each([0, 50, 300, 2500], give_up_after);
            Ok(())
        })
    });
}
