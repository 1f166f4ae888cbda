//! Servers that restart, load their data, are busy, or have too many clients.

use std::thread;
use std::time::Duration;

use leasehold::testing::Server;
use leasehold::{Client, ErrorKind, LossReason};
use redis::Connection;

use tempfile::TempDir;
use test_support::prelude::*;

#[test]
fn restart_without_data_costs_only_the_locks() {
    let server = Server::start().unwrap();
    let ttl = Duration::from_secs(6);
    let client = Client::builder().url(&server.url()).ttl(ttl);
    let client = client.build().unwrap();
    let renewed = client.mutex("renewed").lock().unwrap();
    let released = client.mutex("released").with_ttl(secs(60));
    let released = released.lock().unwrap();
    server.restart().unwrap();
    // The connections of the client are dead.
    client.mutex("new").try_lock().unwrap().unlock().unwrap();
    wait_until_ended(&renewed);
    assert_eq!(
        released.unlock().unwrap_err().loss_reason(),
        Some(LossReason::Revoked)
    );
}

#[test]
fn lock_survives_a_restart_with_data() {
    let data = TempDir::new().unwrap();
    let server = Server::start_with(["--dir", data.path().to_str().unwrap()]).unwrap();
    let client = server.client();
    let mutex = client.mutex("job").with_ttl(Duration::from_secs(9));
    let guard = mutex.lock().unwrap();
    query::<()>(&mut connect(&server.url()), "SAVE");
    server.restart().unwrap();
    let before = client.metrics().renewals;
    eventually("the lock is renewed", || client.metrics().renewals > before);
    guard.unlock().unwrap();
}

/// Reported as ioredis#358.
#[test]
fn waits_and_locks_survive_while_the_server_loads_its_data() {
    let data = TempDir::new().unwrap();
    let dir = data.path().to_str().unwrap();
    // Loading takes 1.5 s, and the server answers in between.
    let delay = ["--rdbcompression", "no", "--key-load-delay", "10000"];
    let server = Server::start_with(["--dir", dir].iter().chain(&delay)).unwrap();
    let client = server.client();
    let mut connection = connect_with_timeout(&server.url(), secs(60));
    let fill = "for i = 1, 150 do redis.call('SET', 'filler' .. i, string.rep('x', 200000)) end";
    let mut eval = redis::cmd("EVAL");
    eval.arg(fill).arg(0).exec(&mut connection).unwrap();
    let mutex = client.mutex("held").with_ttl(Duration::from_secs(15));
    let guard = mutex.lock().unwrap();
    query::<()>(&mut connection, "SAVE");
    thread::scope(|scope| {
        let restart = scope.spawn(|| server.restart());
        let waiter = scope.spawn(|| client.mutex("new").try_lock_for(secs(30)).map(drop));
        restart.join().unwrap().unwrap();
        waiter.join().unwrap().unwrap();
    });
    let before = client.metrics().renewals;
    eventually("the lock is renewed", || client.metrics().renewals > before);
    guard.unlock().unwrap();
}

#[test]
fn wait_goes_on_while_the_server_runs_a_long_script() {
    let server = Server::start_with(["--lua-time-limit", "50"]).unwrap();
    let client = server.client();
    thread::scope(|scope| {
        scope.spawn(|| {
            let mut raw = connect_with_timeout(&server.url(), secs(30));
            let mut endless = redis::cmd("EVAL");
            endless.arg("while true do end").arg(0);
            assert!(endless.exec(&mut raw).is_err(), "the script was killed");
        });
        let mut raw = connect(&server.url());
        let is_busy = |raw: &mut Connection| {
            try_query::<String>(raw, "PING").is_err_and(|e| e.code() == Some("BUSY"))
        };
        eventually("the server is busy", || is_busy(&mut raw));
        let error = client.mutex("job").try_lock().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        let waiter = scope.spawn(|| client.mutex("job").try_lock_for(secs(30)).map(drop));
        query::<()>(&mut raw, "SCRIPT KILL");
        waiter.join().unwrap().unwrap();
    });
}

/// kue#203: with a password, the server's words are the reply to the login, and were reported as a wrong password.
#[test]
fn wait_goes_on_while_the_server_has_too_many_clients() {
    for login in ["", ":secret@"] {
        let password = login.trim_matches([':', '@']);
        let args = ["--maxclients", "3", "--requirepass", password];
        let server = Server::start_with(args).unwrap();
        let url = format!("redis://{login}127.0.0.1:{}/", server.port());
        let taken = [(); 3].map(|()| connect(&url));
        let client = Client::open(&url).unwrap();
        let error = client.mutex("job").try_lock().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        thread::scope(|scope| {
            let waiter = scope.spawn(|| client.mutex("job").try_lock_for(secs(30)).map(drop));
            drop(taken);
            waiter.join().unwrap().unwrap();
        });
    }
}

#[test]
fn each_error_of_the_server_has_its_kind() {
    use ErrorKind::*;
    let scene = ProxiedServer::start();
    // The lock is held, so a replaced reply can't hide a grant.
    let _guard = scene.direct_client().mutex("job").lock().unwrap();
    let wrapped = |error: &str| {
        // Redis 6.2 reports errors of a command in a script like this.
        format!("ERR Error running script (call to f_1): @user_script:1: -{error}")
    };
    for (reply, kind) in [
        (
            "LOADING Redis is loading the dataset in memory",
            Unavailable,
        ),
        ("BUSY Redis is busy running a script.", Unavailable),
        (
            "TRYAGAIN Multiple keys request during rehashing",
            Unavailable,
        ),
        (
            "ERR Script attempted to access a non local key in a cluster node",
            Unavailable,
        ),
        ("CLUSTERDOWN The cluster is down", Unavailable),
        ("MASTERDOWN Link with MASTER is down", Unavailable),
        (
            "READONLY You can't write against a read only replica.",
            Unavailable,
        ),
        (
            "MISCONF Redis is configured to save RDB snapshots",
            Unavailable,
        ),
        ("NOREPLICAS Not enough good replicas to write.", Unavailable),
        ("ERR max number of clients reached", Unavailable),
        (&*wrapped("READONLY You can't write"), Unavailable),
        (
            "OOM command not allowed when used memory > 'maxmemory'.",
            OutOfMemory,
        ),
        (&*wrapped("OOM command not allowed"), OutOfMemory),
        ("NOAUTH Authentication required.", AccessDenied),
        ("WRONGPASS invalid username-password pair", AccessDenied),
        ("NOPERM no such right", AccessDenied),
        (
            "DENIED Redis is running in protected mode because",
            AccessDenied,
        ),
        (
            "WRONGTYPE Operation against a key holding the wrong kind",
            KeyConflict,
        ),
        ("MOVED 3999 127.0.0.1:6381", Unsupported),
        ("ERR unknown command 'EVALSHA'", Unsupported),
        ("ERR DB index is out of range", InvalidOptions),
        (
            "ERR Error running script: attempt to index a nil value",
            Script,
        ),
    ] {
        let client = scene.client();
        let bytes = format!("-{reply}\r\n").into_bytes();
        let action = Action::ReplaceReply(bytes);
        let rule = scene.proxy.rule(is_acquire, action, Times::Always);
        let error = on_other_thread(|| client.mutex("job").try_lock().map(drop)).unwrap_err();
        rule.remove();
        assert_eq!(error.kind(), kind, "{reply}: {error}");
        let is_temporary = matches!(kind, Unavailable | OutOfMemory);
        assert_eq!(error.is_retryable(), is_temporary, "{reply}");
        let port = scene.proxy.port().to_string();
        assert!(error.to_string().contains(&port), "{error}");
    }
}
