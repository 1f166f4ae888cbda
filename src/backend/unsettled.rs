//! The releases and rollbacks that a planned failover could still undo.
//!
//! Waiting for replicas would double their cost, so only a client's last guard does. The old
//! primary keeps confirming them for a second after a replica has been promoted, and the new one
//! would keep the locks until their leases expire. Each is therefore remembered until the replicas
//! are known to have it, and the `background` worker sends it again if the primary is replaced
//! instead.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::protocol::Cleanup;
use crate::transport::{Budget, Hold, Outlook};
use crate::util::counter::{Counted, Counter};

/// The unsettled cleanups of one client.
#[derive(Default)]
pub(crate) struct Unsettled {
    entries: Mutex<Vec<Entry>>,
    /// Needs no lock, which a fork could have left locked.
    count: Counter,
}

struct Entry {
    cleanup: Cleanup,
    added_at: Instant,
    outlook: Outlook,
    _counted: Counted,
}

/// The ordinary hold of a cleanup, which also remembers what to resend if the replicas may lack it.
struct Tracker<'a, F> {
    unsettled: &'a Unsettled,
    repetition: F,
    budget: Budget,
}

impl<F: Fn() -> Cleanup> Hold for Tracker<'_, F> {
    fn time_left(&self, waited: Duration) -> Duration {
        self.budget.time_left(waited)
    }

    fn track(&self, outlook: Outlook) {
        self.unsettled.entries.lock().push(Entry {
            cleanup: (self.repetition)(),
            added_at: Instant::now(),
            outlook,
            _counted: self.unsettled.count.add(),
        });
    }
}

impl Unsettled {
    pub(super) fn tracker(&self, repetition: impl Fn() -> Cleanup, budget: Budget) -> impl Hold {
        Tracker {
            unsettled: self,
            repetition,
            budget,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.count.get() == 0
    }

    /// Returns whether the fate of all cleanups up to `until` is known. Those that may have been
    /// undone are passed to `resend` before they are forgotten, so that nobody can miss one.
    pub(super) fn review(&self, until: Instant, resend: impl Fn(Cleanup)) -> bool {
        let mut is_settled = true;
        self.entries.lock().retain_mut(|entry| {
            if entry.added_at > until {
                return true;
            }
            let lasts = (entry.outlook)(&**entry.cleanup.keys());
            if lasts == Some(false) {
                resend(entry.cleanup.clone());
            }
            is_settled &= lasts.is_some();
            lasts.is_none()
        });
        is_settled
    }
}
