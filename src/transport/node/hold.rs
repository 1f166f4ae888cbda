//! How a caller waits while its reply is held for a verdict on the replicas.

use std::sync::Arc;
use std::time::Duration;

use crate::timing::{MAX_REPLICA_HOLD, PRIMARY_POLL_INTERVAL};
use crate::transport::Budget;
use crate::transport::command::KeyGroup;
use crate::util::signal::Signal;

/// Given the keys of a write, returns whether that will last, or `None` if this is not known yet. It
/// does not block, but its first call may begin an inquiry.
pub(crate) type Outlook = Box<dyn FnMut(&dyn KeyGroup) -> Option<bool> + Send>;

pub(crate) trait Hold {
    /// Returns how much longer the caller waits, now that it has `waited`.
    fn time_left(&self, waited: Duration) -> Duration;

    /// Returns the signals that end the wait at once.
    fn cancellations(&self) -> &[Arc<Signal>] {
        &[]
    }

    /// Renews the caller's lease if that is due, and returns the time until the next call.
    fn keep_alive(&self) -> Duration {
        PRIMARY_POLL_INTERVAL
    }

    /// Receives the outlook of a [tracked](crate::transport::Policy::is_tracked) write that the
    /// replicas may lack.
    fn track(&self, _: Outlook) {
        debug_assert!(false, "a tracked command needs a hold that tracks it");
    }
}

/// A hold that lasts for this long.
impl Hold for Duration {
    fn time_left(&self, waited: Duration) -> Duration {
        self.saturating_sub(waited)
    }
}

/// The hold of an ordinary request. Short timeouts say how soon the server answers, which must not
/// make a verdict too late.
impl Hold for Budget {
    fn time_left(&self, waited: Duration) -> Duration {
        self.remaining()
            .max(MAX_REPLICA_HOLD.saturating_sub(waited))
    }
}
