//! Locks of redis-py (`redis.lock.Lock`) on the same key, in other processes.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child as Process, ChildStdin, Command, Stdio};
use std::time::Duration;

use leasehold::crossbeam_channel::{Receiver, unbounded};
use leasehold::testing::Server;
use leasehold::{Client, ErrorKind, LockState};
use test_support::prelude::*;

use crate::python::python_with_redis;

/// A Python process that plays a part of interop.py.
struct Python {
    process: Process,
    stdin: ChildStdin,
    lines: Receiver<String>,
}

impl Python {
    fn play(server: &Server, name: &str, part: &[&str]) -> Python {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/deployment/interop.py");
        let mut process = Command::new(python_with_redis())
            .arg(script)
            .args([&server.port().to_string(), name])
            .args(part)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("python runs");
        let stdin = process.stdin.take().expect("its standard input");
        let stdout = BufReader::new(process.stdout.take().expect("its standard output"));
        let (sender, lines) = unbounded();
        std::thread::spawn(move || {
            for line in stdout.lines().map_while(Result::ok) {
                let _ = sender.send(line);
            }
        });
        Python {
            process,
            stdin,
            lines,
        }
    }

    #[track_caller]
    fn expect(&self, line: &str) {
        let said = self.lines.recv_timeout(secs(60));
        assert_eq!(said.as_deref(), Ok(line), "what redis-py says");
    }

    fn tell(&mut self, line: &str) {
        writeln!(self.stdin, "{line}").expect("it listens");
    }
}

impl Drop for Python {
    fn drop(&mut self) {
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

#[test]
fn redis_py_excludes_leasehold_until_its_release() {
    let server = Server::start().unwrap();
    let client = server.client();
    let mutex = client.mutex("shared");
    let mut theirs = Python::play(&server, "shared", &["hold", "60"]);
    theirs.expect("got");
    assert_eq!(mutex.try_lock().unwrap_err().kind(), ErrorKind::WouldBlock);
    let info = mutex.inspect().unwrap();
    assert_eq!((info.state, info.is_locked()), (LockState::Foreign, true));
    std::thread::scope(|scope| {
        let waiter = scope.spawn(|| mutex.try_lock_for(secs(60)).map(drop));
        eventually("a thread waits", || {
            mutex.inspect().unwrap().waiter_count == 1
        });
        // redis-py notifies no waiters, so this waiter polls.
        theirs.tell("release");
        theirs.expect("released");
        let (took, result) = timed(|| waiter.join().unwrap());
        result.unwrap();
        assert!(took < secs(10), "{took:?}");
    });
}

#[test]
fn leasehold_excludes_redis_py_until_its_release() {
    let server = Server::start().unwrap();
    let guard = server.client().mutex("shared").lock().unwrap();
    Python::play(&server, "shared", &["try"]).expect("busy");
    let theirs = Python::play(&server, "shared", &["wait"]);
    theirs.expect("waiting");
    guard.verify().unwrap();
    guard.unlock().unwrap();
    theirs.expect("got");
}

#[test]
fn waiter_gets_an_expired_lock_of_redis_py() {
    let server = Server::start().unwrap();
    let client = server.client();
    let mut theirs = Python::play(&server, "shared", &["stale", "0.9"]);
    theirs.expect("got");
    let (took, guard) = timed(|| client.mutex("shared").try_lock_for(secs(60)).unwrap());
    assert!(took < secs(10), "{took:?}");
    theirs.tell("release");
    theirs.expect("refused LockNotOwnedError");
    guard.verify().unwrap();
}

/// A lock without an expiry can't be told from other data.
#[test]
fn lock_of_redis_py_without_a_timeout_is_left_alone() {
    let server = Server::start().unwrap();
    let mut theirs = Python::play(&server, "shared", &["hold", "forever"]);
    theirs.expect("got");
    let mutex = server.client().mutex("shared");
    for error in [mutex.lock().unwrap_err(), mutex.force_unlock().unwrap_err()] {
        assert_eq!(error.kind(), ErrorKind::KeyConflict, "{error}");
    }
    theirs.tell("release");
    theirs.expect("released");
    drop(mutex.lock().unwrap());
}

const ROUNDS: u32 = 60;

/// Does the same as `count` in interop.py.
#[test]
#[ignore = "child process entry point"]
fn count() {
    let [url, name] = child_args().try_into().expect("two arguments");
    let client = Client::builder()
        .url(&url)
        .max_wait(secs(60))
        .build()
        .unwrap();
    let mutex = client.mutex(name);
    let mut connection = connect(&url);
    for _ in 0..ROUNDS {
        let guard = mutex.lock().unwrap();
        let inside: i64 = query(&mut connection, "INCR inside");
        assert_eq!(inside, 1, "two are inside at once");
        let n: Option<u32> = query(&mut connection, "GET counter");
        std::thread::sleep(Duration::from_micros(500));
        guard.check().unwrap();
        query::<()>(
            &mut connection,
            &format!("SET counter {}", n.unwrap_or(0) + 1),
        );
        query::<()>(&mut connection, "DECR inside");
        guard.unlock().unwrap();
    }
    send_line("counted");
}

/// Two processes of each library read the counter and then write it.
#[test]
fn counter_shared_with_redis_py_loses_no_increment() {
    let server = Server::start().unwrap();
    let rounds = ROUNDS.to_string();
    let theirs = [(); 2].map(|()| Python::play(&server, "shared", &["count", &rounds]));
    let role = || {
        Child::builder(count)
            .arg(server.url())
            .arg("shared")
            .spawn()
    };
    let ours = [role(), role()];
    for child in &ours {
        child.wait_for("counted", secs(60));
    }
    for python in &theirs {
        python.expect("counted");
    }
    let total: u32 = query(&mut connect(&server.url()), "GET counter");
    assert_eq!(total, 4 * ROUNDS);
    on_other_thread(|| server.client().mutex("shared").try_lock().map(drop))
        .expect("the lock is free");
}
