//! Holds back the requests of a pipeline, so that each multiplexer gets all of its share at once.
//!
//! A multiplexer that got them one by one would write the first alone. If that needs a `WAIT`, the
//! others could only follow a round trip later.
//!
//! A blocked claim can also take requests out of an outbox, and send them on its own connection.

use std::mem;
use std::sync::Arc;

use super::mailbox::MailboxSender;
use super::submission::{Finished, OnReplicated, Submission};
use crate::backend::connection::{Connection, Endpoint};
use crate::backend::failure::Failure;
use crate::protocol::Route;

/// Sends its requests when it is dropped.
#[derive(Default)]
pub(crate) struct Outbox(Vec<(Arc<MailboxSender>, Vec<Submission>)>);

impl Outbox {
    pub(super) fn push(&mut self, mailbox: Arc<MailboxSender>, mut submission: Submission) {
        let mut shares = self.0.iter_mut();
        match shares.find(|(known, _)| Arc::ptr_eq(known, &mailbox)) {
            Some((_, share)) => {
                let previous = share.last().expect("a share is never empty");
                submission.request.follow(&previous.request);
                share.push(submission);
            }
            None => self.0.push((mailbox, vec![submission])),
        }
    }

    /// Removes the cleanups for `endpoint` and its other requests, and returns them in that order.
    /// The cleanups for other servers are sent now.
    pub(crate) fn divert(&mut self, endpoint: &Arc<Endpoint>) -> (Self, Self) {
        let mut cleanups = Self::default();
        let mut others = Self::default();
        let mut cleanups_elsewhere = Self::default();
        for (mailbox, submission) in self.take() {
            let is_diverted = Arc::ptr_eq(&mailbox.endpoint, endpoint);
            let outbox = match (is_diverted, submission.route) {
                (true, Route::Cleanups) => &mut cleanups,
                (true, _) => &mut others,
                (false, Route::Cleanups) => &mut cleanups_elsewhere,
                (false, _) => &mut *self,
            };
            outbox.push(mailbox, submission);
        }
        drop(cleanups_elsewhere);
        (cleanups, others)
    }

    /// Returns the bytes that the caller writes to `connection` in place of the multiplexers.
    /// [`read_replies`](Self::read_replies) must follow.
    pub(crate) fn encode_for(&mut self, connection: &Connection) -> Vec<u8> {
        let mut bytes = Vec::new();
        for submission in self.0.iter_mut().flat_map(|(_, share)| share) {
            // Nobody waits for a request that is still in an outbox, so nobody has withdrawn it.
            submission.fate.try_send();
            bytes.extend(submission.request.encode_for(connection));
        }
        bytes
    }

    /// Passes each request its reply, or moves it to `resends` if it needs another attempt. Returns
    /// the reports that have to await the replicas. See [`Connection::read_pipelined`] for `fatal`.
    pub(crate) fn read_replies(
        mut self,
        connection: &mut Connection,
        fatal: &mut Option<Failure>,
        resends: &mut Self,
    ) -> Vec<OnReplicated> {
        let mut unreplicated = Vec::new();
        for (mailbox, mut submission) in self.take() {
            // Only scripts enter an outbox, and each has one reply.
            let reply = connection.read_pipelined(fatal);
            let endpoint = connection.endpoint();
            if let Err(failure) = &reply
                && submission.request.prepare_resend(endpoint, failure)
            {
                resends.push(mailbox, submission);
                continue;
            }
            match submission.finish(endpoint, reply) {
                Finished::Reported => {}
                Finished::Malformed => connection.close(),
                Finished::Unreplicated(report) => unreplicated.push(report),
            }
        }
        unreplicated
    }

    fn take(&mut self) -> impl Iterator<Item = (Arc<MailboxSender>, Submission)> + use<> {
        let shares = mem::take(&mut self.0).into_iter();
        shares.flat_map(|(mailbox, share)| share.into_iter().map(move |one| (mailbox.clone(), one)))
    }
}

impl Drop for Outbox {
    fn drop(&mut self) {
        for (mailbox, share) in self.0.drain(..) {
            mailbox.send(share);
        }
    }
}
