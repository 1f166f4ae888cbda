//! Sockets that resume after a signal.
//!
//! A signal interrupts any socket call that has a timeout, even with `SA_RESTART`. Spawning a
//! subprocess or stopping the process is enough. redis-rs then fails the read and discards the next
//! reply, and it accepts no custom stream, so plaintext sockets are read here with its parser. TLS
//! is left to redis-rs, because rustls resumes by itself.
//!
//! This file can be deleted once `redis::Connection` retries after `EINTR`.

use std::io::{self, Read, Write};
use std::mem::ManuallyDrop;
use std::net::{SocketAddr, TcpStream};
#[cfg(unix)]
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use redis::io::tcp::socket2::{SockRef, TcpKeepalive};
use redis::{ConnectionAddr, ConnectionInfo, Msg, Parser, RedisConnectionInfo, RedisResult, Value};

/// Sockets reject a zero timeout.
const MIN_TIMEOUT: Duration = Duration::from_millis(1);
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(15))
    .with_interval(Duration::from_secs(5));
/// Closing a socket discards its unsent requests, so that they cannot be delivered late.
const LINGER: Duration = Duration::ZERO;

/// A connection to a server, before any authentication.
pub(super) struct Socket {
    transport: Transport,
    /// The addresses that this socket may lead to. Only redis-rs knows which one it chose for TLS.
    pub(super) peers: Vec<SocketAddr>,
    /// The current timeout, cached to avoid system calls.
    timeout: Duration,
}

enum Transport {
    Plain(Box<dyn Stream>, Parser),
    Tls(Box<redis::Connection>),
}

impl Socket {
    /// Connects to the server in `info`, whose host has resolved to `peers`.
    pub(super) fn connect(
        info: ConnectionInfo,
        peers: Vec<SocketAddr>,
        timeout: Duration,
    ) -> RedisResult<Self> {
        let timeout = timeout.max(MIN_TIMEOUT);
        let plain = |stream| Transport::Plain(stream, Parser::new());
        let (transport, peers) = match info.addr() {
            ConnectionAddr::Tcp(..) => {
                let (stream, peer) = connect_tcp(&peers, timeout)?;
                (plain(Box::new(stream)), vec![peer])
            }
            #[cfg(unix)]
            ConnectionAddr::Unix(path) => (plain(Box::new(UnixStream::connect(path)?)), peers),
            _ => (Transport::Tls(connect_tls(info, timeout)?.into()), peers),
        };
        Ok(Self {
            transport,
            peers,
            timeout: Duration::ZERO,
        })
    }

    pub(super) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Sets the timeout of each later read and write.
    pub(super) fn set_timeout(&mut self, timeout: Duration) -> RedisResult<()> {
        let timeout = timeout.max(MIN_TIMEOUT);
        let is_close = self.timeout >= timeout && self.timeout - self.timeout / 50 <= timeout;
        if is_close {
            return Ok(());
        }
        match &self.transport {
            Transport::Plain(stream, _) => stream.set_timeout(timeout)?,
            Transport::Tls(connection) => {
                connection.set_read_timeout(Some(timeout))?;
                connection.set_write_timeout(Some(timeout))?;
            }
        }
        self.timeout = timeout;
        Ok(())
    }

    pub(super) fn send(&mut self, request: &[u8]) -> RedisResult<()> {
        match &mut self.transport {
            Transport::Plain(stream, _) => Ok(Resuming(stream, self.timeout).write_all(request)?),
            Transport::Tls(connection) => connection.send_packed_command(request),
        }
    }

    /// Reads one reply. After an error, the socket must be closed.
    pub(super) fn recv(&mut self) -> RedisResult<Value> {
        match &mut self.transport {
            Transport::Plain(stream, parser) => parser.parse_value(Resuming(stream, self.timeout)),
            Transport::Tls(connection) => connection.recv_response(),
        }
    }

    /// Reads the next pub/sub message, skipping other replies. It may be repeated after a timeout.
    pub(super) fn recv_message(&mut self) -> RedisResult<Msg> {
        if let Transport::Tls(connection) = &mut self.transport {
            // Dropping the `PubSub` would unsubscribe.
            return ManuallyDrop::new(connection.as_pubsub()).get_message();
        }
        loop {
            if let Some(message) = Msg::from_owned_value(self.recv()?) {
                return Ok(message);
            }
        }
    }
}

/// Connects to the first of `peers` that accepts.
fn connect_tcp(peers: &[SocketAddr], timeout: Duration) -> io::Result<(TcpStream, SocketAddr)> {
    let mut last_error = io::Error::other("the host has no address");
    for peer in peers {
        match TcpStream::connect_timeout(peer, timeout) {
            Ok(stream) => {
                stream.set_nodelay(true)?;
                SockRef::from(&stream).set_tcp_keepalive(&KEEPALIVE)?;
                SockRef::from(&stream).set_linger(Some(LINGER))?;
                return Ok((stream, *peer));
            }
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

fn connect_tls(info: ConnectionInfo, timeout: Duration) -> RedisResult<redis::Connection> {
    #[cfg(feature = "tls")]
    super::tls::install_default_provider();
    let tcp = redis::io::tcp::TcpSettings::default()
        .set_nodelay(true)
        .set_keepalive(KEEPALIVE)
        .set_linger_time(LINGER);
    let anonymous = RedisConnectionInfo::default().set_skip_set_lib_name();
    redis::Client::open(info.set_tcp_settings(tcp).set_redis_settings(anonymous))?
        .get_connection_with_timeout(timeout)
}

trait Stream: Read + Write + Send {
    fn set_timeout(&self, timeout: Duration) -> io::Result<()>;
}

impl Stream for TcpStream {
    fn set_timeout(&self, timeout: Duration) -> io::Result<()> {
        self.set_read_timeout(Some(timeout))?;
        self.set_write_timeout(Some(timeout))
    }
}

#[cfg(unix)]
impl Stream for UnixStream {
    fn set_timeout(&self, timeout: Duration) -> io::Result<()> {
        self.set_read_timeout(Some(timeout))?;
        self.set_write_timeout(Some(timeout))
    }
}

/// A stream and its timeout, which signals neither cut short nor restart.
struct Resuming<'a>(&'a mut Box<dyn Stream>, Duration);

impl Resuming<'_> {
    fn resume<T>(
        &mut self,
        mut call: impl FnMut(&mut dyn Stream) -> io::Result<T>,
    ) -> io::Result<T> {
        let Self(stream, timeout) = self;
        let deadline = Instant::now() + *timeout;
        let mut result = call(stream.as_mut());
        while is_interrupted(&result) {
            // Try again even if the deadline has passed. The process may have been stopped for
            // that long, and the reply may have arrived in the meantime.
            let remaining = deadline.saturating_duration_since(Instant::now());
            // These fail on macOS if the peer has closed, in which case no call blocks anymore.
            let _ = stream.set_timeout(remaining.max(MIN_TIMEOUT));
            result = call(stream.as_mut());
            let _ = stream.set_timeout(*timeout);
            if remaining.is_zero() && is_interrupted(&result) {
                return Err(io::ErrorKind::TimedOut.into());
            }
        }
        result
    }
}

fn is_interrupted<T>(result: &io::Result<T>) -> bool {
    matches!(result, Err(error) if error.kind() == io::ErrorKind::Interrupted)
}

impl Read for Resuming<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.resume(|stream| stream.read(buffer))
    }
}

impl Write for Resuming<'_> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        self.resume(|stream| stream.write(buffer))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn interrupted_call_is_repeated_until_the_deadline_and_once_after_it() -> io::Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let mut stream: Box<dyn Stream> = Box::new(TcpStream::connect(listener.local_addr()?)?);
        let mut resume = |timeout, interruptions| {
            let mut errors = (0..interruptions).map(|_| io::ErrorKind::Interrupted.into());
            let result =
                Resuming(&mut stream, timeout).resume(|_| errors.next().map_or(Ok(()), Err));
            result.map_err(|error| error.kind())
        };
        assert_eq!(resume(Duration::from_secs(3600), 5), Ok(()));
        assert_eq!(resume(Duration::ZERO, 1), Ok(()));
        assert_eq!(resume(Duration::ZERO, 2), Err(io::ErrorKind::TimedOut));
        Ok(())
    }
}
