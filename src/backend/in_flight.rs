//! Tracks a request that another thread sends, so that its caller can give up safely.
//!
//! A caller that has a connection to itself gives up by closing the socket. One that shares a
//! pipeline cannot do that, so it has to know whether its request has been sent.
//!
//! | Stage | Entered when | If the caller gives up |
//! |---|---|---|
//! | `Queued` | The request is submitted | It is withdrawn, and is certainly not applied |
//! | `Withdrawn` | The caller gives up first | |
//! | `Sent` | The pipeline is about to be written | It may be applied until the pipeline ends |
//! | Finished | The [`SendPermit`] is dropped | It has been applied, or its socket is closed |
//!
//! The caller's timeout races with the thread that sends the pipeline. If the caller merely looked
//! at the stage, this could happen:
//!
//! 1. The caller of an acquire times out, sees `Queued`, and concludes that it needs no rollback.
//! 2. The thread sends the acquire, and the server grants a lock that nobody will release.
//!
//! Both sides therefore leave `Queued` under one mutex, and whichever comes first decides.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;

#[derive(Debug, PartialEq, Eq)]
enum Stage {
    Queued,
    Withdrawn,
    Sent,
}

/// The sending thread's side of a request. It is dropped once the request has a result.
pub(super) struct SendPermit(Arc<Mutex<Stage>>);

/// The caller's side of a request.
#[derive(Clone, Debug)]
pub(crate) struct InFlight(Weak<Mutex<Stage>>);

impl SendPermit {
    pub(super) fn new() -> Self {
        Self(Arc::new(Mutex::new(Stage::Queued)))
    }

    pub(super) fn in_flight(&self) -> InFlight {
        InFlight(Arc::downgrade(&self.0))
    }

    /// Returns whether the request may be sent. If so, it can no longer be withdrawn.
    pub(super) fn try_mark_sent(&self) -> bool {
        let mut stage = self.0.lock();
        if *stage == Stage::Withdrawn {
            return false;
        }
        *stage = Stage::Sent;
        true
    }
}

impl InFlight {
    /// Returns `true` if the request has not been sent. It then never will be.
    pub(super) fn try_withdraw(&self) -> bool {
        let Some(stage) = self.0.upgrade() else {
            return false;
        };
        let mut stage = stage.lock();
        if *stage == Stage::Sent {
            return false;
        }
        *stage = Stage::Withdrawn;
        true
    }

    /// Whether the server has replied, or the socket has been closed.
    pub(super) fn is_finished(&self) -> bool {
        self.0.strong_count() == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_is_either_withdrawn_or_sent() {
        let withdrawn = SendPermit::new();
        assert!(withdrawn.in_flight().try_withdraw());
        assert!(!withdrawn.try_mark_sent());

        let sent = SendPermit::new();
        let in_flight = sent.in_flight();
        assert!(sent.try_mark_sent());
        assert!(!in_flight.try_withdraw() && !in_flight.is_finished());
        drop(sent);
        assert!(!in_flight.try_withdraw() && in_flight.is_finished());
    }
}
