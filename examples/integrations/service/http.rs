//! Just enough HTTP for the example. Use your web framework instead.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use leasehold::CancellationToken;

const MAX_REQUEST_LEN: u64 = 16 * 1024;

/// Answers each request on its own thread. After the `shutdown`, it finishes those that have begun.
pub(crate) fn serve(
    listener: TcpListener,
    shutdown: &CancellationToken,
    route: impl Fn(&str, &[&str]) -> (u16, String) + Sync,
) {
    listener
        .set_nonblocking(true)
        .expect("the listener is open");
    thread::scope(|scope| {
        while !shutdown.is_cancelled() {
            match listener.accept() {
                Ok((stream, _)) => _ = scope.spawn(|| answer(stream, &route)),
                Err(_) => thread::sleep(Duration::from_millis(5)),
            }
        }
        drop(listener);
    });
}

fn answer(mut stream: TcpStream, route: impl Fn(&str, &[&str]) -> (u16, String)) -> io::Result<()> {
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    let mut lines = BufReader::new((&stream).take(MAX_REQUEST_LEN)).lines();
    let request = lines.next().transpose()?.unwrap_or_default();
    for header in lines {
        if header?.is_empty() {
            break;
        }
    }
    let [method, target, _version] = request.split(' ').collect::<Vec<_>>()[..] else {
        return Ok(());
    };
    let path: Vec<_> = target.split('/').filter(|part| !part.is_empty()).collect();
    let (status, body) = route(method, &path);
    write!(stream, "HTTP/1.0 {status} \r\n\r\n{body}\n")
}
