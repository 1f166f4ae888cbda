//! Passes one value to a waiting thread.

use std::time::Instant;

use parking_lot::{Condvar, Mutex};

/// Unlike a channel, this holds no lock while it wakes the receiver. On a busy machine, the receiver
/// often preempts the sender, and would block on that lock at once.
pub(crate) struct Oneshot<T> {
    value: Mutex<Option<T>>,
    sent: Condvar,
}

impl<T> Oneshot<T> {
    pub(crate) fn new() -> Self {
        Self {
            value: Mutex::new(None),
            sent: Condvar::new(),
        }
    }

    pub(crate) fn send(&self, value: T) {
        *self.value.lock() = Some(value);
        self.sent.notify_all();
    }

    /// Returns `None` if no value has been sent by `deadline`.
    pub(crate) fn recv(&self, deadline: Instant) -> Option<T> {
        let mut value = self.value.lock();
        if value.is_none() {
            // parking_lot has no spurious wakeups.
            self.sent.wait_until(&mut value, deadline);
        }
        value.take()
    }
}
