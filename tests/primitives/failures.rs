//! Servers that are away, silent or something else, and input that can't be right.

use std::io::Write;
use std::net::TcpListener;
use std::thread;
use std::time::Duration;

use leasehold::testing::{Server, suspend};
use leasehold::{Client, ErrorKind};
use test_support::prelude::*;

#[test]
fn without_a_server_there_is_no_lock_but_an_error_that_names_the_address() {
    let server = Server::start().unwrap();
    let client = server.client();
    client.mutex("job").lock().unwrap().unlock().unwrap();
    server.kill().unwrap();
    let error = client.mutex("job").try_lock().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    let port = server.port().to_string();
    assert!(error.to_string().contains(&port), "{error}");
}

#[test]
fn a_holder_whose_server_falls_silent_learns_that_its_lock_is_over() {
    let server = Server::start().unwrap();
    let proxy = Proxy::to(&server);
    let ttl = Duration::from_secs(2);
    let client = Client::builder().url(&proxy.url()).ttl(ttl);
    let guard = client.build().unwrap().mutex("job").lock().unwrap();
    proxy.black_hole(true);
    assert!(
        guard
            .lost()
            .recv_timeout(TIMEOUT)
            .unwrap_err()
            .is_disconnected()
    );
    assert!(guard.check().is_err());
    drop(guard);
    drop(server.client().mutex("job").try_lock_for(TIMEOUT).unwrap());
}

#[test]
fn a_port_with_another_kind_of_server_is_reported_as_such() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("redis://{}/", listener.local_addr().unwrap());
    thread::spawn(move || {
        for mut connection in listener.incoming().flatten() {
            let _ = connection.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n");
        }
    });
    let mutex = Client::open(&url).unwrap().mutex("job");
    let error = mutex.try_lock().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(error.to_string().contains("Redis protocol"), "{error}");
}

#[test]
fn a_wrong_password_is_reported_and_never_shown() {
    let server = Server::start_with(["--requirepass", "right"]).unwrap();
    let url = format!("redis://:s3cret@127.0.0.1:{}/", server.port());
    let client = Client::open(&url).unwrap();
    let error = client.mutex("job").lock().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::AccessDenied);
    let shown = format!("{error} {error:?} {client:?}");
    assert!(!shown.contains("s3cret"), "{shown}");
}

#[test]
fn invalid_names_and_options_are_errors_before_anything_is_sent() {
    let client = Client::open("redis://127.0.0.1:1/").unwrap(); // Nothing listens there.
    for name in ["", "a:lh:b", "a}b"] {
        let error = client.mutex(name).lock().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidName, "{name:?}");
    }
    let no_time = client.mutex("job").with_ttl(Duration::ZERO);
    assert_eq!(
        no_time.lock().unwrap_err().kind(),
        ErrorKind::InvalidOptions
    );
    assert!(Client::open("http://127.0.0.1/").is_err());
}

#[test]
fn a_key_with_other_data_is_left_untouched() {
    let server = Server::start().unwrap();
    server.query::<()>("SET job data");
    let error = server.client().mutex("job").lock().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::KeyConflict);
    // It may be a live lock of another library.
    assert!(!format!("{error:?}").contains("remove"), "{error}");
    let value: String = server.query("GET job");
    assert_eq!(value, "data");
}

#[test]
fn suspended_holder_has_lost_its_lock() {
    let server = Server::start().unwrap();
    let client = server.client();
    let guard = client.mutex("job").lock().unwrap();
    suspend(&client, Duration::from_secs(30));
    assert!(guard.check().is_err());
}

#[test]
fn deadline_counts_from_before_the_request() {
    let server = Server::start().unwrap();
    let proxy = Proxy::to(&server);
    let (ttl, second) = (secs(360), Duration::from_secs(1));
    let client = Client::builder().url(&proxy.url()).ttl(ttl);
    let mutex = client.io_timeout(TIMEOUT).build().unwrap().mutex("job");
    drop(mutex.lock().unwrap());
    proxy.black_hole(true);
    thread::scope(|scope| {
        scope.spawn(|| {
            thread::sleep(2 * second);
            proxy.black_hole(false);
        });
        let guard = mutex.lock().unwrap();
        assert!(guard.remaining() + second < ttl * 99 / 100);
    });
}

#[test]
fn failed_acquire_leaves_no_lock_behind() {
    let server = Server::start().unwrap();
    let proxy = Proxy::to(&server);
    let client = Client::builder().url(&proxy.url());
    let client = client.io_timeout(Duration::from_millis(200));
    let mutex = client.build().unwrap().mutex("job");
    drop(mutex.lock().unwrap());
    proxy.black_hole(true);
    assert!(mutex.try_lock().is_err());
    // Now the request arrives.
    proxy.black_hole(false);
    thread::sleep(Duration::from_secs(2));
    let before_it_expires = Duration::from_secs(20);
    let other = server.client().mutex("job");
    drop(other.try_lock_for(before_it_expires).unwrap());
}

#[test]
fn lock_stays_after_an_earlier_request_was_undone() {
    let server = Server::start().unwrap();
    let proxy = Proxy::to(&server);
    let client = Client::builder().url(&proxy.url());
    let client = client.io_timeout(Duration::from_millis(200));
    let mutex = client.build().unwrap().mutex("job");
    drop(mutex.lock().unwrap());
    proxy.black_hole(true);
    thread::scope(|scope| {
        scope.spawn(|| {
            thread::sleep(Duration::from_secs(1));
            proxy.black_hole(false);
        });
        let guard = mutex.lock().unwrap();
        // The earlier requests are undone once more a second later.
        thread::sleep(Duration::from_secs(3));
        guard.verify().unwrap();
    });
}
