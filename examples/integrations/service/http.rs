//! A minimal HTTP server, whose threads and descriptors stay bounded whatever its callers do.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

/// Each has a thread, and serves one request. Further connections wait until one has closed.
const MAX_CONNECTIONS: usize = 256;
/// In an outage, every request takes seconds. The others get a 503 at once, instead of piling up.
const MAX_REQUESTS: usize = 64;
const MAX_HEAD_LEN: u64 = 16 << 10;
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// A status and a body.
pub(crate) type Answer = (u16, String);

pub(crate) struct Server<F> {
    listener: TcpListener,
    /// Takes the method and the path.
    handler: F,
    in_progress: AtomicUsize,
}

impl<F: Fn(&str, &str) -> Answer + Send + Sync + 'static> Server<F> {
    pub(crate) fn start(listener: TcpListener, handler: F) -> Arc<Self> {
        let server = Arc::new(Self {
            listener,
            handler,
            in_progress: AtomicUsize::new(0),
        });
        for _ in 0..MAX_CONNECTIONS {
            let server = server.clone();
            thread::spawn(move || {
                for stream in server.listener.incoming().flatten() {
                    // If the connection breaks, the caller repeats the request.
                    let _ = server.serve(stream);
                }
            });
        }
        server
    }

    /// Blocks until no request is in progress.
    pub(crate) fn drain(&self) {
        while self.in_progress.load(Ordering::SeqCst) > 0 {
            thread::sleep(Duration::from_millis(10));
        }
    }

    fn serve(&self, mut stream: TcpStream) -> io::Result<()> {
        stream.set_read_timeout(Some(IDLE_TIMEOUT))?;
        stream.set_write_timeout(Some(IDLE_TIMEOUT))?;
        let request = read_request_line(&stream)?;
        let mut words = request.split([' ', '?']);
        let method = words.next().unwrap_or_default();
        let path = words.next().unwrap_or_default();

        let (status, body) = if self.in_progress.fetch_add(1, Ordering::SeqCst) < MAX_REQUESTS {
            (self.handler)(method, path)
        } else {
            (503, "too many requests".into())
        };
        let len = body.len() + 1;
        let head = format!("HTTP/1.1 {status} \r\nConnection: close\r\nContent-Length: {len}");
        let result = stream.write_all(format!("{head}\r\n\r\n{body}\n").as_bytes());
        self.in_progress.fetch_sub(1, Ordering::SeqCst);
        result
    }
}

/// Reads the head of a request, and returns its first line. It fails if the head is cut off,
/// because the amount of a transfer could be too.
fn read_request_line(stream: &TcpStream) -> io::Result<String> {
    let mut lines = BufReader::new(stream.take(MAX_HEAD_LEN)).lines();
    let mut next = || lines.next().ok_or(io::ErrorKind::UnexpectedEof)?;
    let first = next()?;
    while !next()?.is_empty() {}
    Ok(first)
}
