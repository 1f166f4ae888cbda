//! A process of the crowd. Its two threads do one operation after the other, and record them.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::Duration;

use leasehold::testing::entries;
use leasehold::{
    Client, Error, ErrorKind, FairMutexGuard, Lease, MultiMutexGuard, MutexGuard,
    ReentrantMutexGuard, Result, RwLockReadGuard, RwLockWriteGuard, SemaphorePermit,
};
use test_support::prelude::*;

use crate::history::generate::Random;
use crate::history::record::Recorder;
use crate::history::{Call, HoldId, Mode, Outcome};
use crate::ledger::Ledger;

pub(crate) const TTL: Duration = Duration::from_secs(1);
pub(super) const NAME: &str = "a";
pub(crate) const LIMIT: u32 = 4;
/// The parent ends this process sooner, at the latest by its own end.
const LONGEST: Duration = Duration::from_secs(24 * 3600);

/// The orders of the parent.
#[derive(Default)]
pub(super) struct Orders {
    /// Acquire the lock and keep it.
    hold: AtomicBool,
    pub(super) end: AtomicBool,
}

/// The arguments are the address of the servers, the kind of lock, the file for the record, and the number of the process. If
/// there is a fifth argument, it is the path of a ledger, to which exclusive holders write.
#[test]
#[ignore = "child process entry point"]
pub(crate) fn play() {
    let args = child_args();
    let [url, kind, path, number, ledger @ ..] = &args[..] else {
        panic!("a url, a kind, a file and a number")
    };
    let number: u32 = number.parse().expect("a number");
    let mut builder = builder_from_spec(url).ttl(TTL);
    if kind.ends_with("at a quorum") {
        // Locks of a quorum have no queue, so a writer may wait as long as readers come and go.
        builder = builder.max_wait(TTL);
    }
    let client = builder.build().expect("a client");
    let recorder = Recorder::new(Path::new(path), number);
    let orders = Orders::default();
    thread::scope(|scope| {
        for thread in 0..2 {
            let mut session = Session {
                ledger: ledger.first().map(|at| Ledger::open(Path::new(at), kind)),
                client: &client,
                recorder: &recorder,
                orders: &orders,
                thread,
                random: Random(u64::from(number * 10 + thread)),
            };
            scope.spawn(move || session.run(kind));
        }
        send_line("ready");
        loop {
            match recv_line().as_str() {
                "hold" => orders.hold.store(true, Ordering::SeqCst),
                "on" => orders.hold.store(false, Ordering::SeqCst),
                "end" => break,
                order => panic!("no such order: {order}"),
            }
        }
        orders.hold.store(false, Ordering::SeqCst);
        orders.end.store(true, Ordering::SeqCst);
    });
    eventually_within(TTL * 10, "no entry is left", || entries(&client) == 0);
}

pub(super) struct Session<'a> {
    ledger: Option<Ledger>,
    pub(super) client: &'a Client,
    recorder: &'a Recorder,
    pub(super) orders: &'a Orders,
    thread: u32,
    pub(super) random: Random,
}

pub(super) struct Held<G> {
    guard: G,
    mode: Mode,
    hold: HoldId,
    lock: String,
}

pub(super) trait Guard {
    fn lease(&self) -> Lease;
    fn give_back(self) -> Result<()>;
}

macro_rules! guards {
    ($($guard:ident),*) => {$(
        impl Guard for $guard {
            fn lease(&self) -> Lease {
                $guard::lease(self)
            }

            fn give_back(self) -> Result<()> {
                self.unlock()
            }
        }
    )*};
}
impl Guard for Lease {
    fn lease(&self) -> Lease {
        self.clone()
    }

    fn give_back(self) -> Result<()> {
        panic!("a lease does not release its lock")
    }
}

guards!(
    MutexGuard,
    ReentrantMutexGuard,
    FairMutexGuard,
    RwLockReadGuard,
    RwLockWriteGuard,
    SemaphorePermit
);

impl Session<'_> {
    pub(super) fn is_to_hold(&self) -> bool {
        self.thread == 0 && self.orders.hold.load(Ordering::SeqCst)
    }

    pub(super) fn take<G: Guard>(
        &self,
        lock: &str,
        mode: Mode,
        acquire: impl FnOnce() -> Result<G>,
    ) -> Option<Held<G>> {
        let hold = self.recorder.fresh_hold();
        let id = self
            .recorder
            .call(self.thread, lock, &Call::Take { hold, mode });
        match acquire() {
            Ok(guard) => {
                self.recorder.returned(id, &granted(&guard));
                let lock = lock.to_owned();
                let held = Held {
                    guard,
                    mode,
                    hold,
                    lock,
                };
                self.check(&held);
                Some(held)
            }
            Err(error) => {
                self.recorder.returned(id, &failed(&error));
                None
            }
        }
    }

    /// Records a downgrade. After an error, the lock is not held.
    pub(super) fn swap<F: Guard, T: Guard>(
        &self,
        held: Held<F>,
        mode: Mode,
        convert: impl FnOnce(F) -> Result<T>,
    ) -> Option<Held<T>> {
        let hold = self.recorder.fresh_hold();
        let (from, lock) = (held.hold, held.lock);
        let call = Call::Swap { from, hold, mode };
        let id = self.recorder.call(self.thread, &lock, &call);
        let Ok(guard) = convert(held.guard) else {
            self.recorder.returned(id, &Outcome::Over);
            return None;
        };
        self.recorder.returned(id, &granted(&guard));
        let held = Held {
            guard,
            mode,
            hold,
            lock,
        };
        self.check(&held);
        Some(held)
    }

    /// Records a hold for each of the locks.
    pub(super) fn take_all(
        &self,
        names: BTreeSet<&str>,
        acquire: impl FnOnce() -> Result<MultiMutexGuard>,
    ) -> Option<(MultiMutexGuard, Vec<Held<Lease>>)> {
        let mode = Mode::Exclusive;
        let begin = |name: &str| {
            let hold = self.recorder.fresh_hold();
            let call = Call::Take { hold, mode };
            let id = self.recorder.call(self.thread, name, &call);
            (name.to_owned(), hold, id)
        };
        let calls: Vec<_> = names.into_iter().map(begin).collect();
        match acquire() {
            Ok(guards) => {
                let leases: Vec<Lease> = guards.leases().cloned().collect();
                let mut held = Vec::new();
                for (guard, (lock, hold, id)) in leases.into_iter().zip(calls) {
                    assert_eq!(guard.name(), lock);
                    self.recorder.returned(id, &granted(&guard));
                    held.push(Held {
                        guard,
                        mode,
                        hold,
                        lock,
                    });
                }
                Some((guards, held))
            }
            Err(error) => {
                for (_, _, id) in calls {
                    self.recorder.returned(id, &failed(&error));
                }
                None
            }
        }
    }

    pub(super) fn work_on_all(&mut self, (_, held): &mut (MultiMutexGuard, Vec<Held<Lease>>)) {
        for held in held {
            self.work(held);
        }
    }

    pub(super) fn give_all_back(&self, (guards, held): (MultiMutexGuard, Vec<Held<Lease>>)) {
        let begin = |held: &Held<Lease>| {
            let call = Call::Give { hold: held.hold };
            self.recorder.call(self.thread, &held.lock, &call)
        };
        let calls: Vec<_> = held.iter().map(begin).collect();
        // The error does not say which lock it concerns.
        let outcome = match guards.unlock() {
            Ok(()) => Outcome::Done,
            Err(_) => Outcome::Unsure,
        };
        for id in calls {
            self.recorder.returned(id, &outcome);
        }
    }

    fn check<G: Guard>(&self, held: &Held<G>) -> bool {
        let call = Call::Check { hold: held.hold };
        let id = self.recorder.call(self.thread, &held.lock, &call);
        let lease = held.guard.lease();
        let outcome = match lease.check() {
            Ok(()) => {
                let left = u64::try_from(lease.remaining().as_nanos());
                let left = left.expect("a lease of this century");
                Outcome::Held { left }
            }
            Err(_) => Outcome::Over,
        };
        self.recorder.returned(id, &outcome);
        outcome != Outcome::Over
    }

    pub(super) fn give_back<G: Guard>(&self, held: Held<G>) {
        let call = Call::Give { hold: held.hold };
        let id = self.recorder.call(self.thread, &held.lock, &call);
        let outcome = match held.guard.give_back() {
            Ok(()) => Outcome::Done,
            Err(e) if e.is_lost() => Outcome::Over,
            Err(e) => failed(&e),
        };
        self.recorder.returned(id, &outcome);
    }

    /// The work of a holder. It is short, or lasts as long as the parent wants.
    pub(super) fn work<G: Guard>(&mut self, held: &Held<G>) {
        if self.is_to_hold() {
            self.keep(held);
        } else {
            self.pause(3);
        }
        self.note_down(held);
        self.check(held);
    }

    /// Writes to the ledger without a check of the lease before. Only the ledger finds out whether the write is too late.
    fn note_down<G: Guard>(&mut self, held: &Held<G>) {
        if held.mode != Mode::Exclusive {
            return;
        }
        let Some(ledger) = &mut self.ledger else {
            return;
        };
        let lease = held.guard.lease();
        if !ledger.write(&held.lock, lease.fencing_token(), held.hold) {
            lease.stale_write_rejected();
        }
    }

    /// Keeps the lock as long as the parent wants. Tells the parent when the lock has been renewed and a check is recorded.
    fn keep<G: Guard>(&self, held: &Held<G>) {
        let lease = held.guard.lease();
        let mut left = lease.remaining();
        let mut is_said = false;
        while self.is_to_hold() && self.check(held) {
            sleep(Duration::from_millis(20));
            let before = std::mem::replace(&mut left, lease.remaining());
            if left > before && !is_said {
                is_said = self.check(held);
                send_line("holding");
            }
        }
    }

    pub(super) fn pause(&mut self, ms: u64) {
        sleep(Duration::from_micros(self.random.below(1_000 * ms)));
    }
}

fn granted(guard: &impl Guard) -> Outcome {
    Outcome::Granted {
        token: guard.lease().fencing_token().get(),
    }
}

/// The outcome of a failed operation. No other errors are expected.
fn failed(error: &Error) -> Outcome {
    match error.kind() {
        ErrorKind::WouldBlock
        | ErrorKind::TimedOut
        | ErrorKind::Cancelled
        | ErrorKind::Deadlock
        | ErrorKind::Lost => Outcome::Refused,
        ErrorKind::Unavailable
        | ErrorKind::Quorum
        | ErrorKind::LeaseTooShort
        | ErrorKind::OutOfMemory
        | ErrorKind::Indeterminate => Outcome::Unsure,
        _ => panic!("{error}"),
    }
}
