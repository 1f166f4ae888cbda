//! The rules for a server that has forgotten a lock, each on a mutex, a job and a write lock.

mod witness;

use crate::redis::{Redis, Reply};
use crate::server::Server;

const TTL: i64 = 30_000;
const KEYS: &[&str] = &[
    "lock",
    "record",
    "waiters",
    "queue",
    "wake",
    "completion",
    "history",
];

/// A lock on a server of its own. The owners are single letters.
struct Lock {
    server: Server,
    /// The directory of its scripts.
    kind: &'static str,
    /// The prefix of its owner IDs.
    share: &'static str,
}

/// A caller that repeats its attempt, with what it has seen.
struct Waiter<'a> {
    lock: &'a Lock,
    owner: &'static str,
    sighting: String,
}

/// The outcome of an attempt.
#[derive(Debug, PartialEq)]
enum Outcome {
    Clean,
    Abandoned,
    BusyFor(i64),
}

use Outcome::{Abandoned, BusyFor, Clean};

impl Lock {
    fn new(kind: &'static str, share: &'static str) -> Self {
        let server = Server::new();
        Self {
            server,
            kind,
            share,
        }
    }

    fn each() -> [Self; 3] {
        [
            Self::new("mutex", ""),
            Self::new("job", ""),
            Self::new("permits", "3/3:"),
        ]
    }

    /// Runs an operation for `owner`, and returns its reply.
    fn run(&self, operation: &str, owner: &str, args: &[&str]) -> Reply {
        let (kind, keys) = match (self.kind, operation) {
            ("job", "acquire" | "release" | "rollback") => ("job", KEYS),
            ("permits", _) => ("permits", &KEYS[..4]),
            _ => ("mutex", &KEYS[..5]),
        };
        let mut all = vec![format!("{}{owner}", self.share)];
        all.extend(args.iter().map(|&arg| arg.to_owned()));
        let script = format!("{kind}/{operation}");
        self.server.eval_on(&script, keys, &all).unwrap()
    }

    fn caller(&self, owner: &'static str) -> Waiter<'_> {
        Waiter {
            lock: self,
            owner,
            sighting: "none".into(),
        }
    }

    /// Lets `a` acquire the lock, and returns a waiter that has seen it.
    fn contend(&self) -> Waiter<'_> {
        assert_eq!(self.caller("a").poll(), Clean);
        self.watch("w")
    }

    fn watch(&self, owner: &'static str) -> Waiter<'_> {
        let mut waiter = self.caller(owner);
        assert!(matches!(waiter.poll(), BusyFor(_)));
        waiter
    }

    /// Returns the status of the reply.
    fn release(&self, owner: &str, crash: &str) -> String {
        let reply = self.run("release", owner, &[crash, "none", "outcome=failed"]);
        reply.status().unwrap().into()
    }

    fn renew(&self, owner: &str, ttl: i64) -> bool {
        self.run("renew", owner, &[&ttl.to_string()]).status() == Some("held")
    }

    fn advance(&self, millis: i64) {
        self.server.redis().elapsed_ms += millis;
    }

    fn save(&self) -> Redis {
        self.server.redis().clone()
    }

    fn restore(&self, snapshot: &Redis) {
        self.server.redis().restore(snapshot);
    }

    fn erase(&self) {
        self.restore(&Redis::default());
    }

    fn call(&self, command: &str, args: &[&str]) -> Reply {
        self.server.redis().call(command, args).unwrap()
    }
}

impl Waiter<'_> {
    fn poll(&mut self) -> Outcome {
        let ttl = TTL.to_string();
        let mut args = vec![&*ttl, "ttl=30000", "channel=c", "none"];
        if self.lock.kind == "job" {
            args.extend(["none", "none", "none", "5000"]);
            args.extend(["none"; 5]);
        }
        args.push(&self.sighting);
        let Reply::List(fields) = self.lock.run("acquire", self.owner, &args) else {
            panic!("not a list");
        };
        if fields[0].status() == Some("busy") {
            self.sighting = fields[6].status().unwrap_or("none").into();
            return BusyFor(fields[1].int().unwrap());
        }
        match fields.get(2) {
            Some(Reply::Text(_)) => Abandoned,
            _ => Clean,
        }
    }
}

#[test]
fn empty_server_is_protected_once_for_a_ttl_from_now() {
    for lock in Lock::each() {
        let mut waiter = lock.contend();
        let mut second = lock.watch("x");
        lock.advance(10_000);
        lock.erase();
        assert_eq!(waiter.poll(), BusyFor(TTL));
        assert!(!lock.renew("a", TTL));
        lock.advance(1000);
        assert_eq!(second.poll(), BusyFor(TTL - 1000));
        assert_eq!(lock.caller("n").poll(), BusyFor(TTL - 1000));
        lock.advance(TTL - 1000);
        assert_eq!(waiter.poll(), Abandoned);
    }
}

#[test]
fn cooldown_lasts_for_an_extended_lease() {
    for lock in Lock::each() {
        let mut waiter = lock.contend();
        assert!(lock.renew("a", 10 * TTL));
        waiter.poll();
        lock.advance(1000);
        lock.erase();
        assert_eq!(waiter.poll(), BusyFor(10 * TTL - 1000));
    }
}

#[test]
fn clock_that_is_behind_does_not_lengthen_the_protection() {
    for lock in Lock::each() {
        let mut waiter = lock.contend();
        lock.erase();
        lock.advance(-3_600_000);
        assert_eq!(waiter.poll(), BusyFor(TTL));
    }
}

#[test]
fn snapshot_with_an_earlier_holder_is_protected() {
    for lock in Lock::each() {
        lock.caller("z").poll();
        let snapshot = lock.save();
        lock.advance(TTL - 1);
        lock.release("z", "none");
        let mut waiter = lock.contend();
        lock.restore(&snapshot);
        waiter.poll();
        lock.advance(1000);
        assert_eq!(waiter.poll(), BusyFor(TTL - 1000));
    }
}

#[test]
fn snapshot_from_before_the_last_renewal_is_protected() {
    for lock in Lock::each() {
        let mut waiter = lock.contend();
        let snapshot = lock.save();
        lock.advance(TTL - 1);
        assert!(lock.renew("a", TTL));
        waiter.poll();
        lock.advance(2);
        lock.restore(&snapshot);
        // None of these may remove the evidence.
        assert!(!lock.renew("a", TTL));
        lock.run("rollback", "x", &[]);
        assert_eq!(waiter.poll(), BusyFor(TTL));
        lock.advance(TTL);
        assert_eq!(waiter.poll(), Abandoned);
    }
}

#[test]
fn earlier_expiry_from_a_snapshot_does_not_replace_the_one_seen() {
    for lock in Lock::each() {
        let mut waiter = lock.contend();
        let snapshot = lock.save();
        lock.advance(TTL - 1000);
        assert!(lock.renew("a", TTL));
        waiter.poll();
        lock.restore(&snapshot);
        waiter.poll();
        lock.advance(2000);
        assert!(matches!(waiter.poll(), BusyFor(left) if left >= TTL - 2000));
    }
}

#[test]
fn deleted_lease_is_protected() {
    for lock in Lock::each() {
        let mut waiter = lock.contend();
        lock.call("DEL", &["lock"]);
        lock.run("rollback", "x", &[]);
        assert_eq!(waiter.poll(), BusyFor(TTL));
    }
}

#[test]
fn deleted_cooldown_does_not_come_back() {
    for lock in Lock::each() {
        let mut waiter = lock.contend();
        let mut second = lock.watch("x");
        lock.call("DEL", &["lock"]);
        assert_eq!(waiter.poll(), BusyFor(TTL));
        lock.call("DEL", &["lock"]);
        second.poll();
        assert_eq!(waiter.poll(), Abandoned);
    }
}

#[test]
fn deleted_record_leaves_a_mutex_to_its_holder() {
    let lock = Lock::new("mutex", "");
    let mut waiter = lock.contend();
    lock.call("DEL", &["record"]);
    waiter.poll();
    assert_eq!(lock.release("a", "none"), "held");
    assert_eq!(waiter.poll(), Clean);
}

#[test]
fn foreign_value_is_not_overwritten() {
    let lock = Lock::new("mutex", "");
    let mut waiter = lock.contend();
    lock.erase();
    lock.call("SET", &["lock", "foreign", "PX", "1000"]);
    assert_eq!(waiter.poll(), BusyFor(1000));
    lock.advance(1000);
    assert_eq!(waiter.poll(), BusyFor(TTL));
}

#[test]
fn waiter_that_has_seen_a_reservation_protects_its_owner() {
    for lock in Lock::each() {
        let mut successor = lock.contend();
        lock.release("a", "none");
        let mut waiter = lock.watch("x");
        assert_eq!(successor.poll(), Clean);
        lock.erase();
        assert_eq!(waiter.poll(), BusyFor(TTL));
        lock.release("w", "none");
        assert_eq!(waiter.poll(), Clean);
    }
}

#[test]
fn record_that_expires_during_a_reservation_is_no_loss() {
    let lock = Lock::new("mutex", "");
    lock.caller("a").poll();
    lock.release("a", "none");
    lock.advance(58_000);
    lock.call("SET", &["lock", "reserved z", "PX", "3000"]);
    let mut waiter = lock.watch("w");
    lock.advance(3000);
    assert_eq!(waiter.poll(), Clean);
}

#[test]
fn release_ends_the_protection_and_reports_the_loss() {
    for (crash, expected) in [("none", Clean), ("cause=expired", Abandoned)] {
        for lock in Lock::each() {
            let mut waiter = lock.contend();
            lock.erase();
            waiter.poll();
            assert_eq!(lock.release("z", "none"), "not_held");
            assert_eq!(waiter.poll(), BusyFor(TTL));
            assert_eq!(lock.release("a", crash), "not_held");
            assert_eq!(waiter.poll(), expected);
        }
    }
}

#[test]
fn release_replaces_the_protection_with_its_own_cooldown() {
    for lock in Lock::each() {
        let mut waiter = lock.contend();
        lock.erase();
        waiter.poll();
        let reply = lock.run("release", "a", &["none", "500", "outcome=failed"]);
        assert_eq!(reply.status(), Some("not_held"));
        assert_eq!(waiter.poll(), BusyFor(500));
    }
}

#[test]
fn rollback_ends_the_protection() {
    for lock in Lock::each() {
        let mut waiter = lock.contend();
        lock.erase();
        waiter.poll();
        lock.run("rollback", "a", &[]);
        assert!(!matches!(waiter.poll(), BusyFor(_)));
    }
}

#[test]
fn only_the_release_of_the_only_holder_ends_a_semaphores_protection() {
    for (holders, expected) in [(&["a"][..], Clean), (&["a", "b"], BusyFor(TTL))] {
        let mut lock = Lock::new("permits", "1/3:");
        for owner in holders {
            assert_eq!(lock.caller(owner).poll(), Clean);
        }
        lock.share = "3/3:";
        let mut waiter = lock.watch("w");
        lock.erase();
        waiter.poll();
        let owner = format!("1/3:{}", holders.last().unwrap());
        let keys = &KEYS[..4];
        lock.server
            .eval_on("permits/release", keys, &[owner])
            .unwrap();
        assert_eq!(waiter.poll(), expected);
    }
}

#[test]
fn reservation_from_a_snapshot_cannot_be_claimed_during_a_protective_cooldown() {
    let lock = Lock::new("permits", "3/3:");
    let mut successor = lock.contend();
    lock.release("a", "none");
    let snapshot = lock.save();
    lock.run("rollback", "w", &[]);
    lock.advance(1);
    assert_eq!(lock.caller("b").poll(), Clean);
    let mut waiter = lock.watch("x");
    lock.restore(&snapshot);
    waiter.poll();
    assert_eq!(successor.poll(), BusyFor(TTL));
}

#[test]
fn ordinary_expiry_delays_nobody() {
    for lock in Lock::each() {
        let mut waiter = lock.contend();
        lock.advance(TTL);
        assert_eq!(waiter.poll(), Abandoned);
    }
}

#[test]
fn outage_after_a_clean_release_delays_nobody() {
    for outage in [1000, 59_999, 60_000, 3_600_000] {
        for lock in Lock::each() {
            let mut waiter = lock.contend();
            lock.release("a", "none");
            lock.advance(outage);
            assert_eq!(waiter.poll(), Clean);
        }
    }
}

#[test]
fn cooldown_is_no_holder() {
    for lock in Lock::each() {
        let mut waiter = lock.contend();
        lock.run("release", "a", &["none", "2000", "outcome=failed"]);
        assert_eq!(waiter.poll(), BusyFor(2000));
        lock.erase();
        assert_eq!(waiter.poll(), Clean);
    }
}

#[test]
fn waiter_protects_the_head_that_a_cooldown_is_about_to_admit() {
    for lock in Lock::each() {
        let mut head = lock.contend();
        lock.run("release", "a", &["none", "2000", "outcome=failed"]);
        lock.advance(1500);
        head.poll();
        let mut waiter = lock.watch("x");
        lock.advance(500);
        assert!(!matches!(head.poll(), BusyFor(_)));
        lock.erase();
        assert_eq!(waiter.poll(), BusyFor(TTL));
        lock.release("w", "none");
        assert_eq!(waiter.poll(), Clean);
    }
}

#[test]
fn cooldown_that_outlasts_the_next_poll_is_no_holder_for_later_waiters_either() {
    for lock in Lock::each() {
        lock.contend();
        lock.run("release", "a", &["none", "2000", "outcome=failed"]);
        let mut waiter = lock.watch("x");
        lock.erase();
        assert_eq!(waiter.poll(), Clean);
    }
}

/// The waiter describes the holder whose lease ends last, and that lease is intact.
#[test]
fn snapshot_from_before_the_renewal_of_a_shorter_lease_is_protected_once() {
    let lock = Lock::new("permits", "1/2:");
    assert_eq!(lock.caller("a").poll(), Clean);
    assert!(lock.renew("a", 3 * TTL));
    assert_eq!(lock.caller("b").poll(), Clean);
    let snapshot = lock.save();
    lock.advance(TTL - 1);
    assert!(lock.renew("b", TTL));
    let mut waiter = lock.watch("w");
    lock.advance(2);
    lock.restore(&snapshot);
    assert!(matches!(waiter.poll(), BusyFor(left) if left >= TTL));
    lock.advance(2 * TTL);
    assert_eq!(waiter.poll(), Clean);
}

#[test]
fn shortened_lease_delays_nobody() {
    for lock in Lock::each() {
        let mut waiter = lock.contend();
        lock.run("shorten", "a", &["100"]);
        lock.advance(100);
        assert_eq!(waiter.poll(), Abandoned);
    }
}

/// Such a client stores no `term`, and leaves the record alone when it shortens a lease.
#[test]
fn lease_that_an_older_client_has_shortened_delays_nobody() {
    let lock = Lock::new("mutex", "");
    lock.caller("a").poll();
    lock.call("HSET", &["record", "holder", "owner=a ttl=30000"]);
    let mut waiter = lock.watch("w");
    lock.call("PEXPIRE", &["lock", "100"]);
    lock.advance(100);
    assert_eq!(waiter.poll(), Abandoned);
}

#[test]
fn downgraded_lease_is_still_protected() {
    let lock = Lock::new("permits", "3/3:");
    let mut waiter = lock.contend();
    lock.run("downgrade", "a", &["1/3:r", "owner=1/3:r ttl=30000"]);
    waiter.poll();
    lock.call("DEL", &["lock"]);
    assert_eq!(waiter.poll(), BusyFor(TTL));
}
