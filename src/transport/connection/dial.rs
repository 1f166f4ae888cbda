//! Opens a TCP connection to one of a host's addresses, or a connection to a Unix socket.
//!
//! An address that drops packets never fails, so trying one address after another would spend the
//! whole timeout on it. As in RFC 8305 ("Happy Eyeballs"), the next attempt therefore starts after
//! a short delay while the earlier ones continue. The first to succeed wins, and the others are
//! closed before anything has been sent on them.
//!
//! The sockets are nonblocking, so this works in a process that is out of threads.

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use mio::net::TcpStream;
use redis::io::tcp::socket2::{SockAddr, Socket, TcpKeepalive, Type};
use rustix::event::{PollFd, PollFlags};
use rustix::io::Errno;

use super::socket::wait_for_any;
use crate::util::stdio;

/// The delay between attempts that RFC 8305 recommends.
const MAX_ATTEMPT_DELAY: Duration = Duration::from_millis(250);
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(15))
    .with_interval(Duration::from_secs(5));
/// Closing a socket discards its unsent requests, so that they cannot be delivered late.
const LINGER: Duration = Duration::ZERO;

/// Returns a connection to the first of `addresses` that accepts one, and that address.
pub(super) fn connect(
    addresses: &[SocketAddr],
    deadline: Instant,
) -> io::Result<(TcpStream, SocketAddr)> {
    let timeout = deadline.saturating_duration_since(Instant::now());
    let delay = attempt_delay(timeout, addresses.len());
    let mut untried = addresses.iter();
    let mut pending = Vec::new();
    let mut last_error = io::Error::from(io::ErrorKind::AddrNotAvailable);
    // Each iteration follows a failure or a delay, and either one starts the next attempt.
    loop {
        match untried.next().map(|address| PendingSocket::start(*address)) {
            Some(Ok(attempt)) => pending.push(attempt),
            Some(Err(error)) => {
                last_error = error;
                continue;
            }
            None if pending.is_empty() => return Err(last_error),
            None => {}
        }
        let until = if untried.as_slice().is_empty() {
            deadline
        } else {
            deadline.min(Instant::now() + delay)
        };
        let mut sockets: Vec<_> = pending
            .iter()
            .map(|attempt| PollFd::new(&attempt.socket, PollFlags::OUT))
            .collect();
        match wait_for_any(&mut sockets, until)? {
            Some(index) => match pending.remove(index).finish() {
                Ok(connection) => return Ok(connection),
                Err(error) => last_error = error,
            },
            None if until == deadline => return Err(io::ErrorKind::TimedOut.into()),
            None => {}
        }
    }
}

/// Returns the delay between attempts. All of them start within the first half of `timeout`, which
/// a short TTL or a deadline can reduce to a few milliseconds. That leaves time for the handshake.
fn attempt_delay(timeout: Duration, addresses: usize) -> Duration {
    let addresses = u32::try_from(addresses).unwrap_or(u32::MAX).max(1);
    MAX_ATTEMPT_DELAY.min(timeout / 2 / addresses)
}

/// A connection that is being opened.
struct PendingSocket {
    socket: Socket,
    address: SocketAddr,
}

impl PendingSocket {
    fn start(address: SocketAddr) -> io::Result<Self> {
        let socket = start_connecting(&address.into())?;
        Ok(Self { socket, address })
    }

    /// Returns the outcome. [`wait_for_any`] must have reported that there is one.
    fn finish(self) -> io::Result<(TcpStream, SocketAddr)> {
        if let Some(error) = self.socket.take_error()? {
            return Err(error);
        }
        self.socket.set_tcp_keepalive(&KEEPALIVE)?;
        self.socket.set_linger(Some(LINGER))?;
        let stream = TcpStream::from_std(self.socket.into());
        stream.set_nodelay(true)?;
        Ok((stream, self.address))
    }
}

/// Connects to the Unix socket at `path`, without waiting for room in the server's backlog.
#[cfg(unix)]
pub(super) fn try_connect_unix(path: &std::path::Path) -> io::Result<mio::net::UnixStream> {
    let socket = start_connecting(&SockAddr::unix(path)?)?;
    Ok(mio::net::UnixStream::from_std(socket.into()))
}

/// Creates a nonblocking socket, and starts to connect it. Every connection begins here.
fn start_connecting(address: &SockAddr) -> io::Result<Socket> {
    let socket = stdio::avoid(|| Socket::new(address.domain(), Type::STREAM, None))?;
    socket.set_nonblocking(true)?;
    match socket.connect(address) {
        Err(error) if !is_in_progress(&error) => Err(error),
        _ => Ok(socket),
    }
}

/// Unix reports `EINPROGRESS`, and Windows `WSAEWOULDBLOCK`.
fn is_in_progress(error: &io::Error) -> bool {
    let expected = if cfg!(windows) {
        Errno::WOULDBLOCK
    } else {
        Errno::INPROGRESS
    };
    Errno::from_io_error(error) == Some(expected)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn every_attempt_starts_within_half_of_the_timeout() {
        let delay = |millis, addresses| attempt_delay(Duration::from_millis(millis), addresses);
        assert_eq!(delay(60_000, 8), MAX_ATTEMPT_DELAY);
        assert_eq!(delay(1000, 2), MAX_ATTEMPT_DELAY);
        assert_eq!(delay(1000, 10), Duration::from_millis(50));
        assert_eq!(delay(100, 2), Duration::from_millis(25));
    }

    #[test]
    fn refusal_is_an_error_only_if_no_address_accepts() -> io::Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let open = listener.local_addr()?;
        let closed = SocketAddr::from(([127, 0, 0, 1], 1));
        let deadline = Instant::now() + Duration::from_secs(60);
        assert_eq!(connect(&[closed, open, closed], deadline)?.1, open);
        let error = connect(&[closed, closed], deadline).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
        Ok(())
    }
}
