//! The calls of a user with default settings, and what that user expects of them.

use std::collections::VecDeque;

use leasehold::{Error, MutexGuard, Result, SharedValue};
use redis::pipe;
use test_support::prelude::*;

use super::records::{Records, Update};
use super::servers::TAG;
use crate::chaos::history::{Commit, Mode, Operation, Time, micros, now};

/// A lock that stays busy for this long is stuck. Every pause is shorter, and every TTL longer.
const MAX_WAIT: Duration = secs(20);
/// A few scheduler stalls of this length can use up the time of a call that does not wait.
const MAX_STALL: Duration = ms(50);
const CRITICAL_SECTION: Duration = ms(20);
/// Long enough for the old primary to be out of use, if a lease began during a failover.
const LONG_HOLD: Duration = secs(8);

#[derive(Clone, Copy, Debug)]
pub(super) enum Workload {
    /// Takes turns with other users. The name selects the lock.
    Contend(LockType, &'static str),
    Set,
    Downgrade,
    /// Tries new locks without waiting, or with a timeout that is shorter than any pause.
    Free,
    /// Keeps new locks for a while, and then asks the server for them.
    Hold,
    /// Commits again and again under one guard.
    Commit,
    Job,
    Value,
    /// Starts a process that locks once, commits, releases and exits.
    Process,
}

pub(super) struct User {
    client: Client,
    /// Tells users apart in the history.
    id: usize,
    /// When the current call began.
    invoked: Time,
    long_holds: VecDeque<(Instant, MutexGuard)>,
    committer: Option<MutexGuard>,
    pub(super) records: Records,
}

impl User {
    pub(super) fn new(spec: &str, id: usize) -> Self {
        Self {
            client: builder_from_spec(spec).build().unwrap(),
            id,
            invoked: now(),
            long_holds: VecDeque::new(),
            committer: None,
            records: Records::default(),
        }
    }

    pub(super) fn call(&mut self, workload: Workload, spec: &str) {
        self.invoked = now();
        let result = match workload {
            Workload::Contend(kind, name) => self.contend(kind, name),
            Workload::Set => self.set(),
            Workload::Downgrade => self.downgrade(),
            Workload::Free => self.free(),
            Workload::Hold => self.hold(),
            Workload::Commit => self.commit(),
            Workload::Job => self.job(),
            Workload::Value => self.update(),
            Workload::Process => return self.start_process(spec),
        };
        if let Err(error) = result {
            self.records.add_error(&error);
        }
    }

    pub(super) fn finish(mut self) -> Records {
        while let Some((_, guard)) = self.long_holds.pop_front() {
            if let Err(error) = verify_and_unlock(guard) {
                self.records.add_error(&error);
            }
        }
        self.records
    }

    fn contend(&mut self, kind: LockType, name: &str) -> Result<()> {
        let lock = kind.of(&self.client, &format!("{TAG}{name}"));
        let guard = lock.try_lock_for(MAX_WAIT)?;
        let mode = match kind {
            LockType::Read => Mode::Shared,
            LockType::Permits => Mode::Permits { count: 2, limit: 3 },
            _ => Mode::Exclusive,
        };
        self.work(&[guard.lease()], mode, false);
        guard.unlock()
    }

    fn set(&mut self) -> Result<()> {
        let names = ["mutex", "second", "third"].map(|name| format!("{TAG}{name}"));
        let guard = self.client.multi_mutex(names).try_lock_for(MAX_WAIT)?;
        self.work(guard.leases(), Mode::Exclusive, false);
        guard.unlock()
    }

    fn downgrade(&mut self) -> Result<()> {
        let lock = self.client.rw_lock(format!("{TAG}rwlock"));
        let writer = lock.try_write_for(MAX_WAIT)?;
        self.work(&[writer.lease().clone()], Mode::Exclusive, false);
        let reader = writer.downgrade()?;
        self.work(&[reader.lease().clone()], Mode::Shared, true);
        reader.unlock()
    }

    /// Runs a critical section, and records it.
    fn work(&mut self, leases: &[Lease], mode: Mode, nested: bool) {
        let acquired = now();
        thread::sleep(CRITICAL_SECTION);
        for lease in leases {
            // Nobody crashes, so every predecessor has released its lock.
            if !lease.predecessor().is_clean() {
                let details = format!("{}: {:?}", lease.name(), lease.predecessor());
                self.records.add_violation("wrong predecessor", details);
            }
            self.records.operations.push(Operation {
                owner: (self.id, 0),
                lock: lease.name().to_owned(),
                mode,
                token: lease.fencing_token().get(),
                nested,
                invoked: self.invoked,
                acquired,
                deadline: now() + micros(lease.remaining()),
                releasing: Some(now()),
                ..Operation::default()
            });
        }
    }

    fn free(&mut self) -> Result<()> {
        let kind = fastrand::choice(LockType::ALL).unwrap();
        let lock = kind.of(&self.client, &new_name());
        let timeout = fastrand::choice([Duration::ZERO, ms(100)]).unwrap();
        let mut result = Ok(());
        let call = || result = lock.try_lock_for(timeout).and_then(AnyGuard::unlock);
        let has_stalled = unless_stalled(MAX_STALL, call).is_none();
        match result {
            // Such a call has less than a second for its requests. It is never right to say busy.
            Err(error) if has_stalled && error.kind() == ErrorKind::Unavailable => Ok(()),
            result => result,
        }
    }

    fn hold(&mut self) -> Result<()> {
        let guard = self.client.mutex(new_name()).lock()?;
        self.long_holds.push_back((Instant::now(), guard));
        let is_due = |(since, _): &mut (Instant, _)| since.elapsed() >= LONG_HOLD;
        match self.long_holds.pop_front_if(is_due) {
            Some((_, guard)) => verify_and_unlock(guard),
            None => Ok(()),
        }
    }

    fn commit(&mut self) -> Result<()> {
        let guard = match self.committer.take() {
            Some(guard) => guard,
            None => self.client.mutex(new_name()).lock()?,
        };
        let key = new_name();
        guard.transaction::<()>(pipe().set(&key, 1))?;
        self.records.commits.push(key);
        self.committer = Some(guard);
        Ok(())
    }

    fn job(&mut self) -> Result<()> {
        let name = new_name();
        self.client.job(&name).run(|_| {
            thread::sleep(CRITICAL_SECTION);
            Ok::<_, Error>(())
        })?;
        self.records.completions.push(name);
        Ok(())
    }

    fn update(&mut self) -> Result<()> {
        let id = fastrand::u32(..);
        let mut position = 0;
        let result = shared_list(&self.client).update(|list| {
            position = list.len();
            list.push(id);
        });
        let commit = match &result {
            Ok(()) => Commit::Acknowledged,
            Err(error) if error.is_indeterminate() => Commit::Indeterminate,
            Err(_) => Commit::Rejected,
        };
        self.records.updates.push(Update {
            id,
            position,
            commit,
        });
        result
    }

    fn start_process(&mut self, spec: &str) {
        let mut child = Child::builder(call_once).arg(spec).arg(self.id).spawn();
        let records = child.recv_line(STOCK_TIMEOUT);
        self.records.append(serde_json::from_str(&records).unwrap());
        child.assert_success(TIMEOUT);
    }
}

/// Ends with a release that the next process depends on, and without a `flush`.
fn call_once() -> TestResult {
    let args = child_args();
    let mut user = User::new(&args[0], args[1].parse()?);
    if fastrand::bool() {
        let first = [Workload::Free, Workload::Commit, Workload::Job];
        user.call(fastrand::choice(first).unwrap(), &args[0]);
        user.committer = None;
    }
    user.call(Workload::Contend(LockType::Mutex, "process"), &args[0]);
    send_line(serde_json::to_string(&user.records)?);
    std::process::exit(0)
}
entry_point!(call_once);

pub(super) fn shared_list(client: &Client) -> SharedValue<Vec<u32>> {
    client.shared_value(format!("{TAG}list"))
}

fn verify_and_unlock(guard: MutexGuard) -> Result<()> {
    guard.lease().verify()?;
    guard.unlock()
}

fn new_name() -> String {
    format!("{TAG}{}", uuid::Uuid::new_v4())
}
