//! How long a wait lasts when the server fails.

use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use leasehold::testing::{Server, queued};
use leasehold::{Client, ErrorKind};
use test_support::prelude::*;

use super::{registered, waiting};

const WAIT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
enum Fault {
    Killed,
    Refusing,
    Stopped,
    Silent,
    /// The server answers everything except this command.
    NoReplyTo(&'static str),
}

impl Fault {
    fn happen(self, scene: &ProxiedServer) {
        match self {
            Fault::Killed => scene.server.kill().unwrap(),
            Fault::Refusing => {
                scene.proxy.refuse(true);
                scene.proxy.disconnect_all();
            }
            Fault::Stopped => scene.server.pause().unwrap(),
            Fault::Silent => scene.proxy.black_hole(true),
            Fault::NoReplyTo(what) => {
                let matches = move |c: &Request| c.name() == what || c.runs(what);
                scene.proxy.rule(matches, Action::DropReply, Times::Always);
            }
        }
    }
}

/// redisson#543, #2790, #2801: a bounded wait hangs when the server is down or the subscription stalls.
#[test]
fn bounded_wait_ends_in_time_despite_faults() {
    let faults = [
        Fault::Killed,
        Fault::Refusing,
        Fault::Stopped,
        Fault::Silent,
        Fault::NoReplyTo("SUBSCRIBE"),
        Fault::NoReplyTo("acquire"),
        Fault::NoReplyTo("leave"),
    ];
    thread::scope(|scope| {
        for (fault, comes_first) in faults.into_iter().flat_map(|f| [(f, true), (f, false)]) {
            scope.spawn(move || {
                let scene = ProxiedServer::start();
                let outsider = scene.direct_client();
                let _held = outsider.mutex("m").lock().unwrap().into_owned();
                let client = client_with_long_timeouts(scene.builder());
                if comes_first {
                    fault.happen(&scene);
                }
                let mutex = client.mutex("m");
                let waiter = thread::spawn(move || timed(|| mutex.try_lock_for(WAIT).map(drop)));
                if !comes_first {
                    eventually("a thread waits", || {
                        outsider.mutex("m").inspect().unwrap().waiter_count == 1
                            || waiter.is_finished()
                    });
                    fault.happen(&scene);
                }
                let (took, result) = join_thread(waiter);
                let kind = result.unwrap_err().kind();
                let known = [ErrorKind::Unavailable, ErrorKind::TimedOut];
                assert!(known.contains(&kind), "{fault:?}: {kind:?}");
                assert_in_time(
                    took,
                    WAIT,
                    &format!("{fault:?}, comes first: {comes_first}"),
                );
                // Drop this before the holder, because the holder's release would wait for the server.
                drop(scene);
            });
        }
    });
}

/// A host that is switched off behaves like this. Here it is a stopped server with a full queue of connections.
#[test]
fn bounded_wait_ends_in_time_if_no_connection_comes_about() {
    let server = Server::start_with(["--tcp-backlog", "1"]).unwrap();
    server.pause().unwrap();
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, server.port()));
    let queue: Vec<TcpStream> = (0..100)
        .map_while(|_| TcpStream::connect_timeout(&address, Duration::from_millis(200)).ok())
        .collect();
    assert!(queue.len() < 100, "the queue is not full");
    let client = client_with_long_timeouts(Client::builder().url(&server.url()));
    let (took, result) = timed(|| client.mutex("m").try_lock_for(WAIT));
    assert_eq!(result.unwrap_err().kind(), ErrorKind::Unavailable);
    assert_in_time(took, WAIT, "no connection");
}

#[test]
fn unbounded_wait_outlives_a_short_outage_only() {
    let (short, long) = (ProxiedServer::start(), ProxiedServer::start());
    short.server.kill().unwrap();
    long.server.kill().unwrap();
    let patient = waiting(&short.client(), "m");
    let client = long.builder().ttl(Duration::from_secs(1)).build().unwrap();
    let start = Instant::now();
    let hopeless = thread::spawn(move || client.mutex("m").lock().map(drop));
    eventually("the client has tried twice", || {
        short.proxy.connections_total() >= 2
    });
    short.server.restart().unwrap();
    join_thread(patient);
    let error = join_thread(hopeless).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(start.elapsed() >= Duration::from_secs(5));
}

/// A cancelled thread waits for the reply to its last request, but for nothing else.
#[test]
fn cancelled_wait_ends_while_the_server_is_silent() {
    let scene = ProxiedServer::start();
    let outsider = scene.direct_client();
    let _held = outsider.mutex("m").lock().unwrap().into_owned();
    let canceller = leasehold::CancellationToken::new();
    let client = scene.builder().cancelled_by(&canceller).build().unwrap();
    let mutex = client.mutex("m");
    let waiter = thread::spawn(move || mutex.lock().map(drop));
    registered(&outsider, "m", 1);
    scene.proxy.black_hole(true);
    canceller.cancel();
    let error = join_thread(waiter).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Cancelled);
    scene.proxy.black_hole(false);
    registered(&outsider, "m", 0);
}

/// Each of them would wait for as long again when the one before it has given up.
#[test]
fn threads_behind_each_other_give_up_together_when_the_server_is_down() {
    let scene = ProxiedServer::start();
    let builder = scene.builder().local_handoff(Duration::ZERO);
    let client = builder.ttl(WAIT).build().unwrap();
    let guard = client.mutex("m").lock().unwrap();
    let lock = |_| {
        let mutex = client.mutex("m");
        thread::spawn(move || mutex.lock().map(drop).unwrap_err().kind())
    };
    let threads: Vec<_> = (0..10).map(lock).collect();
    eventually("all threads wait", || queued(&client) == 10);
    scene.server.kill().unwrap();
    let start = Instant::now();
    guard.unlock().unwrap_err();
    for thread in threads {
        assert_eq!(join_thread(thread), ErrorKind::Unavailable);
    }
    // A single thread gives up after 5 s.
    let took = start.elapsed();
    assert!(took < Duration::from_secs(20), "{took:?}");
}

#[test]
fn request_cut_short_after_a_local_wait_is_a_timeout() {
    let scene = ProxiedServer::start();
    let client = client_with_long_timeouts(scene.builder());
    // A fixed lease is never handed off, so the waiter has to contact the server.
    let guard = client.mutex("m").with_fixed_lease(secs(60)).lock().unwrap();
    let dropped = scene
        .proxy
        .rule(|c| c.runs("acquire"), Action::DropRequest, Times::Always);
    thread::scope(|scope| {
        let waiter = scope.spawn(|| client.mutex("m").try_lock_for(3 * WAIT).map(drop));
        eventually("the waiter is queued", || queued(&client) == 1);
        guard.unlock().unwrap();
        assert!(dropped.wait_hits(1, TIMEOUT));
        let error = waiter.join().unwrap().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TimedOut, "{error}");
    });
}
