//! Address mapping, DNS and eviction, as found on hosted services.

use leasehold::connection::Credentials;
use test_support::prelude::*;

use crate::deployment::helpers::*;

fn map_to(builder: ClientBuilder, host: &'static str, port: u16) -> Client {
    let builder = builder.address_mapping(move |_, _| (host.into(), port));
    builder.build().unwrap()
}

/// See <https://github.com/redis-rs/redis-rs/issues/1963>.
#[test]
fn tls_cluster_that_announces_ip_addresses_is_verified_by_name() -> TestResult {
    let ca = CertificateAuthority::generate();
    let identity = ca.sign(&["localhost"], false);
    let tls = TlsServer::start_with(&ca, &identity, false, &["--cluster-enabled", "yes"]);
    let mut raw = tls.server.connection();
    assign_slots(&mut raw, tls.server.port(), 0..SLOTS);
    eventually("the cluster is up", || is_cluster_ready(&mut raw));
    let builder = Client::builder().cluster([tls.url()]);
    let client = |host| map_to(builder.clone().tls_roots(ca.root_pem()), host, tls.port);
    let error = client("127.0.0.1").ping().unwrap_err();
    assert_contains(error.hint().unwrap(), "address_mapping");
    Ok(probe(&client("localhost"), "job")?)
}

#[test]
fn redirects_are_mapped() {
    let cluster = ClusterFixture::start(1, 0);
    let proxy = &cluster.nodes[0].proxy;
    let client = map_to(cluster.builder(), "127.0.0.1", proxy.port());
    let moved = reply_with("-MOVED 0 127.0.0.1:1");
    let rule = proxy.once(named("PING"), moved);
    client.ping().unwrap();
    assert_eq!(rule.hits(), 1);
}

#[test]
fn mapping_and_provider_apply_to_the_primary_but_not_to_sentinels() -> TestResult {
    let node = ProxiedServer::start();
    node.query::<()>(&portable_acl("ACL SETUSER job on >s3cret ~* &* +@all"));
    let (sentinel, port) = (
        start_sentinel(node.server.port(), 1, 60_000),
        node.proxy.port(),
    );
    let client = Client::builder()
        .sentinel(SERVICE_NAME, [sentinel.url()])
        .address_mapping(move |host, _| (host.into(), port))
        .credentials_provider(|| Ok(Credentials::new(SECRET).with_username("job")))
        .build()?;
    probe(&client, "job")?;
    assert!(node.proxy.count(is_acquire) > 0);
    assert_contains(node.query::<String>("CLIENT LIST"), "user=job");
    Ok(())
}

/// See <https://github.com/taskforcesh/bullmq/issues/2215>.
#[test]
fn evicted_lock_mentions_eviction_and_doctor() {
    let node = ProxiedServer::with_args(["--maxmemory-policy", "volatile-lru"]);
    let guard = node.client().mutex("job").lock().unwrap();
    node.query::<()>("CONFIG SET maxmemory 1");
    eventually("the lock is evicted", || !node.exists("job"));
    node.query::<()>("CONFIG SET maxmemory 0");
    let error = assert_lost(guard.unlock(), LossReason::Revoked);
    assert_contains(error.hint().unwrap(), "eviction");
    assert_contains(error.hint().unwrap(), "a restart without persistence");
    assert_contains(error.hint().unwrap(), "doctor()");
}

/// Returns a directory and the path of the compiled `slow_network.c` in it.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
fn compile_slow_network() -> TestResult<(tempfile::TempDir, std::path::PathBuf)> {
    let directory = tempfile::tempdir()?;
    let library = directory.path().join("slow_network.so");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/deployment/slow_network.c");
    compile_preload(source, &library);
    Ok((directory, library))
}

/// See <https://github.com/go-redsync/redsync/issues/83>.
#[test]
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[ignore = "long level"]
fn host_with_six_slow_addresses_connects_and_dns_is_bounded() -> TestResult {
    let (_directory, library) = compile_slow_network()?;
    let node = ProxiedServer::start();
    node.query::<()>(&portable_acl("ACL SETUSER job on >s3cret ~* &* +@all"));
    delay_replies(&node, ms(200));
    let child = Child::builder(connect_slowly).env("LD_PRELOAD", library);
    let mut child = child.arg(node.proxy.port()).spawn();
    child.assert_success(2 * TIMEOUT);
    Ok(())
}

fn connect_slowly() {
    let port = &child_args()[0];
    let ping = |host| {
        let builder = Client::builder().url(format!("redis://job:s3cret@{host}:{port}"));
        builder.connect_timeout(secs(1)).build()?.ping()
    };
    // A stall can use up the connect timeout. Dialing every address would do so each time.
    let latency = repeat_if_stalled(ms(100), || ping("six.test")).unwrap();
    assert!(latency >= ms(200), "{latency:?}");
    assert_contains(ping("hung.test").unwrap_err(), "timed out");
}
entry_point!(connect_slowly);

#[test]
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[ignore = "long level"]
fn holder_does_not_fall_back_to_a_server_whose_name_has_moved() -> TestResult {
    let (directory, library) = compile_slow_network()?;
    let (node, moved) = (ProxiedServer::start(), directory.path().join("moved"));
    let child = Child::builder(hold_until_lost).env("LD_PRELOAD", library);
    let mut child = child.env("MOVED", &moved).arg(node.proxy.port()).spawn();
    child.wait_for("locked", TIMEOUT);
    node.proxy.refuse(true);
    assert!(node.watch(is_renewal).wait_hits(2, TIMEOUT));
    std::fs::write(moved, "")?;
    child.assert_success(2 * TIMEOUT);
    Ok(())
}

fn hold_until_lost() -> TestResult {
    let client = Client::open(format!("redis://moving.test:{}", child_args()[0]))?;
    let guard = client.mutex("job").with_ttl(secs(6)).lock()?;
    send_line("locked");
    let _ = guard.lease().ended().recv();
    assert_lost(guard.unlock(), LossReason::Expired);
    Ok(())
}
entry_point!(hold_until_lost);
