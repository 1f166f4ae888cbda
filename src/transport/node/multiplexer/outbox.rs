//! Holds back the requests of a bundle, so that each multiplexer gets all of its share at once.
//!
//! A multiplexer that got them one by one would write the first alone. If that needs a `WAIT`, the
//! others could only follow a round trip later.

use std::sync::Arc;

use super::mailbox::MailboxSender;
use super::submission::Submission;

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
}

impl Drop for Outbox {
    fn drop(&mut self) {
        for (mailbox, share) in self.0.drain(..) {
            mailbox.send(share);
        }
    }
}
