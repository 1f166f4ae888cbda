//! What the reply to a release means.

use crate::backend::{Cause, Failure, FollowUp, Hazard, Origin, follow_up};
use crate::error::{Delivery, Error, ErrorKind, Result};
use crate::protocol::Ownership;

/// How a release has ended.
pub(super) struct Verdict {
    /// Whether the server has confirmed the release. This decides which event is emitted.
    pub(super) confirmation: Result<()>,
    /// What `unlock` returns. A release that is merely unconfirmed is a success, because the
    /// critical section was protected to its end. A caller that saw an error would repeat its work.
    pub(super) result: Result<()>,
    pub(super) follow_up: FollowUp,
}

/// Decides what `reply` means. A release that was never sent counts as a transient failure.
///
/// `revoked` is the error for a lock that the server no longer has. It returns `None` if the lease
/// has run out by now. The release may then have waited in a frozen server until the lock expired
/// there, which says nothing about the critical section.
pub(super) fn interpret(
    reply: Result<Ownership, Failure>,
    hazard: Hazard,
    revoked: impl FnOnce() -> Option<Error>,
) -> Verdict {
    let mut follow_up = follow_up(Origin::Guard, &reply, hazard);
    let unconfirmed = |error| (Err(error), Ok(()));
    let failed = |error: Error| (Err(error.clone()), Err(error));
    let expired = || {
        let message = "the lease expired before the server confirmed its release";
        unconfirmed(Error::new(ErrorKind::Indeterminate, message))
    };
    let (confirmation, result) = match reply {
        Ok(Ownership::Held) => (Ok(()), Ok(())),
        Ok(Ownership::NotHeld) => revoked().map_or_else(expired, failed),
        Err(failure) if failure.cause == Cause::LostVote => {
            // The other nodes may still have their votes.
            follow_up = FollowUp::Retry;
            match revoked() {
                Some(_) => failed(failure.into_write_error()),
                None => expired(),
            }
        }
        Err(failure) if follow_up == FollowUp::Retry => {
            let hint = "the release is retried in the background; failing that, the lease expires";
            let error = failure.error.with_delivery(Delivery::MaybeApplied);
            unconfirmed(error.with_hint(hint))
        }
        // A retry has found the lock gone, which its own first attempt may have done.
        Err(failure) if failure.error.kind() == ErrorKind::Indeterminate => {
            unconfirmed(failure.into_write_error())
        }
        Err(failure) => failed(failure.into_write_error()),
    };
    Verdict {
        confirmation,
        result,
        follow_up,
    }
}

#[cfg(test)]
mod tests {
    use super::ErrorKind::{AccessDenied, Indeterminate, Lost, Quorum, Unavailable};
    use super::FollowUp::{Done, Retry};
    use super::*;

    #[test]
    fn unlock_fails_only_for_a_lost_lock_or_a_lasting_rejection() {
        let failure = |kind| Failure::from(Error::new(kind, "failed"));
        let lost_vote = || Failure {
            cause: Cause::LostVote,
            ..failure(Quorum)
        };
        for (reply, has_expired, error, follow_up) in [
            (Ok(Ownership::Held), true, None, Done),
            (Ok(Ownership::NotHeld), false, Some(Lost), Done),
            (Ok(Ownership::NotHeld), true, None, Done),
            (Err(lost_vote()), false, Some(Quorum), Retry),
            (Err(lost_vote()), true, None, Retry),
            (Err(failure(Unavailable)), false, None, Retry),
            (Err(failure(Indeterminate)), false, None, Done),
            (Err(failure(AccessDenied)), false, Some(AccessDenied), Done),
        ] {
            let is_confirmed = matches!(reply, Ok(Ownership::Held));
            let revoked = || (!has_expired).then(|| failure(Lost).error);
            let verdict = interpret(reply, Hazard::None, revoked);
            assert_eq!(verdict.confirmation.is_ok(), is_confirmed);
            assert_eq!(verdict.result.err().map(|error| error.kind()), error);
            assert_eq!(verdict.follow_up, follow_up);
        }
    }
}
