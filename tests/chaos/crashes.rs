//! Heavy contention on one lock while its holders and waiters are killed or paused. No data is
//! lost, so every operation is checked.

use rstest::rstest;
use test_support::prelude::*;

use crate::chaos::deployment::{Topology, wait_until};
use crate::chaos::harness::{Fault, Harness};
use crate::chaos::worker::Workload;

#[rstest]
#[case::mutex(Workload::Mutex)]
// See <https://github.com/redisson/redisson/issues/3712>.
#[ignore = "long level"]
#[case::reentrant_mutex(Workload::Reentrant)]
// See <https://github.com/redisson/redisson/issues/1104>.
#[ignore = "long level"]
#[case::fair_mutex(Workload::Fair)]
// See <https://github.com/redisson/redisson/issues/891>.
#[ignore = "long level"]
#[case::rwlock(Workload::RwLock)]
// See <https://github.com/redisson/redisson/issues/2045>.
#[ignore = "long level"]
#[case::semaphore(Workload::Semaphore)]
fn history_is_linearizable(#[case] workload: Workload) {
    use Fault::*;
    let mut harness = Harness::start(
        Topology::Standalone,
        &[workload; 3],
        DEFAULT_POOL_SIZE,
        ms(10),
    );
    for fault in [KillHolder, PauseHolder, KillSubscribers, KillWorker] {
        wait_until("the fault hits its target", || {
            harness.inject(fault);
            harness.has_injected(fault)
        });
        let target = harness.operations().len() + 30;
        wait_until("the workers make progress", || {
            harness.operations().len() >= target
        });
    }
    let operations = harness.operations();
    let expired = operations.iter().any(|op| op.releasing > Some(op.deadline));
    assert!(expired, "the paused holder kept its lease");
    let is_reentrant = matches!(workload, Workload::Reentrant | Workload::RwLock);
    assert_eq!(operations.iter().any(|op| op.nested), is_reentrant);
    assert!(harness.message_faults() > 0);
    harness.finish();
}
