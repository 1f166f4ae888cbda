//! Nonblocking sockets, which wait in `poll`.
//!
//! A connection of redis-rs cannot be read without blocking, and loses a reply if a signal
//! interrupts a read. It accepts no custom stream either, so sockets are read here with its parser.
//!
//! There are up to three layers. A [`Socket`] parses replies, rustls may encrypt them, and a
//! [`Stream`] makes the system calls. Only that last layer ever waits, and only when the ones above
//! it ask for more bytes, so no reply is left in their buffers while a thread sleeps in `poll`.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::time::{Duration, Instant};

use mio::event::Source;
use mio::{Events, Interest, Poll, Token};
use redis::{Parser, RedisResult, Value};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fd::AsFd;
use rustix::io::Errno;

use super::resolver::Peer;

/// The most memory that a socket keeps for each direction after a large request or reply.
const MAX_IDLE_BUFFER: usize = 64 << 10;

/// A connection to a server, before any authentication.
pub(super) struct Socket {
    transport: Box<dyn Transport>,
    parser: Parser,
    /// `None` for a Unix socket.
    pub(super) peer: Option<Peer>,
}

impl Socket {
    pub(super) fn new(transport: impl Transport + 'static, peer: Option<Peer>) -> Self {
        Self {
            transport: Box::new(transport),
            parser: Parser::new(),
            peer,
        }
    }

    /// Sends as much of `request` as the kernel takes at once. Later reads send the rest.
    pub(super) fn send(&mut self, request: &[u8]) -> RedisResult<()> {
        self.transport.write_all(request)?;
        Ok(self.transport.flush()?)
    }

    /// Reads one reply, and fails if no bytes move for `timeout`. The parser keeps a partial reply,
    /// so the call may then be repeated.
    pub(super) fn recv(&mut self, timeout: Duration) -> RedisResult<Value> {
        self.transport.stream().timeout = timeout;
        self.parser.parse_value(&mut self.transport)
    }

    /// Replaces the parser if it may have grown, because it never shrinks. No reply may be due.
    pub(super) fn free_buffer(&mut self) {
        let stream = self.transport.stream();
        if stream.received_len > MAX_IDLE_BUFFER {
            stream.received_len = 0;
            self.parser = Parser::new();
        }
    }

    /// Whether bytes or a hangup have arrived. This does not wait.
    pub(super) fn is_readable(&mut self) -> bool {
        let stream = self.transport.stream();
        stream.timeout = Duration::ZERO;
        stream.wait().unwrap_or(true)
    }

    /// Returns when bytes last arrived, or else when the socket was opened.
    pub(super) fn received_at(&mut self) -> Instant {
        self.transport.stream().received_at
    }

    /// Blocks until [`recv`](Self::recv) can make progress, `poller` is woken, or `deadline`
    /// passes. It may return early, and does not see a reply that is already buffered.
    pub(super) fn wait(&mut self, poller: &mut Poll, deadline: Instant) -> io::Result<()> {
        let stream = self.transport.stream();
        let mut interest = Interest::READABLE;
        if !stream.unsent.is_empty() {
            interest |= Interest::WRITABLE;
        }
        // Registering reports a socket that is already ready, so no edge can be missed.
        poller
            .registry()
            .register(&mut stream.raw, Token(1), interest)?;
        let timeout = deadline.saturating_duration_since(Instant::now());
        let result = poller.poll(&mut Events::with_capacity(2), Some(timeout));
        poller.registry().deregister(&mut stream.raw)?;
        match result {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(()),
            result => result,
        }
    }
}

/// A [`Stream`], with or without TLS.
pub(super) trait Transport: Read + Write + Send {
    fn stream(&mut self) -> &mut Stream;
}

/// A nonblocking TCP or Unix socket.
pub(super) trait RawSocket: Read + Write + AsFd + Source + Send {}

impl<S: Read + Write + AsFd + Source + Send> RawSocket for S {}

/// A socket whose writes never wait or fail, and whose reads wait for up to `timeout`.
pub(crate) struct Stream {
    raw: Box<dyn RawSocket>,
    unsent: VecDeque<u8>,
    pub(super) timeout: Duration,
    received_at: Instant,
    /// How many bytes the current parser has been given.
    received_len: usize,
}

impl Stream {
    pub(super) fn new(raw: impl RawSocket + 'static) -> Self {
        Self {
            raw: Box::new(raw),
            unsent: VecDeque::new(),
            timeout: Duration::ZERO,
            received_at: Instant::now(),
            received_len: 0,
        }
    }

    /// Passes unsent bytes to the kernel until it takes no more.
    fn transmit(&mut self) -> io::Result<()> {
        while !self.unsent.is_empty() {
            match self.raw.write(self.unsent.as_slices().0) {
                Ok(count) => drop(self.unsent.drain(..count)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            }
        }
        self.unsent.shrink_to(MAX_IDLE_BUFFER);
        Ok(())
    }

    /// Returns whether the socket becomes ready within `timeout`.
    fn wait(&self) -> io::Result<bool> {
        let mut flags = PollFlags::IN;
        if !self.unsent.is_empty() {
            flags |= PollFlags::OUT;
        }
        let socket = PollFd::from_borrowed_fd((*self.raw).as_fd(), flags);
        Ok(wait_for_any(&mut [socket], Instant::now() + self.timeout)?.is_some())
    }
}

impl Transport for Stream {
    fn stream(&mut self) -> &mut Stream {
        self
    }
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let has_timed_out = self.timeout.is_zero() || !self.wait()?;
            let sent = self.transmit();
            match self.raw.read(buffer) {
                // A server that hangs up may have said why, so a failed write is reported last.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => sent?,
                result => {
                    self.received_at = Instant::now();
                    let count = *result.as_ref().unwrap_or(&0);
                    self.received_len = self.received_len.saturating_add(count);
                    return result;
                }
            }
            if has_timed_out {
                return Err(io::ErrorKind::TimedOut.into());
            }
        }
    }
}

impl Write for Stream {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        self.unsent.extend(buffer);
        Ok(buffer.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        // After an error, the bytes stay unsent, so the next read runs into it too.
        let _ = self.transmit();
        Ok(())
    }
}

/// Returns the index of a socket that is ready or has failed, or `None` at `deadline`. A signal
/// neither shortens nor restarts the wait.
pub(super) fn wait_for_any(
    sockets: &mut [PollFd<'_>],
    deadline: Instant,
) -> io::Result<Option<usize>> {
    loop {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let timeout = Timespec::try_from(remaining).map_err(io::Error::other)?;
        match poll(sockets, Some(&timeout)) {
            Ok(_) => return Ok(sockets.iter().position(|s| !s.revents().is_empty())),
            Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

#[cfg(all(test, unix))]
mod tests {
    use mio::net::UnixStream;

    use super::*;

    #[test]
    fn reply_can_be_interrupted_after_every_byte() -> RedisResult<()> {
        let (ours, mut theirs) = UnixStream::pair()?;
        let mut socket = Socket::new(Stream::new(ours), None);
        for reply in [
            "*3\r\n$7\r\ngranted\r\n*2\r\n:12\r\n$-1\r\n+OK\r\n",
            "-ERR no\r\n",
        ] {
            for byte in reply.bytes() {
                for _ in 0..2 {
                    assert!(socket.recv(Duration::ZERO).unwrap_err().is_timeout());
                }
                theirs.write_all(&[byte])?;
            }
            let expected = redis::parse_redis_value(reply.as_bytes())?;
            assert_eq!(socket.recv(Duration::ZERO)?, expected);
        }
        Ok(())
    }
}
