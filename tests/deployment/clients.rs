//! `Client` and its builder: addresses, logins, connections, and settings outside their limits.

use std::thread;
use std::time::Duration;

use leasehold::testing::Server;
use leasehold::{Client, ConnectionManager, ErrorKind};
use test_support::prelude::*;

#[test]
fn making_a_client_does_no_io() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let url = format!("redis://{}/", listener.local_addr().unwrap());
    let _mutex = Client::open(&url).unwrap().mutex("job");
    assert!(listener.accept().is_err(), "the client connected");
}

#[test]
fn settings_outside_their_limits_are_refused_by_name() {
    let (ms, sec) = (Duration::from_millis, Duration::from_secs);
    let on = || Client::builder().url("redis://127.0.0.1:1/");
    let year = sec(365 * 86_400);
    for (setting, builder) in [
        ("no server", Client::builder()),
        (
            "not a Redis URL",
            Client::builder().url("http://127.0.0.1/"),
        ),
        ("ttl", on().ttl(ms(49))),
        ("ttl", on().ttl(year + ms(1))),
        ("io_timeout", on().io_timeout(Duration::ZERO)),
        ("connect_timeout", on().connect_timeout(sec(61))),
        ("pool_size", on().pool_size(0)),
        ("pool_size", on().pool_size(1001)),
        ("namespace", on().namespace(&"n".repeat(257))),
        ("namespace", on().namespace("a\nb")),
        ("label", on().label(&"l".repeat(129))),
    ] {
        let error = builder.build().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidOptions, "{error}");
        assert!(error.to_string().contains(setting), "{setting}: {error}");
    }
    for builder in [
        on().ttl(ms(50)),
        on().ttl(year),
        on().io_timeout(ms(1)).connect_timeout(sec(60)),
        on().pool_size(1000)
            .namespace(&"n".repeat(256))
            .label(&"l".repeat(128)),
    ] {
        builder.build().unwrap();
    }
}

/// Makes two clients renew a lock, wait for it and be notified.
fn use_two(clients: [&Client; 2]) {
    let [one, two] = clients;
    let guard = one.mutex("job").lock().unwrap();
    eventually("the lock is renewed", || one.metrics().renewals >= 1);
    thread::scope(|scope| {
        let waits = scope.spawn(|| two.mutex("job").try_lock_for(secs(60)).map(drop));
        let is_queued = || one.mutex("job").inspect().unwrap().waiter_count == 1;
        eventually("a thread waits", is_queued);
        guard.unlock().unwrap();
        waits.join().unwrap().unwrap();
    });
}

fn at(url: &str) -> Client {
    let ttl = Duration::from_secs(3);
    Client::builder().url(url).ttl(ttl).build().unwrap()
}

#[test]
fn locks_are_in_the_database_of_the_url() {
    let server = Server::start().unwrap();
    let url = format!("{}3", server.url());
    use_two([&at(&url), &at(&url)]);
    let _guard = at(&url).mutex("job").lock().unwrap();
    assert!(query::<bool>(&mut connect(&url), "EXISTS job"));
    assert!(!query::<bool>(&mut connect(&server.url()), "EXISTS job"));
    let missing = at(&format!("{}9999", server.url()));
    let (took, error) = timed(|| missing.mutex("job").lock().unwrap_err());
    assert_eq!(error.kind(), ErrorKind::InvalidOptions, "{error}");
    assert!(took < secs(10), "{took:?}");
}

#[test]
fn locks_work_over_a_unix_socket() {
    let server = Server::start().unwrap();
    let socket = server.unix_socket().unwrap();
    let url = format!("redis+unix://{}?db=2", socket.display());
    let client = at(&url);
    use_two([&client, &at(&url)]);
    server.kill().unwrap();
    let error = client.mutex("job").try_lock().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(error.to_string().contains(socket.to_str().unwrap()));
}

#[test]
fn program_with_a_redis_client_needs_no_url() {
    let server = Server::start().unwrap();
    let mut raw = connect(&server.url());
    query::<()>(&mut raw, "ACL SETUSER worker on >secret ~* &* +@all");
    let url = format!("redis://worker:secret@127.0.0.1:{}/3", server.port());
    let redis = redis::Client::open(url).unwrap();
    let info = redis.get_connection_info().clone();
    let client = Client::builder().connection(info).build().unwrap();
    let _guard = client.mutex("job").lock().unwrap();
    let mut theirs = redis.get_connection().unwrap();
    assert!(query::<bool>(&mut theirs, "EXISTS job"));
}

#[test]
fn login_of_the_url_may_contain_escaped_characters() {
    let server = Server::start_with(["--requirepass", "other"]).unwrap();
    let at_server = |login: &str| format!("redis://{login}@127.0.0.1:{}/", server.port());
    query::<()>(
        &mut connect(&at_server(":other")),
        "ACL SETUSER ba:tch on >p@ss/w:rd?#% ~* &* +@all",
    );
    let url = at_server("ba%3Atch:p%40ss%2Fw%3Ard%3F%23%25");
    use_two([&at(&url), &at(&url)]);
}

#[test]
fn ping_works_again_after_a_restart() {
    let server = Server::start().unwrap();
    let client = server.client();
    client.ping().unwrap();
    server.restart().unwrap();
    client.ping().unwrap();
    server.kill().unwrap();
    let error = client.ping().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
}

/// A holder is called `label@host/process/thread`.
#[test]
fn odd_labels_and_thread_names_are_shown_without_control_characters() {
    let server = Server::start().unwrap();
    for label in ["a@b/c,d;e: f", "{x}%d \\n \"q\" 'q'", "日本 🦀"] {
        let builder = Client::builder().url(&server.url()).label(label);
        let mutex = builder.build().unwrap().mutex("job");
        let held = mutex.clone();
        let thread = thread::Builder::new().name("two\nlines\u{7f} and;all".into());
        let guard = thread.spawn(move || held.lock().unwrap().into_owned());
        let _guard = guard.unwrap().join().unwrap();
        let holder = mutex.inspect().unwrap().holders[0].to_string();
        let end = format!("/{}/twolines and;all", std::process::id());
        assert!(holder.starts_with(&format!("{label}@")), "{holder:?}");
        assert!(holder.ends_with(&end), "{holder:?}");
        // The next holder sees the same text.
        mutex.force_unlock().unwrap();
        let next = server.client().mutex("job").lock().unwrap();
        let predecessor = format!("{:?}", next.predecessor());
        assert!(
            predecessor.contains(&format!("{holder:?}")),
            "{predecessor}"
        );
    }
}

#[test]
fn pool_of_the_user_is_used_and_not_exceeded() {
    let server = Server::start().unwrap();
    let manager = ConnectionManager::open(&server.url()).unwrap();
    let pool = r2d2::Pool::builder().max_size(2).min_idle(Some(0));
    let pool = pool.build(manager).unwrap();
    let client = Client::builder().pool(pool.clone()).build().unwrap();
    thread::scope(|scope| {
        for n in 0..8 {
            let client = &client;
            scope.spawn(move || {
                for round in 0..20 {
                    let mutex = client.mutex(format!("job-{}", (n + round) % 5));
                    mutex.try_lock_for(secs(60)).unwrap().unlock().unwrap();
                }
            });
        }
    });
    assert!(pool.state().connections <= 2);
    assert_eq!(client.metrics().acquired, 8 * 20);
    let taken = [(); 2].map(|()| pool.get().unwrap());
    let wait = Duration::from_millis(200);
    let error = client.mutex("job").try_lock_for(wait).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    drop(taken);
}

/// r2d2 tests its connections by default.
#[test]
fn pool_that_tests_its_connections_can_be_used() {
    let server = Server::start().unwrap();
    let manager = ConnectionManager::open(&server.url()).unwrap();
    let pool = r2d2::Pool::builder().max_size(1).build(manager).unwrap();
    let client = Client::builder().pool(pool.clone()).build().unwrap();
    client.mutex("job").lock().unwrap().unlock().unwrap();
    server.restart().unwrap();
    client.mutex("job").lock().unwrap().unlock().unwrap();
    server.kill().unwrap();
    let (took, error) = timed(|| Client::builder().pool(pool).build().unwrap_err());
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(took < secs(10), "{took:?}");
}

#[test]
fn debug_output_shows_names_but_no_password() {
    let server = Server::start_with(["--requirepass", "s3cret"]).unwrap();
    let port = server.port().to_string();
    let url = format!("redis://default:s3cret@127.0.0.1:{port}/4");
    let builder = Client::builder().url(&url).namespace("billing");
    let client = builder.clone().build().unwrap();
    let mutex = client.mutex("order:1");
    let guard = mutex.lock().unwrap();
    let manager = ConnectionManager::open(&url).unwrap();
    let pool = r2d2::Pool::builder().min_idle(Some(0));
    let pool = pool.build(manager.clone()).unwrap();
    let connection = pool.get().unwrap();
    for (shown, says) in [
        (format!("{builder:#?}"), "billing"),
        (format!("{client:#?}"), &*port),
        (format!("{mutex:#?}"), "order:1"),
        (format!("{guard:#?}"), "order:1"),
        (format!("{manager:#?}"), &*port),
        (format!("{:#?}", *connection), &*port),
        (format!("{pool:#?}"), ""),
        (format!("{:#?}", mutex.inspect().unwrap()), "order:1"),
    ] {
        assert!(!shown.contains("s3cret") && shown.contains(says), "{shown}");
    }
}
