//! The rule for sending a *cleanup*, which is a release or a rollback, again.
//!
//! A cleanup that gets lost leaves the lock unavailable until its lease expires. One that arrives
//! twice does no harm, because it affects only its own owner ID, which is never used again. So
//! whoever has sent a cleanup passes the result to [`follow_up`], which applies this table:
//!
//! | Result | `Guard` | `Unattended` |
//! |---|---|---|
//! | Confirmed, with no [`Hazard`] | Done | Done |
//! | Confirmed, with a hazard | Repeat | Repeat |
//! | Transient failure, such as a timeout | Retry | Retry |
//! | Connection turned away for lack of a password | Done | Retry |
//! | Any other error | Done | Repeat |
//!
//! The columns are the kinds of [`Origin`]. To *retry* is to send the cleanup until its result
//! changes or the time runs out. To *repeat* is to send it only once more, after a delay.
//!
//! A guard, a waiter and a Redlock node do not send the cleanup again themselves. Unless it is
//! done, they submit it to the `background` worker, which sends it at once and applies the table to
//! that result. A completion is sent again on the caller's thread until its time runs out, and is
//! then treated like a guard's release. A cleanup that is done can still be `unsettled`.
//!
//! A guard skips its own attempt, and submits the cleanup right away, if it could not join its
//! watchdog or if a downgrade has failed. An ordinary release also skips it if no time is left, if
//! the server is known to be unresponsive, or if the lease has expired.

use std::time::Duration;

use crate::timing::{FAILOVER_DELAY, ROLLBACK_REPEAT_DELAY};
use crate::transport::Failure;

/// On whose behalf a cleanup was sent. This decides which failures are final.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// A guard, which reports a failure to the program.
    Guard,
    /// A waiter's rollback, one Redlock node, or the background worker. Nobody would hear of a
    /// failure, so even one that looks final is worth another attempt.
    Unattended,
}

/// What could still undo a cleanup that the server has confirmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hazard {
    None,
    /// An acquire has failed without a reply, and the cleanup may have overtaken it:
    ///
    /// 1. The acquire is delayed in the network, and its caller times out.
    /// 2. The cleanup arrives on another connection, and finds nothing to remove.
    /// 3. The acquire arrives, and the server grants a lock that nobody will release.
    LateAcquire,
    /// The confirmation may have come from a primary that has been replaced without the client's
    /// knowledge. The new one would then keep the lock. See `transport/node/confirmation.rs`.
    Failover,
}

/// What to do with a cleanup after one attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub(crate) enum FollowUp {
    /// The result stands, whether it is a success or a failure.
    Done,
    /// Send it again until the result changes.
    Retry,
    /// Send it once more after this delay, unless this attempt was already the repetition. Only
    /// the worker uses the delay.
    Repeat(Duration),
}

/// Applies the table above. The `hazard` matters only if the cleanup was confirmed.
pub(crate) fn follow_up<T>(
    origin: Origin,
    result: &Result<T, Failure>,
    hazard: Hazard,
) -> FollowUp {
    let Err(failure) = result else {
        return match hazard {
            Hazard::None => FollowUp::Done,
            Hazard::LateAcquire => FollowUp::Repeat(ROLLBACK_REPEAT_DELAY),
            Hazard::Failover => FollowUp::Repeat(FAILOVER_DELAY),
        };
    };
    if failure.is_transient() {
        return FollowUp::Retry;
    }
    match origin {
        Origin::Guard => FollowUp::Done,
        Origin::Unattended if failure.is_turned_away => FollowUp::Retry,
        Origin::Unattended => FollowUp::Repeat(ROLLBACK_REPEAT_DELAY),
    }
}
