//! Certificates, addressing and eviction as found on hosted services.

use std::time::Duration;

use leasehold::{Client, ConnectionManager, Credentials, ErrorKind, LossReason, r2d2};
use test_support::prelude::*;

const CLUSTER: [&str; 4] = [
    "--cluster-enabled",
    "yes",
    "--cluster-announce-ip",
    "127.0.0.1",
];

fn assign_all_slots(url: &str) {
    let mut raw = connect(url);
    let slots: Vec<u16> = (0..16384).collect();
    redis::cmd("CLUSTER")
        .arg("ADDSLOTS")
        .arg(slots)
        .exec(&mut raw)
        .unwrap();
    eventually_within(secs(30), "the cluster is ready", || {
        query::<String>(&mut raw, "CLUSTER INFO").contains("cluster_state:ok")
    });
}

/// See heroku/roadmap#148.
#[test]
fn ca_certificate_on_the_server_needs_insecure_tls() {
    let papers = CertificateAuthority::generate();
    let server = TlsServer::start(&papers, &papers.self_signed(), false);
    let builder = Client::builder().url(&server.url());
    let trusting = builder.clone().tls_roots(papers.root_pem());
    let error = trusting.clone().build().unwrap().ping().unwrap_err();
    let hint = error.hint().unwrap();
    assert!(
        hint.contains("CA:FALSE") && hint.contains("tls_insecure"),
        "{error:?}"
    );
    for builder in [builder, trusting] {
        let client = builder.tls_insecure(true).build().unwrap();
        client.mutex("job").try_lock().unwrap().unlock().unwrap();
    }
}

/// See redis-rs#1963.
#[test]
fn tls_cluster_that_announces_ip_addresses_is_verified_by_name() {
    let papers = CertificateAuthority::generate();
    let server = TlsServer::start_with(
        &papers,
        &papers.sign(&["localhost"], false),
        false,
        &CLUSTER,
    );
    assign_all_slots(&server.server.url());
    let builder = Client::builder()
        .cluster([server.url()])
        .tls_roots(papers.root_pem());
    let port = server.port;
    let by_ip = builder
        .clone()
        .address_mapping(move |host, _| (host.into(), port));
    let error = by_ip.build().unwrap().ping().unwrap_err();
    assert!(
        error.hint().unwrap().contains("address_mapping"),
        "{error:?}"
    );
    let client = builder
        .address_mapping(move |_, _| ("localhost".into(), port))
        .build()
        .unwrap();
    client.mutex("job").try_lock().unwrap().unlock().unwrap();
}

#[test]
fn redirects_are_mapped() {
    let scene = ProxiedServer::with_args(CLUSTER);
    assign_all_slots(&scene.server.url());
    let port = scene.proxy.port();
    let client = Client::builder()
        .cluster([scene.server.url()])
        .address_mapping(move |host, _| (host.into(), port))
        .build()
        .unwrap();
    let moved = Action::ReplaceReply(b"-MOVED 0 127.0.0.1:1\r\n".to_vec());
    let rule = scene.proxy.rule(
        |command| command.name().eq_ignore_ascii_case("PING"),
        moved,
        Times::Once,
    );
    client.ping().unwrap();
    assert!(rule.wait_hit(TIMEOUT));
}

#[test]
fn mapping_and_provider_apply_to_the_primary_but_not_to_sentinels() {
    let scene = ProxiedServer::start();
    scene.query::<()>("ACL SETUSER job on >s3cret ~* &* +@all");
    let sentinel = start_sentinel(scene.server.port(), 1, 60_000);
    let port = scene.proxy.port();
    let client = Client::builder()
        .sentinel(SERVICE_NAME, [sentinel.url()])
        .address_mapping(move |host, _| (host.into(), port))
        .credentials_provider(|| Ok(Credentials::new("s3cret").with_username("job")))
        .build()
        .unwrap();
    client.mutex("job").try_lock().unwrap().unlock().unwrap();
    assert!(scene.proxy.count(is_acquire) > 0);
    assert!(scene.query::<String>("CLIENT LIST").contains("user=job"));
}

#[test]
fn options_without_an_effect_are_rejected() {
    let url = "redis://127.0.0.1:1/";
    let pool = r2d2::Pool::builder()
        .test_on_check_out(false)
        .build(ConnectionManager::open(url).unwrap());
    let pooled = Client::builder().pool(pool.unwrap());
    let mapped = pooled
        .clone()
        .address_mapping(|host, port| (host.into(), port));
    for builder in [
        pooled.clone().tls_insecure(true),
        pooled.credentials_provider(|| Ok(Credentials::new(""))),
        Client::builder().url(url).tls_insecure(true),
        mapped.clone().url(url),
        mapped.clone().redlock([url]),
        mapped,
    ] {
        assert_eq!(
            builder.build().unwrap_err().kind(),
            ErrorKind::InvalidOptions
        );
    }
}

/// See bullmq#2215.
#[test]
fn evicted_lock_mentions_eviction_and_doctor() {
    let scene = ProxiedServer::with_args(["--maxmemory-policy", "volatile-lru"]);
    let guard = scene.client().mutex("job").lock().unwrap();
    scene.query::<()>("CONFIG SET maxmemory 1");
    eventually("the lock is evicted", || !scene.exists("job"));
    scene.query::<()>("CONFIG SET maxmemory 0");
    let error = guard.unlock().unwrap_err();
    assert_eq!(error.loss_reason(), Some(LossReason::Revoked));
    let hint = error.hint().unwrap();
    assert!(
        hint.contains("eviction") && hint.contains("doctor()"),
        "{hint}"
    );
}

/// See redsync#83.
#[test]
#[cfg(all(target_os = "linux", target_env = "gnu"))]
fn host_with_six_slow_addresses_connects_and_dns_is_bounded() {
    let directory = tempfile::tempdir().unwrap();
    let (source, library) = (
        directory.path().join("slow.c"),
        directory.path().join("slow.so"),
    );
    std::fs::write(&source, include_str!("slow_network.c")).unwrap();
    let status = std::process::Command::new("cc")
        .args(["-shared", "-fPIC", "-o"])
        .args([&library, &source])
        .arg("-ldl")
        .status();
    assert!(status.unwrap().success());
    let scene = ProxiedServer::start();
    scene.query::<()>("ACL SETUSER job on >s3cret ~* &* +@all");
    scene
        .proxy
        .rule(|_| true, Action::DelayReply(LATENCY), Times::Always);
    Child::builder(connect_slowly)
        .arg(scene.proxy.port())
        .env("LD_PRELOAD", library)
        .spawn()
        .wait_for("done", secs(30));
}

const LATENCY: Duration = Duration::from_millis(200);

#[test]
#[ignore = "child process entry point"]
fn connect_slowly() {
    exit_with_parent();
    let ping =
        |host| Client::open(&format!("redis://job:s3cret@{host}:{}", child_args()[0]))?.ping();
    assert!(ping("six.test").unwrap() >= LATENCY);
    let (took, error) = timed(|| ping("hung.test").unwrap_err());
    assert!(error.to_string().contains("timed out"), "{error}");
    assert!(took < secs(10), "{took:?}");
    send_line("done");
}

#[test]
fn url_alone_cannot_disable_verification() {
    let builder = leasehold::Client::builder().url("rediss://localhost/#insecure");
    assert_eq!(
        builder.clone().build().unwrap_err().kind(),
        leasehold::ErrorKind::InvalidOptions
    );
    builder.tls_insecure(true).build().unwrap();
}

#[test]
fn password_option_is_not_taken_for_a_sentinel() {
    let builder = leasehold::Client::builder().sentinel("main", ["localhost", "password=s3cret"]);
    assert!(!format!("{:?}", builder.build().unwrap_err()).contains("s3cret"));
}
