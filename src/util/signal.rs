//! A one-shot broadcast, used for cancellation and for the end of a lease.

use std::time::Instant;

use crossbeam_channel::{Receiver, Select, Sender, bounded};
use parking_lot::Mutex;

/// A latch that any number of threads can wait on. The leases of a `MultiMutex` share one.
#[derive(Debug)]
pub(crate) struct Signal {
    sender: Mutex<Option<Sender<!>>>,
    pub(crate) receiver: Receiver<!>,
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

    /// Returns `true` as soon as one of `signals` has been sent, or `false` at `deadline`.
    pub(crate) fn wait_for_any(signals: &[&Signal], deadline: Instant) -> bool {
        let mut select = Select::new();
        for signal in signals {
            select.recv(&signal.receiver);
        }
        // Unlike `ready_deadline`, this parks without spinning first.
        let Ok(ready) = select.select_deadline(deadline) else {
            return false;
        };
        let signal = signals[ready.index()];
        let _ = ready.recv(&signal.receiver);
        true
    }
}
