//! A resource with many writers, each with its fencing token. It records which writes it accepted and which came too late, in two
//! SQLite tables.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use leasehold::FencingToken;

use super::history::HoldId;

/// Reads writes, a line each, and answers with 1 or 0.
const WRITE: &str = "
import sqlite3, sys
db = sqlite3.connect(sys.argv[1], timeout=60, isolation_level=None)
db.execute('PRAGMA synchronous = OFF')
print('ready', flush=True)
for line in sys.stdin:
    lock, token, hold = line.split()
    db.execute('BEGIN IMMEDIATE')
    db.execute('INSERT OR IGNORE INTO resource VALUES (?, 0)', (lock,))
    done = db.execute('UPDATE resource SET token = ?1 WHERE lock = ?2 AND token <= ?1', (int(token), lock)).rowcount
    db.execute('INSERT INTO log (lock, hold, accepted) VALUES (?, ?, ?)', (lock, hold, done))
    db.execute('COMMIT')
    print(done, flush=True)
";

const MAKE: &str = "
import sqlite3, sys
db = sqlite3.connect(sys.argv[1])
db.execute('PRAGMA journal_mode = WAL')
db.execute('CREATE TABLE resource (lock TEXT PRIMARY KEY, token INTEGER)')
db.execute('CREATE TABLE log (n INTEGER PRIMARY KEY AUTOINCREMENT, lock TEXT, hold TEXT, accepted INTEGER)')
db.commit()
";

const READ: &str = "
import sqlite3, sys
for row in sqlite3.connect(sys.argv[1]).execute('SELECT lock, hold, accepted FROM log ORDER BY n'):
    print(*row)
";

/// A writer of the resource.
#[derive(Debug)]
pub(crate) struct Ledger {
    kind: String,
    python: Child,
    to: ChildStdin,
    from: BufReader<ChildStdout>,
}

/// An attempted write.
#[derive(Clone, Debug)]
pub(crate) struct Written {
    pub(crate) lock: String,
    pub(crate) hold: HoldId,
    pub(crate) accepted: bool,
}

fn python(script: &str, at: &Path) -> Command {
    let mut python = Command::new("python3");
    python.args(["-c", script]).arg(at);
    python
}

pub(crate) fn make(at: &Path) {
    let made = python(MAKE, at).status().expect("python3");
    assert!(made.success(), "no database");
}

pub(crate) fn read(at: &Path) -> Vec<Written> {
    let out = python(READ, at).stderr(Stdio::inherit()).output();
    let out = out.expect("python3");
    assert!(out.status.success(), "the database can be read");
    let text = String::from_utf8(out.stdout).expect("text");
    let written = |line: &str| {
        let [lock, hold, accepted] = line.split(' ').collect::<Vec<_>>()[..] else {
            return None;
        };
        Some(Written {
            lock: lock.to_owned(),
            hold: hold.parse().ok()?,
            accepted: accepted == "1",
        })
    };
    let written = text.lines().map(|line| written(line).expect("a write"));
    written.collect()
}

impl Ledger {
    /// Each kind of lock has resources of its own, because locks of several kinds may have the same name.
    pub(crate) fn open(at: &Path, kind: &str) -> Ledger {
        let mut python = python(WRITE, at)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("python3");
        let to = python.stdin.take().expect("its input");
        let mut from = BufReader::new(python.stdout.take().expect("its output"));
        // On a busy machine, Python needs seconds to start. The caller must not hold a lock meanwhile.
        let mut ready = String::new();
        from.read_line(&mut ready).expect("the ledger starts");
        assert_eq!(ready.trim(), "ready");
        Ledger {
            kind: kind.replace(' ', "-"),
            python,
            to,
            from,
        }
    }

    /// Returns whether the write was accepted.
    pub(crate) fn write(&mut self, lock: &str, token: FencingToken, hold: HoldId) -> bool {
        writeln!(self.to, "{}/{lock} {token} {hold}", self.kind).expect("the ledger reads");
        let mut answer = String::new();
        self.from
            .read_line(&mut answer)
            .expect("the ledger answers");
        match answer.trim() {
            "1" => true,
            "0" => false,
            other => panic!("the ledger says {other:?}"),
        }
    }
}

impl Drop for Ledger {
    fn drop(&mut self) {
        // Python waits for the next line, so no write is unfinished.
        let _ = self.python.kill().and_then(|()| self.python.wait());
    }
}
