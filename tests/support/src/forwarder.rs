//! A stable address that follows the primary across failovers, like a managed endpoint.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::AtomicU16;

use parking_lot::Mutex;

use crate::prelude::*;
use crate::{NO_SYNC_DELAY, start_replica};

/// A TCP forwarder on loopback. Changing its target affects new connections only.
pub struct Forwarder {
    port: u16,
    target: Arc<AtomicU16>,
    is_closed: Arc<AtomicBool>,
    /// `None` once the link has been cut.
    lag: Arc<Mutex<Option<Duration>>>,
}

impl Forwarder {
    pub fn to(server: &Server) -> Forwarder {
        Self::with_lag(server, Duration::ZERO)
    }

    /// Delays everything that `server` sends by `lag`.
    pub fn with_lag(server: &Server, lag: Duration) -> Forwarder {
        Self::to_port(server.port(), lag)
    }

    /// Like [`with_lag`](Self::with_lag), for any port on loopback.
    pub fn to_port(target: u16, lag: Duration) -> Forwarder {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let forwarder = Forwarder {
            port: listener.local_addr().unwrap().port(),
            target: Arc::new(AtomicU16::new(target)),
            is_closed: Arc::default(),
            lag: Arc::new(Mutex::new(Some(lag))),
        };
        let current_lag = forwarder.lag.clone();
        let (target, is_closed) = (forwarder.target.clone(), forwarder.is_closed.clone());
        thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                if is_closed.load(Ordering::SeqCst) {
                    return;
                }
                let server = TcpStream::connect(("127.0.0.1", target.load(Ordering::SeqCst)));
                let Ok(server) = server else { continue };
                spawn_copy(client.try_clone().unwrap(), server.try_clone().unwrap());
                if lag.is_zero() {
                    spawn_copy(server, client);
                } else {
                    spawn_delayed_copy(server, client, current_lag.clone());
                }
            }
        });
        forwarder
    }

    /// Changes the lag of a forwarder that has started with one.
    pub fn set_lag(&self, lag: Duration) {
        *self.lag.lock() = Some(lag);
    }

    /// Discards what is still lagging and all that follows, as if the server's machine had died.
    pub fn cut(&self) {
        *self.lag.lock() = None;
    }

    pub fn switch_to(&self, server: &Server) {
        self.switch_to_port(server.port());
    }

    pub fn switch_to_port(&self, port: u16) {
        self.target.store(port, Ordering::SeqCst);
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    pub fn client(&self) -> Client {
        Client::open(format!("redis://{}/", self.address())).unwrap()
    }
}

impl Drop for Forwarder {
    fn drop(&mut self) {
        self.is_closed.store(true, Ordering::SeqCst);
        // Unblock the acceptor thread.
        let _ = TcpStream::connect(("127.0.0.1", self.port));
    }
}

fn spawn_copy(mut from: TcpStream, mut to: TcpStream) {
    let _ = to.set_nodelay(true);
    thread::spawn(move || {
        let _ = io::copy(&mut from, &mut to);
        let _ = to.shutdown(Shutdown::Both);
        let _ = from.shutdown(Shutdown::Both);
    });
}

/// Reads and writes on separate threads, so that the delays do not add up.
fn spawn_delayed_copy(mut from: TcpStream, mut to: TcpStream, lag: Arc<Mutex<Option<Duration>>>) {
    let _ = to.set_nodelay(true);
    let (sender, packets) = std::sync::mpsc::channel();
    let lag_at_arrival = lag.clone();
    thread::spawn(move || {
        let mut buffer = [0; 16 * 1024];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            let delay = lag_at_arrival.lock().unwrap_or_default();
            let _ = sender.send((Instant::now() + delay, buffer[..length].to_vec()));
        }
    });
    thread::spawn(move || {
        for (due, packet) in packets {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if lag.lock().is_some() {
                let _ = to.write_all(&packet);
            }
        }
        let _ = to.shutdown(Shutdown::Both);
    });
}

/// Starts a primary, its replica, and a forwarder to the primary.
pub fn primary_with_replica() -> (Server, Server, Forwarder) {
    let primary = Server::start_with(NO_SYNC_DELAY).unwrap();
    let replica = start_replica(&primary);
    let forwarder = Forwarder::to(&primary);
    (primary, replica, forwarder)
}

/// Performs a planned, lossless failover and repoints `forwarder`.
pub fn fail_over(old: &Server, new: &Server, forwarder: &Forwarder) {
    wait_for_sync(old);
    old.query::<()>("FAILOVER");
    wait_for_promotion(new);
    forwarder.switch_to(new);
}
