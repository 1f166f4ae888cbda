//! Runs every workload at once, each with a thread and a client of its own.

use parking_lot::{Mutex, RwLock};
use test_support::prelude::*;

use super::records::Records;
use super::servers::Servers;
use super::user::{User, Workload};

/// The longest pause between the calls of one user.
pub(super) const MAX_PAUSE: Duration = ms(400);

const WORKLOADS: [Workload; 16] = [
    Workload::Contend(LockType::Mutex, "mutex"),
    Workload::Contend(LockType::Reentrant, "mutex"),
    Workload::Contend(LockType::Fair, "mutex"),
    Workload::Set,
    Workload::Contend(LockType::Write, "rwlock"),
    Workload::Contend(LockType::Read, "rwlock"),
    Workload::Downgrade,
    Workload::Contend(LockType::Permits, "semaphore"),
    Workload::Contend(LockType::Permits, "semaphore"),
    Workload::Free,
    Workload::Hold,
    Workload::Commit,
    Workload::Job,
    Workload::Value,
    Workload::Value,
    Workload::Process,
];

#[derive(Default)]
pub(super) struct Traffic {
    /// How many calls each user has finished.
    calls: [AtomicUsize; WORKLOADS.len()],
    /// Users make no call while this is locked for writing.
    pub(super) gate: RwLock<()>,
}

impl Traffic {
    /// Makes calls before, during and after `scenario`.
    pub(super) fn during(servers: &Servers, scenario: impl FnOnce(&Traffic) + Send) -> Records {
        let spec = &servers.spec();
        let traffic = Traffic::default();
        let records = Mutex::new(Records::default());
        thread::scope(|scope| {
            let scenario = scope.spawn(|| {
                traffic.wait_for_progress();
                scenario(&traffic);
                traffic.wait_for_progress();
            });
            for_each(WORKLOADS.into_iter().enumerate(), |(id, workload)| {
                let mut user = User::new(spec, id);
                while !scenario.is_finished() {
                    let gate = traffic.gate.read();
                    // A process that never saw the promoted replica cannot know that it is missing.
                    let switch =
                        matches!(workload, Workload::Process).then(|| servers.switch.lock());
                    user.call(workload, spec);
                    drop(switch);
                    drop(gate);
                    traffic.calls[id].fetch_add(1, Ordering::SeqCst);
                    thread::sleep(MAX_PAUSE.mul_f64(fastrand::f64()));
                }
                let own = user.finish();
                records.lock().append(own);
            });
        });
        records.into_inner()
    }

    /// Waits until every user has begun and finished a call.
    pub(super) fn wait_for_progress(&self) {
        let count = |calls: &AtomicUsize| calls.load(Ordering::SeqCst);
        let before = self.calls.each_ref().map(count);
        for (index, workload) in WORKLOADS.iter().enumerate() {
            eventually_within(STOCK_TIMEOUT, &format!("{workload:?} continues"), || {
                count(&self.calls[index]) >= before[index] + 2
            });
        }
    }
}
