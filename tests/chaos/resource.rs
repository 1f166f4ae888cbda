//! A SQLite table protected by fencing tokens.
//!
//! The test process serves it over a socket, so that a paused worker cannot hold SQLite's own lock.

use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};

use rusqlite::OptionalExtension;
use test_support::prelude::*;

const SOCKET: &str = "resource";
const SCHEMA: &str = "CREATE TABLE resource (lock TEXT PRIMARY KEY, token INT, version INT)";
const WRITE: &str = "INSERT INTO resource VALUES (?1, ?2, 1)
    ON CONFLICT DO UPDATE SET token = ?2, version = version + 1 WHERE token <= ?2
    RETURNING version";

pub(crate) struct Resource(PathBuf);

impl Resource {
    pub(crate) fn serve(dir: &Path) -> Self {
        let socket = UnixDatagram::bind(dir.join(SOCKET)).unwrap();
        thread::spawn(move || serve(&socket).unwrap());
        Self(dir.join(SOCKET))
    }
}

impl Drop for Resource {
    fn drop(&mut self) {
        // An empty datagram stops the server.
        let _ = UnixDatagram::unbound().and_then(|socket| socket.send_to(&[], &self.0));
    }
}

fn serve(socket: &UnixDatagram) -> TestResult {
    let database = rusqlite::Connection::open_in_memory()?;
    database.execute(SCHEMA, ())?;
    let mut write = database.prepare(WRITE)?;
    let mut buffer = [0; 128];
    while let (length @ 1.., sender) = socket.recv_from(&mut buffer)? {
        let request: (&str, i64) = serde_json::from_slice(&buffer[..length])?;
        let version: Option<i64> = write.query_row(request, |row| row.get(0)).optional()?;
        // The sender may have been killed.
        let _ = socket.send_to_addr(&serde_json::to_vec(&version)?, &sender);
    }
    Ok(())
}

pub(crate) struct ResourceClient(UnixDatagram);

impl ResourceClient {
    pub(crate) fn connect(dir: &Path, (process, thread): (usize, usize)) -> Self {
        let socket = UnixDatagram::bind(dir.join(format!(".{process}-{thread}"))).unwrap();
        socket.connect(dir.join(SOCKET)).unwrap();
        Self(socket)
    }

    /// Returns the row's new version, or `None` if the token is stale.
    pub(crate) fn write(&self, lock: &str, token: u64) -> Option<u64> {
        let request = serde_json::to_vec(&(lock, token)).unwrap();
        self.0.send(&request).unwrap();
        let mut buffer = [0; 32];
        let length = self.0.recv(&mut buffer).unwrap();
        serde_json::from_slice(&buffer[..length]).unwrap()
    }
}
