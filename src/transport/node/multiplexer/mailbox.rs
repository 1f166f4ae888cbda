//! A channel whose receiver can wait for a message and for a socket at once.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use crossbeam_channel::{Receiver, Sender, unbounded};
use mio::{Poll, Token, Waker};

use super::submission::Submission;
use crate::transport::connection::Connection;
use crate::transport::failure::Failure;
use crate::util::stdio;

pub(in crate::transport::node) struct MailboxSender {
    submissions: Sender<Vec<Submission>>,
    alarm: Arc<Alarm>,
}

pub(super) struct MailboxReceiver {
    pub(super) submissions: Receiver<Vec<Submission>>,
    alarm: Arc<Alarm>,
    poller: Poll,
}

/// Wakes the receiver, but saves the system call unless it is in `poll`.
///
/// A sender sends and then swaps `is_set`. The receiver swaps `is_set` and then looks at the
/// channel. Whichever swaps second sees what the other did, so no message is slept through.
struct Alarm {
    is_set: AtomicBool,
    waker: Waker,
}

pub(super) fn channel() -> io::Result<(MailboxSender, MailboxReceiver)> {
    stdio::reopen_if_closed();
    let poller = Poll::new()?;
    let alarm = Arc::new(Alarm {
        is_set: AtomicBool::new(false),
        waker: Waker::new(poller.registry(), Token(0))?,
    });
    let (sender, submissions) = unbounded();
    let sender = MailboxSender {
        submissions: sender,
        alarm: alarm.clone(),
    };
    let receiver = MailboxReceiver {
        submissions,
        alarm,
        poller,
    };
    Ok((sender, receiver))
}

impl MailboxSender {
    pub(super) fn send(&self, submissions: Vec<Submission>) {
        let _ = self.submissions.send(submissions);
        if self.alarm.is_set.swap(false, Ordering::AcqRel) {
            let _ = self.alarm.waker.wake();
        }
    }
}

impl MailboxReceiver {
    /// Blocks until a submission arrives, `connection` is ready, or `deadline` passes.
    pub(super) fn wait(
        &mut self,
        connection: &mut Connection,
        deadline: Instant,
    ) -> Result<(), Failure> {
        self.alarm.is_set.swap(true, Ordering::AcqRel);
        if self.submissions.is_empty() {
            connection.wait(&mut self.poller, deadline)?;
        }
        self.alarm.is_set.swap(false, Ordering::AcqRel);
        Ok(())
    }
}
