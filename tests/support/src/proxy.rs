//! A RESP-aware proxy that drops, delays, duplicates or replaces requests and replies.

mod connection;
mod replies;
mod resp;
mod rules;
mod shared;

use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Once};
use std::thread::{self, JoinHandle};
use std::time::Duration;
use std::{io, mem};

use leasehold::testing::{Port, Server};
use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit, setrlimit};

use crate::{eventually_within, spawn_named};
use connection::Connection;
use rules::Rule;
pub use rules::{Action, Matcher, Request, RuleHandle, Times, loading_error, named, reply_with};
use shared::{Shared, Stats};

const LISTEN_TIMEOUT: Duration = Duration::from_secs(5);

/// A fault-injecting TCP proxy. Dropping it closes all connections and joins all threads.
#[derive(Debug)]
pub struct Proxy {
    port: Port,
    shared: Arc<Shared>,
    /// `None` while the proxy refuses connections.
    acceptor: Mutex<Option<JoinHandle<()>>>,
}

impl Proxy {
    /// Starts a proxy to `upstream`, such as `127.0.0.1:6379`, which need not be listening yet.
    pub fn start(upstream: impl Into<String>) -> Proxy {
        let upstream = upstream.into();
        let upstream: SocketAddr = upstream
            .parse()
            .unwrap_or_else(|_| panic!("invalid socket address: {upstream}"));
        let (port, listener) = bind_reserved_port();
        Proxy::start_on(port, listener, upstream)
    }

    /// Starts a proxy, and behind it a server that has to know the proxy's port when it starts.
    pub(crate) fn with_server(start_server: impl FnOnce(u16) -> Server) -> (Proxy, Server) {
        let (port, listener) = bind_reserved_port();
        let server = start_server(port.number());
        let upstream = (Ipv4Addr::LOCALHOST, server.port()).into();
        (Proxy::start_on(port, listener, upstream), server)
    }

    fn start_on(port: Port, listener: TcpListener, upstream: SocketAddr) -> Proxy {
        let proxy = Proxy {
            port,
            shared: Arc::new(Shared::new(upstream)),
            acceptor: Mutex::default(),
        };
        proxy.spawn_acceptor(listener);
        proxy
    }

    /// Starts a proxy in front of `server`.
    pub fn to(server: &Server) -> Proxy {
        Proxy::start(format!("127.0.0.1:{}", server.port()))
    }

    pub fn port(&self) -> u16 {
        self.port.number()
    }

    /// Returns the URL for connecting through the proxy.
    pub fn url(&self) -> String {
        format!("redis://{}/", self.address())
    }

    /// Applies `action` to matching requests. The oldest rule that is not exhausted wins.
    pub fn rule(&self, matches: impl Matcher, action: Action, times: Times) -> RuleHandle {
        let rule = Arc::new(Rule::new(matches, action, times));
        self.shared
            .update(|state| state.rules.push(Arc::clone(&rule)));
        RuleHandle {
            rule,
            shared: Arc::clone(&self.shared),
        }
    }

    pub fn once(&self, matches: impl Matcher, action: Action) -> RuleHandle {
        self.rule(matches, action, Times::Once)
    }

    pub fn always(&self, matches: impl Matcher, action: Action) -> RuleHandle {
        self.rule(matches, action, Times::Always)
    }

    /// Makes the server seem to have exactly these `scripts` in its cache, besides those that it
    /// has run. Really loading them all would double the cost of a server.
    ///
    /// Until such a script has run, the server gets an `EVAL` in place of each `EVALSHA`. The rules
    /// and the log see the original request.
    pub(crate) fn load_on_first_use(&self, scripts: impl IntoIterator<Item = &'static str>) {
        let scripts = scripts.into_iter().collect();
        self.shared.update(|state| state.unloaded = scripts);
    }

    /// Accepts `WATCH` without forwarding it, like a proxy that shares its connections.
    pub fn ignore_watch(&self) -> RuleHandle {
        self.always(|request| request.name() == "WATCH", Action::Ignore)
    }

    /// Returns the request log, oldest first. Only the most recent 64 MiB are retained.
    pub fn commands(&self) -> Vec<Arc<Request>> {
        self.shared
            .read(|state| state.stats.log.iter().cloned().collect())
    }

    /// Counts the matching requests in the log. Panics if the log has been truncated.
    pub fn count(&self, mut matches: impl FnMut(&Request) -> bool) -> usize {
        assert!(
            !self.shared.read(|state| state.stats.log_truncated),
            "request log was truncated; call `reset_counts` earlier"
        );
        self.commands()
            .iter()
            .filter(|request| matches(request))
            .count()
    }

    /// Returns the number of round trips. A pipeline counts as one.
    pub fn round_trips(&self) -> usize {
        self.shared.read(|state| state.stats.round_trips)
    }

    /// Returns the number of open client connections.
    pub fn connections(&self) -> usize {
        self.shared.count_connections(Connection::is_open_client)
    }

    /// Returns the number of open connections from sentinels, which are exempt from rules and
    /// excluded from all other counters.
    pub fn sentinel_connections(&self) -> usize {
        self.shared.count_connections(Connection::is_sentinel)
    }

    /// Returns the number of client connections accepted since the last
    /// [`reset_counts`](Self::reset_counts).
    pub fn connections_total(&self) -> usize {
        self.shared.read(|state| state.stats.connections)
    }

    /// Resets all counters and the log, but not the rules and their hits.
    pub fn reset_counts(&self) {
        self.shared.update(|state| state.stats = Stats::default());
    }

    /// Closes all existing connections, discarding any withheld or delayed requests.
    pub fn disconnect_all(&self) {
        // Drain the listen backlog first. It is FIFO, so once the wakeup connection has been
        // accepted, all earlier connections are registered.
        if self.acceptor.lock().is_some()
            && let Ok(wakeup) = self.wake_acceptor().and_then(|wakeup| wakeup.local_addr())
        {
            self.shared.wait_until(LISTEN_TIMEOUT, |state| {
                !state.pending_wakeups.contains(&wakeup)
            });
        }
        for conn in self.shared.read(|state| state.connections.clone()) {
            conn.close(&self.shared);
        }
    }

    /// Silently drops all traffic on existing connections, like an expired NAT entry.
    pub fn black_hole_existing(&self) {
        self.shared.update(|state| {
            for conn in &state.connections {
                conn.black_hole();
            }
        });
    }

    /// Starts or stops refusing new connections. Existing connections are unaffected.
    pub fn refuse(&self, on: bool) {
        let address = self.address();
        if on {
            self.stop_accepting();
            // A child process forked by another test keeps the listener open until it calls `exec`.
            eventually_within(LISTEN_TIMEOUT, &format!("{address} is closed"), || {
                TcpStream::connect(address).is_err()
            });
        } else if self.acceptor.lock().is_none() {
            self.shared.update(|state| state.refusing = false);
            // Another test may briefly bind the port to check whether it is free.
            eventually_within(LISTEN_TIMEOUT, &format!("{address} can be bound"), || {
                TcpListener::bind(address)
                    .map(|listener| self.spawn_acceptor(listener))
                    .is_ok()
            });
        }
    }

    /// Closes all connections and refuses new ones until `refuse(false)`.
    pub fn partition(&self) {
        self.refuse(true);
        self.disconnect_all();
    }

    /// Suspends or resumes forwarding in both directions. Connections are still accepted, and
    /// pending data is delivered when forwarding resumes.
    pub fn black_hole(&self, on: bool) {
        self.shared.update(|state| state.black_hole = on);
    }

    /// Removes every fault, so that new connections work.
    pub(crate) fn heal(&self) {
        self.shared.update(|state| state.rules.clear());
        self.black_hole(false);
        self.refuse(false);
    }

    /// Adds `round_trip` to the latency of every connection, half in each direction. Data that
    /// arrives while earlier data is being delayed waits for that first.
    pub fn set_latency(&self, round_trip: Duration) {
        self.shared.update(|state| state.latency = round_trip);
    }

    fn address(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.port()).into()
    }

    fn spawn_acceptor(&self, listener: TcpListener) {
        let shared = Arc::clone(&self.shared);
        let acceptor = spawn_named("proxy", move || accept_loop(&shared, &listener));
        *self.acceptor.lock() = Some(acceptor);
    }

    /// Unblocks the acceptor thread by connecting to the listener.
    fn wake_acceptor(&self) -> io::Result<TcpStream> {
        // Connect under the lock, so that the acceptor cannot mistake the wakeup for a client.
        self.shared.update(|state| {
            let wakeup = TcpStream::connect_timeout(&self.address(), Duration::from_secs(1))?;
            state.pending_wakeups.insert(wakeup.local_addr()?);
            Ok(wakeup)
        })
    }

    fn stop_accepting(&self) {
        let Some(acceptor) = self.acceptor.lock().take() else {
            return;
        };
        self.shared.update(|state| state.refusing = true);
        // If the wakeup fails, the acceptor stays blocked and joining it would hang.
        if let Ok(_wakeup) = self.wake_acceptor() {
            let _ = acceptor.join();
        }
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.stop_accepting();
        self.disconnect_all();
        for thread in self.shared.update(|state| mem::take(&mut state.threads)) {
            let _ = thread.join();
        }
    }
}

/// A proxied connection takes three descriptors, and all tests of a binary share one process. They
/// need more than the 1,024 that many shells allow by default.
fn raise_descriptor_limit() {
    static RAISED: Once = Once::new();
    RAISED.call_once(|| {
        let mut limit = getrlimit(Resource::Nofile);
        // macOS has no hard limit, but rejects a soft one above 10,240.
        limit.current = limit.maximum.or(Some(10_240));
        let _ = setrlimit(Resource::Nofile, limit);
    });
}

/// The reservation keeps other tests from taking the port while the proxy refuses connections.
fn bind_reserved_port() -> (Port, TcpListener) {
    raise_descriptor_limit();
    loop {
        let port = Port::reserve().expect("failed to reserve a port");
        if let Ok(listener) = TcpListener::bind((Ipv4Addr::LOCALHOST, port.number())) {
            return (port, listener);
        }
    }
}

fn accept_loop(shared: &Arc<Shared>, listener: &TcpListener) {
    loop {
        let accepted = listener.accept();
        let peer = accepted.as_ref().ok().map(|(_, peer)| *peer);
        let (refusing, is_wakeup) = shared.update(|state| {
            (
                state.refusing,
                peer.is_some_and(|peer| state.pending_wakeups.remove(&peer)),
            )
        });
        if refusing {
            shared.update(|state| state.pending_wakeups.clear());
            return;
        }
        match accepted {
            Ok(_) if is_wakeup => {}
            Ok((client, _)) => spawn_connection(shared, client),
            // Probably out of file descriptors. Back off instead of spinning.
            Err(_) => thread::sleep(Duration::from_millis(5)),
        }
    }
}

fn spawn_connection(shared: &Arc<Shared>, client: TcpStream) {
    let conn = Arc::new(Connection::new(client));
    shared.update(|state| {
        state.stats.connections += 1;
        state.connections.push(Arc::clone(&conn));
    });
    let thread = spawn_named("proxy-link", {
        let shared = Arc::clone(shared);
        move || {
            conn.run(&shared);
            shared.update(|state| state.connections.retain(|other| !Arc::ptr_eq(other, &conn)));
        }
    });
    shared.update(|state| {
        // Detaching a thread as it ends can crash the process. See src/util/spawn.rs.
        for finished in state.threads.extract_if(.., |thread| thread.is_finished()) {
            let _ = finished.join();
        }
        state.threads.push(thread);
    });
}
