//! A one-shot broadcast, used for cancellation and for the end of a lease.

use std::convert::Infallible;

use crossbeam_channel::{Receiver, Sender, bounded};
use parking_lot::Mutex;

/// A latch that any number of threads can wait on. The leases of a `MultiMutex` share one.
#[derive(Debug)]
pub(crate) struct Signal {
    sender: Mutex<Option<Sender<Infallible>>>,
    pub(crate) receiver: Receiver<Infallible>,
}

impl Default for Signal {
    fn default() -> Signal {
        let (sender, receiver) = bounded(0);
        Signal {
            sender: Mutex::new(Some(sender)),
            receiver,
        }
    }
}

impl Signal {
    /// Wakes all waiting threads by disconnecting the channel.
    pub(crate) fn send(&self) {
        self.sender.lock().take();
    }

    pub(crate) fn is_sent(&self) -> bool {
        self.sender.lock().is_none()
    }
}
