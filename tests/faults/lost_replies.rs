//! Requests with an unknown outcome. They leave no lock without a holder.

use std::time::Duration;

use leasehold::testing::suspend;
use leasehold::{Client, ErrorKind, Predecessor};
use test_support::prelude::*;

/// No lock may become free only because its lease expires.
const TTL: Duration = Duration::from_secs(600);

fn client(scene: &ProxiedServer) -> Client {
    let builder = scene.builder().io_timeout(Duration::from_millis(300));
    builder.ttl(TTL).build().unwrap()
}

fn is_acquire(command: &Request) -> bool {
    command.runs("acquire")
}

fn is_release(command: &Request) -> bool {
    command.runs("release")
}

#[track_caller]
fn assert_becomes_free(scene: &ProxiedServer, name: &str) {
    eventually(name, || !scene.exists(name));
}

/// The server may have granted the lock before its script failed.
#[test]
fn acquire_that_the_server_answers_with_an_error_is_undone() {
    let scene = ProxiedServer::start();
    for reply in ["-ERR half way", "+strange", ":1", "*1\r\n:1"] {
        let said = Action::ReplaceReply(format!("{reply}\r\n").into_bytes());
        let met = scene.proxy.rule(is_acquire, said, Times::Once);
        let error = client(&scene).mutex("m").try_lock().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Script, "{reply}: {error}");
        assert_eq!(met.hits(), 1);
        assert_becomes_free(&scene, "m");
    }
}

/// The server checks the rights of a user at each command of a script.
#[test]
fn acquire_without_a_right_leaves_no_lock() {
    let scene = ProxiedServer::start();
    for lacking in ["get", "set", "time", "hset", "pexpire"] {
        scene.query::<()>(&format!(
            "ACL SETUSER {lacking} on >pw ~* &* +@all -{lacking}"
        ));
        let login = format!("redis://{lacking}:pw@");
        let url = scene.server.url().replace("redis://", &login);
        let client = Client::builder().url(&url).ttl(TTL).build().unwrap();
        let error = client.mutex(lacking).try_lock().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
        assert_becomes_free(&scene, lacking);
    }
}

/// The first attempt is carried out. The second one can't connect, and its error must not hide that.
#[test]
fn acquire_is_undone_although_its_second_attempt_was_not_sent() {
    let scene = ProxiedServer::start();
    let builder = scene.builder().ttl(TTL).pool_size(1);
    let client = builder.io_timeout(TIMEOUT).build().unwrap();
    client.ping().unwrap();
    let carried_out = Action::DelayReply(secs(60));
    let carried_out = scene.proxy.rule(is_acquire, carried_out, Times::Once);
    let error = std::thread::scope(|scope| {
        scope.spawn(|| {
            assert!(carried_out.wait_hit(TIMEOUT));
            scene.proxy.refuse(true);
            scene.proxy.disconnect_all();
        });
        client.mutex("m").try_lock().unwrap_err()
    });
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(scene.exists("m"));
    scene.proxy.refuse(false);
    assert_becomes_free(&scene, "m");
}

/// redisson#4109, #5358.
#[test]
fn acquire_is_undone_although_its_client_was_dropped() {
    let scene = ProxiedServer::start();
    scene
        .proxy
        .rule(is_acquire, Action::DropReply, Times::Always);
    let client = client(&scene);
    client.mutex("m").try_lock().unwrap_err();
    drop(client);
    assert_becomes_free(&scene, "m");
    eventually("the connections are closed", || {
        scene.proxy.connections() == 0
    });
}

#[test]
fn clean_up_goes_on_until_the_server_answers() {
    let scene = ProxiedServer::start();
    let client = client(&scene);
    let is_clean_up = |c: &Request| c.runs("leave") || c.runs("release");
    let lost = Action::DisconnectBeforeRequest;
    let lost = scene.proxy.rule(is_clean_up, lost, Times::N(12));
    let held = client.mutex("released").lock().unwrap();
    scene.proxy.rule(is_acquire, Action::DropReply, Times::Once);
    client.mutex("given-up").try_lock().unwrap_err();
    drop(held);
    assert!(lost.wait_hits(12, TIMEOUT));
    assert_becomes_free(&scene, "released");
    assert_becomes_free(&scene, "given-up");
}

/// A renewal may have been carried out although its reply was lost. Then the server's lease is longer than the client's.
#[test]
fn lost_lock_is_released_and_keeps_no_name() {
    let scene = ProxiedServer::start();
    let client = client(&scene);
    let mutex = client.mutex("m").with_hold_at_least(TTL);
    let guard = mutex.lock().unwrap();
    suspend(&client, TTL);
    assert_eq!(guard.unlock().unwrap_err().kind(), ErrorKind::Lost);
    assert_becomes_free(&scene, "m");
    let next = client.mutex("m").lock().unwrap();
    assert!(matches!(next.predecessor(), Predecessor::Abandoned { .. }));
}

/// Otherwise the end of a short program would leave the lock taken until the end of its ttl.
#[test]
fn flush_returns_when_late_releases_have_arrived() {
    let scene = ProxiedServer::start();
    let client = client(&scene);
    let guard = client.mutex("m").lock().unwrap();
    let lost = scene
        .proxy
        .rule(is_release, Action::DropRequest, Times::Always);
    guard.unlock().unwrap_err();
    assert!(!client.flush(Duration::from_millis(100)));
    lost.remove();
    assert!(client.flush(TIMEOUT));
    assert!(!scene.exists("m"));
}

/// A program may end soon after it has completed its job, so this does not wait for its turn in the background.
#[test]
fn completion_is_sent_although_another_release_has_just_failed() {
    let scene = ProxiedServer::start();
    let client = client(&scene);
    let run = client.once("job").begin().unwrap().expect("an open job");
    let guard = client.mutex("m").lock().unwrap();
    let lost = scene
        .proxy
        .rule(is_release, Action::DropRequest, Times::Once);
    guard.unlock().unwrap_err();
    assert_eq!(lost.hits(), 1);
    run.complete().unwrap();
}

/// A job that is due every minute would miss its next run on all hosts.
#[test]
fn late_release_does_not_keep_the_name_for_longer() {
    let scene = ProxiedServer::start();
    let client = client(&scene);
    let least = Duration::from_secs(60);
    let guard = client.mutex("m").with_hold_at_least(least).lock().unwrap();
    let start = std::time::Instant::now();
    let lost = scene
        .proxy
        .rule(is_release, Action::DropRequest, Times::N(8));
    guard.unlock().unwrap_err();
    assert!(lost.wait_hits(8, TIMEOUT));
    eventually("the lock is released", || {
        scene.query::<String>("GET m").starts_with("cooldown")
    });
    // The release was delayed by more than 8 s.
    let end = start.elapsed() + scene.ttl("m");
    assert!(end < least + Duration::from_secs(5), "{end:?}");
}

#[test]
#[ignore = "child process entry point"]
pub(crate) fn lock_once() {
    let client = Client::open(&child_args()[0]).unwrap();
    match client.mutex("m").try_lock() {
        Ok(_guard) => send_line("locked"),
        Err(error) => send_line(error.to_string()),
    }
}

/// A signal ends the system call that reads the reply.
#[test]
fn process_that_is_stopped_while_it_waits_for_a_reply_goes_on() {
    let scene = ProxiedServer::start();
    let slow = Action::DelayReply(Duration::from_millis(700));
    let slow = scene.proxy.rule(is_acquire, slow, Times::Once);
    let role = Child::builder(lock_once);
    let child = role.arg(scene.proxy.url()).spawn();
    assert!(slow.wait_hit(TIMEOUT));
    child.pause();
    child.resume();
    assert_eq!(child.recv_line(TIMEOUT), "locked");
}

/// The holder had finished its work, although the server learned of this too late.
#[test]
fn release_after_the_end_of_the_lease_is_no_crash() {
    let scene = ProxiedServer::start();
    let client = scene.builder().ttl(Duration::from_secs(1)).build().unwrap();
    let lost = scene
        .proxy
        .rule(is_release, Action::DropRequest, Times::Always);
    let locks: [(&str, &dyn Fn()); 2] = [
        ("m", &|| drop(client.mutex("m").lock().unwrap())),
        ("rw", &|| drop(client.rw_lock("rw").write().unwrap())),
    ];
    locks.iter().for_each(|(_, lock_once)| lock_once());
    eventually("the leases are over", || {
        !scene.exists("m") && !client.rw_lock("rw").is_locked().unwrap()
    });
    lost.remove();
    assert!(client.flush(TIMEOUT));
    let mutex = client.mutex("m").lock().unwrap();
    assert_eq!(*mutex.predecessor(), Predecessor::Clean);
    let writer = client.rw_lock("rw").write().unwrap();
    assert_eq!(*writer.predecessor(), Predecessor::Clean);
}

/// Its work was cut off, so this is no normal end.
#[test]
fn next_writer_learns_that_the_last_one_was_too_slow() {
    let scene = ProxiedServer::start();
    let client = client(&scene);
    let lock = client.rw_lock("rw");
    let short = lock.clone().with_fixed_lease(Duration::from_millis(300));
    let writer = short.write().unwrap();
    eventually("the lease is over", || !lock.is_locked().unwrap());
    assert_eq!(writer.unlock().unwrap_err().kind(), ErrorKind::Lost);
    assert!(client.flush(TIMEOUT));
    let next = lock.write().unwrap();
    assert!(matches!(next.predecessor(), Predecessor::Abandoned { .. }));
}
