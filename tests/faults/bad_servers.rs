//! Servers that can't be reached, don't answer, or refuse the login. The error has the right kind, comes in time, and shows no password.

use std::fmt::Write as _;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use leasehold::testing::Server;
use leasehold::{Client, Error, ErrorKind};
use test_support::prelude::*;

const SECRET: &str = "s3cret-Passw0rd";
const WAIT: Duration = Duration::from_millis(400);

/// All that a program could print of an error.
fn printed(error: &Error) -> String {
    let mut all = format!("{error} {error:?} {:?}", error.nodes());
    let mut source = std::error::Error::source(error);
    while let Some(cause) = source {
        let _ = write!(all, " {cause} {cause:?}");
        source = cause.source();
    }
    all
}

#[track_caller]
fn assert_told(error: &Error, kind: ErrorKind, port: u16) {
    assert_eq!(error.kind(), kind, "{error}");
    assert_eq!(error.name(), Some("order:1"), "{error}");
    assert!(error.to_string().contains(&port.to_string()), "{error}");
    assert!(!printed(error).contains(SECRET), "{}", printed(error));
}

/// A client with a password in its URL.
fn client_at(port: u16) -> Client {
    let ms = Duration::from_millis(300);
    let url = format!("redis://:{SECRET}@127.0.0.1:{port}/");
    let builder = Client::builder().url(&url).ttl(Duration::from_secs(2));
    builder.io_timeout(ms).connect_timeout(ms).build().unwrap()
}

/// One attempt, a bounded wait, a ping and an inspection all fail with `Unavailable`.
#[track_caller]
fn assert_unavailable(port: u16) {
    let client = client_at(port);
    let mutex = client.mutex("order:1");
    let (took, ()) = timed(|| {
        for error in [
            mutex.try_lock().unwrap_err(),
            mutex.try_lock_for(WAIT).unwrap_err(),
            mutex.inspect().unwrap_err(),
        ] {
            assert_told(&error, ErrorKind::Unavailable, port);
            assert!(error.is_retryable());
        }
        let ping = client.ping().unwrap_err();
        assert_eq!(ping.kind(), ErrorKind::Unavailable, "{ping}");
        assert!(!printed(&ping).contains(SECRET));
    });
    assert!(took < secs(10), "{took:?}");
}

#[test]
fn wrong_login_is_access_denied_at_once() {
    let server = Server::start_with(["--requirepass", "another"]).unwrap();
    let port = server.port();
    for login in [
        format!(":{SECRET}@"),
        format!("nobody:{SECRET}@"),
        // No password at all.
        String::new(),
    ] {
        let client = Client::open(&format!("redis://{login}127.0.0.1:{port}/")).unwrap();
        let mutex = client.mutex("order:1");
        let (took, ()) = timed(|| {
            for error in [
                mutex.lock().unwrap_err(),
                mutex.try_lock().unwrap_err(),
                mutex.inspect().unwrap_err(),
                mutex.force_unlock().unwrap_err(),
            ] {
                assert_told(&error, ErrorKind::AccessDenied, port);
                assert!(!error.is_retryable());
            }
        });
        assert!(took < secs(10), "{took:?}");
        assert_eq!(client.ping().unwrap_err().kind(), ErrorKind::AccessDenied);
    }
}

#[test]
fn password_that_the_server_does_not_want_is_not_shown() {
    let server = Server::start().unwrap();
    let error = client_at(server.port()).mutex("order:1").try_lock();
    let error = error.unwrap_err();
    assert_told(&error, ErrorKind::AccessDenied, server.port());
    assert!(error.hint().unwrap().contains("the server has no password"));
}

#[test]
fn closed_port_is_unavailable() {
    let proxy = Proxy::start("127.0.0.1:1");
    proxy.refuse(true);
    assert_unavailable(proxy.port());
}

#[test]
fn server_that_never_answers_is_unavailable() {
    let silent = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    assert_unavailable(silent.local_addr().unwrap().port());
}

/// Sends the same answer to each connection, and closes it.
fn answering(answer: &'static [u8]) -> u16 {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        let serve = |mut stream: TcpStream| {
            let _ = stream.set_read_timeout(Some(Duration::from_secs(1)));
            let _ = stream.read(&mut [0; 4096]);
            let _ = stream.write_all(answer);
        };
        listener.incoming().flatten().for_each(|stream| {
            thread::spawn(move || serve(stream));
        });
    });
    port
}

#[test]
fn server_of_another_protocol_is_unavailable() {
    for answer in [
        &b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\nBad Request"[..],
        b"SSH-2.0-OpenSSH_9.6\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
        // Closes the connection without a reply.
        b"",
    ] {
        assert_unavailable(answering(answer));
    }
}

#[test]
fn wait_ends_in_time_if_the_server_fails_meanwhile() {
    for dies in [true, false] {
        let server = Server::start().unwrap();
        let ms = Duration::from_millis(300);
        let builder = Client::builder().url(&server.url()).io_timeout(ms);
        let (holder, client) = (server.client(), builder.build().unwrap());
        let _guard = holder.mutex("order:1").lock().unwrap();
        let wait = Duration::from_secs(2);
        thread::scope(|scope| {
            let waiter = scope.spawn(|| {
                let mutex = client.mutex("order:1");
                timed(|| mutex.try_lock_for(wait).map(drop).unwrap_err())
            });
            eventually("a thread waits", || {
                waiter.is_finished() || holder.mutex("order:1").inspect().unwrap().waiter_count == 1
            });
            match dies {
                true => server.kill().unwrap(),
                false => server.pause().unwrap(),
            }
            let (took, error) = waiter.join().unwrap();
            assert_told(&error, ErrorKind::Unavailable, server.port());
            assert!(took >= wait && took < secs(10), "{took:?}");
        });
    }
}

#[test]
fn wait_goes_on_after_a_restart_of_the_server() {
    let server = Server::start().unwrap();
    let (holder, client) = (server.client(), server.client());
    let _guard = holder.mutex("order:1").lock().unwrap();
    thread::scope(|scope| {
        let waiter = scope.spawn(|| client.mutex("order:1").try_lock_for(secs(60)).map(drop));
        let is_queued = || holder.mutex("order:1").inspect().unwrap().waiter_count == 1;
        eventually("a thread waits", is_queued);
        server.restart().unwrap();
        waiter.join().unwrap().unwrap();
    });
}
