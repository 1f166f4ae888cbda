//! A holder's own renewal or release finds that the server has forgotten it.

use super::*;

const CRASH: &str = "cause=expired";
const HOUR: i64 = 3_600_000;

/// A holder that sends its testimony.
struct Witness<'a> {
    lock: &'a Lock,
    owner: &'static str,
    token: i64,
    confirmed_ms: i64,
    ttl: i64,
}

impl Lock {
    fn hold(&self, owner: &'static str) -> Witness<'_> {
        self.advance(1);
        assert!(!matches!(self.caller(owner).poll(), BusyFor(_)));
        let now = self.server.redis().now();
        Witness {
            lock: self,
            owner,
            token: now * 1000,
            confirmed_ms: now,
            ttl: TTL,
        }
    }

    fn restart_empty(&self) {
        self.erase();
        let mut redis = self.server.redis();
        redis.started_ms = redis.elapsed_ms;
    }

    /// Returns the outcome for a new caller, which then leaves without a trace.
    fn probe(&self) -> Outcome {
        let before = self.save();
        let outcome = self.caller("n").poll();
        self.restore(&before);
        outcome
    }
}

impl Witness<'_> {
    fn testimony(&self) -> String {
        format!("{} {} {}", self.token, self.confirmed_ms, self.ttl)
    }

    fn renew(&mut self, ttl: i64) -> bool {
        let owner = format!("{}{}", self.lock.share, self.owner);
        let testimony = format!("{} owner={owner} term={ttl}", self.testimony());
        let reply = self
            .lock
            .run("renew", self.owner, &[&ttl.to_string(), &testimony]);
        let is_held = reply.status() == Some("held");
        if is_held {
            self.confirmed_ms = self.lock.server.redis().now();
            self.ttl = ttl;
        }
        is_held
    }

    fn release(&self, crash: &str) {
        self.release_with_cooldown(crash, "none");
    }

    fn release_with_cooldown(&self, crash: &str, cooldown_ms: &str) {
        let testimony = self.testimony();
        let mut args = vec![crash, cooldown_ms];
        if self.lock.kind == "job" {
            args.push("outcome=failed");
            args.extend(["none"; 6]);
        }
        args.push(&testimony);
        self.lock.run("release", self.owner, &args);
    }
}

#[test]
fn renewal_protects_its_holder_until_it_releases_even_on_a_full_server() {
    for (crash, expected) in [("none", Clean), (CRASH, Abandoned)] {
        for lock in Lock::each() {
            let mut holder = lock.hold("a");
            lock.erase();
            lock.server.redis().is_out_of_memory = true;
            assert!(!holder.renew(TTL));
            lock.server.redis().is_out_of_memory = false;
            assert_eq!(lock.probe(), BusyFor(TTL));
            holder.release(crash);
            assert_eq!(lock.probe(), expected);
        }
    }
}

#[test]
fn renewal_notices_a_deleted_lease_and_a_snapshot_from_before_the_last_one() {
    for is_snapshot in [false, true] {
        for lock in Lock::each() {
            let mut holder = lock.hold("a");
            let snapshot = lock.save();
            lock.advance(TTL - 1);
            assert!(holder.renew(TTL));
            lock.advance(TTL / 3);
            if is_snapshot {
                lock.restore(&snapshot);
            } else {
                lock.call("DEL", &["lock"]);
            }
            assert!(!holder.renew(TTL));
            assert_eq!(lock.probe(), BusyFor(TTL));
            lock.advance(TTL);
            assert_eq!(lock.probe(), Abandoned);
        }
    }
}

#[test]
fn release_leaves_its_ending_for_waiters_that_have_seen_a_renewal() {
    for (crash, expected) in [("none", Clean), (CRASH, Abandoned)] {
        for keeps_grant in [false, true] {
            for lock in Lock::each() {
                let mut holder = lock.hold("a");
                let snapshot = if keeps_grant {
                    lock.save()
                } else {
                    Redis::default()
                };
                lock.advance(TTL / 3);
                assert!(holder.renew(TTL));
                let mut waiter = lock.watch("w");
                lock.restore(&snapshot);
                lock.server.redis().is_out_of_memory = true;
                holder.release(crash);
                lock.server.redis().is_out_of_memory = false;
                assert_eq!(waiter.poll(), expected, "{} {keeps_grant}", lock.kind);
            }
        }
    }
}

#[test]
fn release_starts_its_own_cooldown() {
    for lock in Lock::each() {
        let holder = lock.hold("a");
        lock.erase();
        holder.release_with_cooldown("none", "500");
        assert_eq!(lock.probe(), BusyFor(500));
    }
}

#[test]
fn release_clears_an_earlier_holder_that_a_snapshot_has_brought_back() {
    for lock in Lock::each() {
        let earlier = lock.hold("z");
        let snapshot = lock.save();
        lock.advance(TTL - 1000);
        earlier.release("none");
        let holder = lock.hold("a");
        lock.advance(1000);
        lock.restore(&snapshot);
        holder.release("none");
        assert_eq!(lock.probe(), Clean);
    }
}

#[test]
fn repeated_release_changes_nothing_before_during_or_after_the_next_holder() {
    for is_forgotten in [false, true] {
        for (first, second) in [("none", CRASH), (CRASH, "none")] {
            for lock in Lock::each() {
                let holder = lock.hold("a");
                if is_forgotten {
                    lock.erase();
                }
                holder.release(first);
                let repeat = || {
                    lock.advance(2000);
                    let before = lock.probe();
                    holder.release(first);
                    assert_eq!(lock.probe(), before, "{} {first}", lock.kind);
                };
                repeat();
                let next = lock.hold("b");
                repeat();
                next.release(second);
                repeat();
            }
        }
    }
}

#[test]
fn resent_release_does_not_hide_a_later_holder() {
    for lock in Lock::each() {
        let earlier = lock.hold("a");
        earlier.release(CRASH);
        let holder = lock.hold("b");
        let mut waiter = lock.watch("w");
        lock.erase();
        earlier.release(CRASH);
        assert_eq!(waiter.poll(), BusyFor(TTL));
        earlier.release(CRASH);
        assert_eq!(waiter.poll(), BusyFor(TTL));
        holder.release("none");
        earlier.release(CRASH);
        assert_eq!(waiter.poll(), Clean);
    }
}

#[test]
fn release_spares_a_newcomer_on_a_server_whose_clock_is_behind() {
    for lock in Lock::each() {
        let holder = lock.hold("a");
        lock.erase();
        lock.advance(-5000);
        let mut newcomer = lock.hold("b");
        holder.release("none");
        assert!(newcomer.renew(TTL));
    }
}

#[test]
fn renewal_that_arrives_after_the_expiry_or_the_release_delays_nobody() {
    for delay in [TTL, TTL + 59_000, HOUR] {
        for (is_released, expected) in [(true, Clean), (false, Abandoned)] {
            for lock in Lock::each() {
                let mut holder = lock.hold("a");
                if is_released {
                    holder.release("none");
                }
                lock.advance(delay);
                assert!(!holder.renew(TTL));
                assert_eq!(lock.probe(), expected);
            }
        }
    }
}

#[test]
fn revoked_holder_is_not_forgotten_when_its_successors_record_has_expired() {
    for idle in [0, 58_000, 61_000, HOUR / 3] {
        for lock in Lock::each() {
            let mut holder = lock.hold("a");
            assert!(holder.renew(HOUR));
            lock.run("force_unlock", "a", &[&holder.token.to_string()]);
            lock.hold("b").release("none");
            lock.advance(idle);
            assert!(!holder.renew(HOUR));
            holder.release_with_cooldown(CRASH, "500");
            holder.release_with_cooldown("none", "500");
            assert_eq!(lock.probe(), Clean, "{} {idle}", lock.kind);
        }
    }
}

#[test]
fn long_silence_counts_after_a_restart() {
    for lock in Lock::each() {
        let mut holder = lock.hold("a");
        assert!(holder.renew(HOUR));
        lock.advance(HOUR / 3);
        lock.restart_empty();
        assert!(!holder.renew(HOUR));
        assert_eq!(lock.probe(), BusyFor(HOUR));
    }
}

#[test]
fn clean_release_counts_after_a_long_silence_without_a_restart() {
    for lock in Lock::each() {
        let mut holder = lock.hold("a");
        assert!(holder.renew(HOUR));
        lock.advance(HOUR / 3);
        let mut waiter = lock.watch("w");
        lock.erase();
        holder.release("none");
        assert_eq!(waiter.poll(), Clean);
    }
}

#[test]
fn one_of_several_holders_does_not_speak_for_the_others() {
    for other in ["renews", "is seen"] {
        let lock = Lock::new("permits", "1/2:");
        let mut first = lock.hold("a");
        let mut second = lock.hold("b");
        let mut waiter = lock.watch("w");
        lock.erase();
        assert!(!second.renew(TTL));
        if other == "renews" {
            assert!(!first.renew(TTL));
        }
        second.release("none");
        if other == "is seen" {
            waiter.poll();
        }
        assert_eq!(lock.probe(), BusyFor(TTL), "{other}");
    }
}

#[test]
fn cooldown_ends_with_the_release_of_its_last_witness() {
    for first_to_release in 0..3 {
        let lock = Lock::new("permits", "1/3:");
        let mut holders = ["a", "b", "c"].map(|name| lock.hold(name));
        lock.erase();
        for holder in &mut holders {
            assert!(!holder.renew(TTL));
        }
        holders.rotate_left(first_to_release);
        for holder in &mut holders {
            assert_eq!(lock.probe(), BusyFor(TTL));
            holder.release("none");
        }
        assert_eq!(lock.probe(), Clean);
    }
}
