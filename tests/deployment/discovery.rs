//! Sentinel discovery, the cluster slot map, and redirects.

use std::thread;

use leasehold::{Client, ErrorKind};
use test_support::prelude::*;

/// Runs `call` with no sentinel reachable and a service name that resolves to a live server.
fn assert_service_name_is_not_dialed(call: impl FnOnce(&Client) -> Option<ErrorKind>) {
    let decoy = ProxiedServer::start();
    let service = format!("redis://:secret@localhost:{}", decoy.proxy.port());
    let builder = Client::builder().sentinel(&service, ["127.0.0.1:1"]);
    let error = call(&builder.build().unwrap());
    assert_eq!(decoy.proxy.connections_total(), 0);
    assert_eq!(error, Some(ErrorKind::Unavailable));
}

#[test]
fn administration_does_not_dial_the_service_name() {
    for_each([LockType::Mutex, LockType::Write], |kind| {
        assert_service_name_is_not_dialed(|c| error_kind(kind.of(c, "job").force_unlock()));
        assert_service_name_is_not_dialed(|c| error_kind(kind.of(c, "job").inspect()));
    });
    assert_service_name_is_not_dialed(|c| error_kind(c.once("job").get()));
    assert_service_name_is_not_dialed(|c| error_kind(c.once("job").forget()));
    assert_service_name_is_not_dialed(|c| error_kind(c.semaphore("job", 1).set_permits(2)));
    assert_service_name_is_not_dialed(|c| error_kind(c.list("*")));
}

#[test]
fn blocked_waiter_does_not_dial_the_service_name() {
    assert_service_name_is_not_dialed(|c| error_kind(c.mutex("job").try_lock_for(secs(1))));
}

#[test]
fn errors_cite_the_discovered_address() {
    let scene = ProxiedServer::start();
    let sentinel = start_sentinel(scene.server.port(), 1, 60_000);
    let client = Client::builder()
        .sentinel(SERVICE_NAME, [sentinel.url()])
        .build()
        .unwrap();
    scene.query::<()>("LPUSH job data");
    let conflict = client.mutex("job").try_lock().unwrap_err();
    scene.server.kill().unwrap();
    let unreachable = client.mutex("job").try_lock().unwrap_err();
    let address = format!("127.0.0.1:{}", scene.server.port());
    for error in [conflict, unreachable] {
        assert!(error.to_string().contains(&address), "{error}");
        assert!(
            !format!("{error:?}").contains(&format!("{SERVICE_NAME}:6379")),
            "{error:?}"
        );
    }
}

#[test]
fn only_a_release_works_without_a_sentinel_majority() {
    let scene = ProxiedServer::start();
    let sentinels = [(); 3].map(|()| start_sentinel(scene.server.port(), 2, 60_000));
    let builder = Client::builder().sentinel(SERVICE_NAME, sentinels.iter().map(|s| s.url()));
    let mutex = builder.build().unwrap().mutex("job");
    let guard = mutex.lock().unwrap();
    sentinels[1].kill().unwrap();
    sentinels[2].kill().unwrap();
    // Outlasts the cached discovery.
    thread::sleep(ms(600));
    let errors = [
        error_kind(mutex.inspect()),
        error_kind(guard.verify()),
        error_kind(mutex.force_unlock()),
    ];
    assert_eq!(errors, [Some(ErrorKind::Unavailable); 3]);
    guard.unlock().unwrap();
}

#[test]
fn slot_miss_refreshes_the_slot_map() {
    let node = ProxiedServer::with_args(["--cluster-enabled", "yes"]);
    let mut raw = node.connection();
    assign_slots(&mut raw, node.proxy.port(), 0..1);
    let client = Client::builder()
        .cluster([node.proxy.url()])
        .build()
        .unwrap();
    let mutex = client.mutex("job");
    assert_eq!(error_kind(mutex.try_lock()), Some(ErrorKind::Unavailable));
    assign_slots(&mut raw, node.proxy.port(), 1..SLOTS);
    eventually("the cluster is up", || is_cluster_ready(&mut raw));
    mutex.try_lock().unwrap().unlock().unwrap();
}

#[test]
fn incomplete_redirect_is_not_followed() {
    let cluster = ClusterFixture::start(1, 0);
    let node = &cluster.nodes[0];
    let decoy = Proxy::start(format!("127.0.0.1:{}", node.server.port()));
    let unknown_host = format!("?:{}", decoy.port());
    for_each(
        [&*unknown_host, "127.0.0.1:99999", "127.0.0.1"],
        |endpoint| {
            for redirect in ["MOVED", "ASK"] {
                let name = format!("{redirect}-{}", endpoint.len());
                let mutex = cluster.builder().build().unwrap().mutex(&name);
                let reply = format!("-{redirect} {} {endpoint}\r\n", cluster.slot(&name));
                let action = Action::ReplaceReply(reply.into());
                node.proxy.rule(
                    move |c| is_acquire(c) && c.contains(&name),
                    action,
                    Times::Always,
                );
                let error = mutex.try_lock().unwrap_err();
                assert!(!error.to_string().contains(":6379/"), "{error}");
            }
        },
    );
    assert_eq!(decoy.connections_total(), 0);
}
