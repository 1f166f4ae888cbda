//! Interoperability with redis-py's `Lock` on the same key.
//!
//! Requires redis-py in `python3`, or in the interpreter that `LEASEHOLD_PYTHON` names.

use std::io::{BufRead, BufReader, Write};
use std::process::{self, Command, Stdio};

use test_support::prelude::*;

use crate::deployment::helpers::*;

fn python(source: &str) -> Command {
    let program = std::env::var_os("LEASEHOLD_PYTHON").unwrap_or("python3".into());
    let mut command = Command::new(program);
    command.args(["-c", source]);
    command
}

/// A process that runs `redis_py_peer.py`.
#[derive(Debug)]
struct Peer(process::Child);

impl Peer {
    fn spawn(server: &Server) -> Peer {
        let mut command = python(include_str!("redis_py_peer.py"));
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        Peer(command.arg(server.port().to_string()).spawn().unwrap())
    }

    fn call(&mut self, command: &str) -> String {
        writeln!(self.0.stdin.as_mut().unwrap(), "{command}").unwrap();
        let mut replies = BufReader::new(self.0.stdout.as_mut().unwrap()).lines();
        replies.next().expect("the peer exited").unwrap()
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

fn with_peer(test: impl FnOnce(&Server, AnyLock, Peer) -> TestResult) {
    if !python("import redis").status().is_ok_and(|s| s.success()) {
        return skip("requires redis-py: run `pip install redis` or set LEASEHOLD_PYTHON");
    }
    let server = Server::start().unwrap();
    let mutex = LockType::Mutex.of(&server.client(), "job");
    test(&server, mutex, Peer::spawn(&server)).unwrap();
}

#[test]
#[ignore = "long level"]
fn redis_py_excludes_leasehold() {
    with_peer(|_, mutex, mut peer| {
        assert_eq!(peer.call("try_lock 60"), "acquired");
        assert_fails(mutex.try_lock(), ErrorKind::WouldBlock);
        let info = mutex.inspect()?;
        assert_eq!((info.state, info.is_locked()), (LockState::Foreign, true));
        let waiter = enqueue_waiter(mutex);
        assert_eq!(peer.call("release"), "released");
        eventually("the waiter polls", || waiter.is_finished());
        Ok(join_thread(waiter).map(drop)?)
    });
}

#[test]
fn leasehold_excludes_redis_py() {
    with_peer(|_, mutex, mut peer| {
        let guard = mutex.lock()?;
        assert_eq!(peer.call("try_lock 60"), "busy");
        let waiter = thread::spawn(move || peer.call("wait"));
        guard.unlock()?;
        assert_eq!(join_thread(waiter), "acquired");
        Ok(())
    });
}

#[test]
#[ignore = "long level"]
fn expired_holder_cannot_release_its_successor() {
    with_peer(|_, mutex, mut peer| {
        assert_eq!(peer.call("try_lock 0.9"), "acquired");
        let guard = mutex.try_lock_for(secs(10))?;
        assert_eq!(peer.call("release"), "not owned");
        Ok(guard.verify()?)
    });
}

/// A lock without a TTL is indistinguishable from application data.
#[test]
#[ignore = "long level"]
fn lock_without_a_ttl_is_a_key_conflict() {
    with_peer(|_, mutex, mut peer| {
        assert_eq!(peer.call("try_lock"), "acquired");
        assert_fails(mutex.lock(), ErrorKind::KeyConflict);
        assert_fails(mutex.force_unlock(), ErrorKind::KeyConflict);
        assert_eq!(peer.call("release"), "released");
        Ok(mutex.try_lock()?.unlock()?)
    });
}

/// Two clients of each library alternate, so that neither library finishes before the other starts.
#[test]
#[ignore = "long level"]
fn shared_counter_loses_no_increment() {
    with_peer(|server, mutex, peer| {
        server.query::<()>("SET counter 0");
        try_each([peer, Peer::spawn(server)], |mut peer| {
            let client = server.client();
            (0..60).try_for_each(|_| {
                assert_eq!(peer.call("increment"), "done");
                let guard = client.mutex("job").try_lock_for(TIMEOUT)?;
                let value: u32 = server.query("GET counter");
                thread::sleep(ms(1));
                server.query::<()>(&format!("SET counter {}", value + 1));
                Ok(guard.unlock()?)
            })
        })?;
        assert_eq!(server.query::<u32>("GET counter"), 4 * 60);
        Ok(mutex.try_lock()?.unlock()?)
    });
}
