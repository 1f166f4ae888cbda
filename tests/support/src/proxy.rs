//! A RESP-aware proxy that drops, delays, duplicates or replaces requests and replies.

mod link;
mod replies;
mod resp;
mod rules;
mod shared;

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use leasehold::testing::{Port, Server};
use link::Link;
use rules::Rule;
pub use rules::{Action, Request, RuleHandle, Times};
use shared::Shared;

const LISTEN_TIMEOUT: Duration = Duration::from_secs(5);

/// Dropping the proxy closes all connections and joins all threads.
#[derive(Debug)]
pub struct Proxy {
    port: Port,
    shared: Arc<Shared>,
    /// `None` while the proxy refuses connections.
    acceptor: Mutex<Option<JoinHandle<()>>>,
}

impl Proxy {
    /// Starts a proxy for the server at `upstream`, such as `127.0.0.1:6379`. The server need not
    /// run yet.
    pub fn start(upstream: impl Into<String>) -> Proxy {
        let upstream = upstream.into();
        let upstream: SocketAddr = upstream
            .parse()
            .unwrap_or_else(|_| panic!("no socket address: {upstream}"));
        let (port, listener) = listen_somewhere();
        let proxy = Proxy {
            port,
            shared: Arc::new(Shared::new(upstream)),
            acceptor: Mutex::default(),
        };
        proxy.accept_on(listener);
        proxy
    }

    /// Starts a proxy in front of `server`.
    pub fn to(server: &Server) -> Proxy {
        Proxy::start(format!("127.0.0.1:{}", server.port()))
    }

    pub fn port(&self) -> u16 {
        self.port.number()
    }

    /// The address to give to clients instead of the server's.
    pub fn url(&self) -> String {
        format!("redis://127.0.0.1:{}/", self.port.number())
    }

    /// Applies `action` to matching requests. The oldest rule that is not exhausted wins.
    pub fn rule(
        &self,
        matches: impl Fn(&Request) -> bool + Send + Sync + 'static,
        action: Action,
        times: Times,
    ) -> RuleHandle {
        let rule = Arc::new(Rule::new(matches, action, times));
        self.shared.add(&rule);
        RuleHandle {
            rule,
            shared: Arc::clone(&self.shared),
        }
    }

    /// The commands that the clients have sent, in order of arrival. Beyond 64 MiB, the oldest are
    /// deleted.
    pub fn commands(&self) -> Vec<Arc<Request>> {
        self.shared
            .read(|state| state.log.iter().cloned().collect())
    }

    /// How many of the [`commands`](Self::commands) match. Panics if some have been deleted.
    pub fn count(&self, mut wanted: impl FnMut(&Request) -> bool) -> usize {
        assert!(
            !self.shared.read(|state| state.log_overflow),
            "too many commands to count: call reset_counts sooner"
        );
        self.commands()
            .iter()
            .filter(|command| wanted(command))
            .count()
    }

    /// How often a client sent something while it awaited no reply. A pipeline counts once.
    pub fn round_trips(&self) -> usize {
        self.shared.read(|state| state.round_trips)
    }

    /// How many clients are connected now.
    pub fn connections(&self) -> usize {
        self.shared.open_connections()
    }

    /// How many connections sentinels have. These do not count as clients.
    pub fn sentinel_connections(&self) -> usize {
        self.shared.open_sentinels()
    }

    /// How many clients have connected since the start or the last
    /// [`reset_counts`](Self::reset_counts).
    pub fn connections_total(&self) -> usize {
        self.shared.read(|state| state.connections_total)
    }

    /// Resets all counters and the log, but not the rules and their hits.
    pub fn reset_counts(&self) {
        self.shared.change(|state| {
            state.log.clear();
            state.log_size = 0;
            state.log_overflow = false;
            state.round_trips = 0;
            state.connections_total = 0;
        });
    }

    /// Closes all connections. Held and delayed requests are lost. New connections are accepted.
    pub fn disconnect_all(&self) {
        // Clients may be connected already although the acceptor has not accepted them yet.
        // Connections are accepted in order, so wait until a new one is accepted.
        if self.acceptor.lock().is_some()
            && let Ok(bell) = self.ring().and_then(|bell| bell.local_addr())
        {
            self.shared
                .wait_until(LISTEN_TIMEOUT, |state| !state.bells.contains(&bell));
        }
        let links: Vec<_> = self
            .shared
            .read(|state| state.links.values().cloned().collect());
        for link in links {
            link.close(&self.shared);
        }
    }

    /// Silently drops all traffic on existing connections, like an expired NAT entry.
    pub fn black_hole_existing(&self) {
        self.shared.change(|state| {
            for link in state.links.values() {
                link.is_forgotten.store(true, Ordering::SeqCst);
            }
        });
    }

    /// While on, the port refuses connections. Open connections stay open.
    pub fn refuse(&self, on: bool) {
        if on {
            self.stop_accepting();
            // If another test starts a child process now, the child has the listening socket until
            // it executes its program.
            let deadline = Instant::now() + LISTEN_TIMEOUT;
            let port = self.port.number();
            while TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_ok() {
                assert!(
                    Instant::now() < deadline,
                    "port {port} still accepts connections"
                );
                thread::sleep(Duration::from_millis(2));
            }
            return;
        }
        if self.acceptor.lock().is_some() {
            return;
        }
        let deadline = Instant::now() + LISTEN_TIMEOUT;
        let listener = loop {
            match TcpListener::bind((Ipv4Addr::LOCALHOST, self.port.number())) {
                Ok(listener) => break listener,
                // Another test may use the port for a moment, to check whether it is free.
                Err(error) => assert!(Instant::now() < deadline, "{:?}: {error}", self.port),
            }
            thread::sleep(Duration::from_millis(2));
        };
        self.shared.change(|state| state.refusing = false);
        self.accept_on(listener);
    }

    /// While on, connections are accepted and stay open, but no byte passes in either direction.
    /// The bytes arrive afterwards.
    pub fn black_hole(&self, on: bool) {
        self.shared.change(|state| state.black_hole = on);
    }

    fn accept_on(&self, listener: TcpListener) {
        let shared = Arc::clone(&self.shared);
        let acceptor = thread::Builder::new()
            .name("proxy".into())
            .spawn(move || accept(&shared, &listener));
        *self.acceptor.lock() = Some(acceptor.expect("a thread"));
    }

    /// Connects to the proxy itself, because only a connection makes a blocked accept return.
    fn ring(&self) -> io::Result<TcpStream> {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, self.port.number()));
        // Hold the lock, so that the acceptor can't see the connection before its address is in
        // `bells`.
        self.shared.change(|state| {
            let bell = TcpStream::connect_timeout(&address, Duration::from_secs(1))?;
            state.bells.insert(bell.local_addr()?);
            Ok(bell)
        })
    }

    fn stop_accepting(&self) {
        let Some(acceptor) = self.acceptor.lock().take() else {
            return;
        };
        self.shared.change(|state| state.refusing = true);
        // Without this connection the acceptor never ends, so joining it would block.
        if let Ok(_bell) = self.ring() {
            let _ = acceptor.join();
        }
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.stop_accepting();
        self.disconnect_all();
        for link in self
            .shared
            .change(|state| std::mem::take(&mut state.threads))
        {
            let _ = link.join();
        }
    }
}

/// Reserves the port, so that no server of another test uses it while the proxy refuses
/// connections.
fn listen_somewhere() -> (Port, TcpListener) {
    loop {
        let port = Port::reserve().expect("a free port");
        if let Ok(listener) = TcpListener::bind((Ipv4Addr::LOCALHOST, port.number())) {
            return (port, listener);
        }
    }
}

fn accept(shared: &Arc<Shared>, listener: &TcpListener) {
    loop {
        let accepted = listener.accept();
        let peer = accepted.as_ref().ok().map(|(_, peer)| *peer);
        let (refusing, is_bell) = shared.change(|state| {
            (
                state.refusing,
                peer.is_some_and(|peer| state.bells.remove(&peer)),
            )
        });
        if refusing {
            shared.change(|state| state.bells.clear());
            return;
        }
        match accepted {
            Ok(_) if is_bell => {}
            Ok((client, _)) => serve(shared, client),
            // The process is probably out of file descriptors. Trying again at once would only keep
            // a core busy.
            Err(_) => thread::sleep(Duration::from_millis(5)),
        }
    }
}

fn serve(shared: &Arc<Shared>, client: TcpStream) {
    let _ = client.set_nodelay(true);
    let link = shared.change(|state| {
        state.connections_total += 1;
        state.last_id += 1;
        let link = Arc::new(Link::new(state.last_id, client));
        state.links.insert(state.last_id, Arc::clone(&link));
        link
    });
    let theirs = Arc::clone(shared);
    let thread = thread::Builder::new()
        .name("proxy-link".into())
        .spawn(move || link.run(&theirs))
        .expect("a thread");
    shared.change(|state| {
        state.threads.retain(|thread| !thread.is_finished());
        state.threads.push(thread);
    });
}
