//! Sockets that resume after a signal.
//!
//! A signal interrupts any socket call that has a timeout, even with `SA_RESTART`. Spawning a
//! subprocess or stopping the process is enough. redis-rs then fails the read and discards the next
//! reply, and it accepts no custom stream, so sockets are read here with its parser. TLS is layered
//! on top of the resuming stream, because rustls would restart the timeout after each signal.

use std::io::{self, IoSlice, Read, Write};
use std::net::{SocketAddr, TcpStream};
#[cfg(unix)]
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use redis::{Msg, Parser, RedisResult, Value};

/// Sockets reject a zero timeout.
pub(super) const MIN_TIMEOUT: Duration = Duration::from_millis(1);

/// A connection to a server, before any authentication.
pub(super) struct Socket {
    stream: Box<dyn Stream>,
    parser: Parser,
    /// `None` for a Unix socket.
    pub(super) peer: Option<SocketAddr>,
    /// The current timeout, cached to avoid system calls.
    timeout: Duration,
}

impl Socket {
    pub(super) fn new(stream: impl Stream + 'static, peer: Option<SocketAddr>) -> Self {
        Self {
            stream: Box::new(stream),
            parser: Parser::new(),
            peer,
            timeout: Duration::ZERO,
        }
    }

    pub(super) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Sets the timeout of each later read and write.
    pub(super) fn set_timeout(&mut self, timeout: Duration) -> RedisResult<()> {
        let timeout = timeout.max(MIN_TIMEOUT);
        // A timeout that comes from a deadline differs a little each time. Keeping one that is up
        // to 2% too long saves two system calls.
        let is_close = self.timeout >= timeout && self.timeout - self.timeout / 50 <= timeout;
        if is_close {
            return Ok(());
        }
        self.stream.set_timeout(timeout)?;
        self.timeout = timeout;
        Ok(())
    }

    pub(super) fn send(&mut self, request: &[u8]) -> RedisResult<()> {
        self.stream.write_all(request)?;
        // rustls reports a failed write only here.
        Ok(self.stream.flush()?)
    }

    /// Reads one reply. After an error, the socket must be closed.
    pub(super) fn recv(&mut self) -> RedisResult<Value> {
        self.parser.parse_value(&mut self.stream)
    }

    /// Reads the next pub/sub message, skipping other replies. It may be repeated after a timeout.
    pub(super) fn recv_message(&mut self) -> RedisResult<Msg> {
        loop {
            if let Some(message) = Msg::from_owned_value(self.recv()?) {
                return Ok(message);
            }
        }
    }
}

pub(crate) trait Stream: Read + Write + Send {
    /// Sets the timeout of each later read and write.
    fn set_timeout(&mut self, timeout: Duration) -> io::Result<()>;
}

impl Stream for TcpStream {
    fn set_timeout(&mut self, timeout: Duration) -> io::Result<()> {
        self.set_read_timeout(Some(timeout))?;
        self.set_write_timeout(Some(timeout))
    }
}

#[cfg(unix)]
impl Stream for UnixStream {
    fn set_timeout(&mut self, timeout: Duration) -> io::Result<()> {
        self.set_read_timeout(Some(timeout))?;
        self.set_write_timeout(Some(timeout))
    }
}

/// A stream and its timeout, which signals neither cut short nor restart.
pub(super) struct Resuming<S> {
    stream: S,
    timeout: Duration,
}

impl<S: Stream> Resuming<S> {
    /// The caller must set a timeout before it reads or writes.
    pub(super) fn new(stream: S) -> Self {
        Self {
            stream,
            timeout: MIN_TIMEOUT,
        }
    }

    fn resume<T>(&mut self, mut call: impl FnMut(&mut S) -> io::Result<T>) -> io::Result<T> {
        let Self { stream, timeout } = self;
        let deadline = Instant::now() + *timeout;
        let mut result = call(stream);
        while is_interrupted(&result) {
            // Try again even if the deadline has passed. The process may have been stopped for
            // that long, and the reply may have arrived in the meantime.
            let remaining = deadline.saturating_duration_since(Instant::now());
            // These fail on macOS if the peer has closed, in which case no call blocks anymore.
            let _ = stream.set_timeout(remaining.max(MIN_TIMEOUT));
            result = call(stream);
            let _ = stream.set_timeout(*timeout);
            if remaining.is_zero() && is_interrupted(&result) {
                return Err(io::ErrorKind::TimedOut.into());
            }
        }
        // Unix reports a timeout as `WouldBlock`, which rustls takes for a nonblocking socket.
        result.map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => io::ErrorKind::TimedOut.into(),
            _ => error,
        })
    }
}

fn is_interrupted<T>(result: &io::Result<T>) -> bool {
    matches!(result, Err(error) if error.kind() == io::ErrorKind::Interrupted)
}

impl<S: Stream> Stream for Resuming<S> {
    fn set_timeout(&mut self, timeout: Duration) -> io::Result<()> {
        self.timeout = timeout.max(MIN_TIMEOUT);
        self.stream.set_timeout(self.timeout)
    }
}

impl<S: Stream> Read for Resuming<S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.resume(|stream| stream.read(buffer))
    }
}

impl<S: Stream> Write for Resuming<S> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        self.resume(|stream| stream.write(buffer))
    }

    /// Lets rustls send several records at once.
    fn write_vectored(&mut self, buffers: &[IoSlice<'_>]) -> io::Result<usize> {
        self.resume(|stream| stream.write_vectored(buffers))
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
        let mut stream = Resuming::new(TcpStream::connect(listener.local_addr()?)?);
        let mut resume = |timeout, interruptions| {
            let mut errors = (0..interruptions).map(|_| io::ErrorKind::Interrupted.into());
            stream.timeout = timeout;
            let result = stream.resume(|_| errors.next().map_or(Ok(()), Err));
            result.map_err(|error| error.kind())
        };
        assert_eq!(resume(Duration::from_secs(3600), 5), Ok(()));
        assert_eq!(resume(Duration::ZERO, 1), Ok(()));
        assert_eq!(resume(Duration::ZERO, 2), Err(io::ErrorKind::TimedOut));
        Ok(())
    }
}
