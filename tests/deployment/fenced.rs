//! An SQLite table that refuses writes with an older fencing token.

use std::process::Command;

use leasehold::FencingToken;

use tempfile::TempDir;

/// The README recommends this form: the condition and the write are one statement.
const WRITE: &str = "
import sqlite3, sys
db = sqlite3.connect(sys.argv[1], timeout=10)
with db:
    db.execute('CREATE TABLE IF NOT EXISTS r (id INTEGER PRIMARY KEY, token INTEGER, value TEXT)')
    db.execute('INSERT OR IGNORE INTO r VALUES (1, 0, \"\")')
if len(sys.argv) > 2:
    with db:
        done = db.execute('UPDATE r SET token = ?1, value = ?2 WHERE id = 1 AND token <= ?1',
                          (int(sys.argv[2]), sys.argv[3]))
    print(done.rowcount)
else:
    print(db.execute('SELECT value FROM r').fetchone()[0])
";

pub(crate) struct Fenced(TempDir);

impl Fenced {
    pub(crate) fn new() -> Fenced {
        Fenced(TempDir::new().unwrap())
    }

    /// Returns whether the write was accepted.
    pub(crate) fn write(&self, token: FencingToken, value: &str) -> bool {
        self.run(&[&token.to_string(), value]) == "1"
    }

    pub(crate) fn read(&self) -> String {
        self.run(&[])
    }

    fn run(&self, args: &[&str]) -> String {
        let db = self.0.path().join("r.db");
        let mut python = Command::new("python3");
        let out = python.args(["-c", WRITE]).arg(db).args(args).output();
        let out = out.expect("python3");
        assert!(
            out.status.success(),
            "{}",
            String::from_utf8_lossy(&out.stderr)
        );
        String::from_utf8_lossy(&out.stdout).trim().to_owned()
    }
}
