//! Dispatches pub/sub notifications to waiting threads.
//!
//! A notification is only a hint to poll, so it can safely be lost, delayed or duplicated. A client
//! has one channel, its [`Subscription`], and each message on it names the owner ID of one waiter.

use std::collections::HashMap;
use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender, unbounded};
use parking_lot::Mutex;

use crate::protocol::Owner;
use crate::transport::Subscriber;
use crate::util::random;

/// A client's notification channel, and the waiters that it serves.
pub(crate) struct Subscription {
    channel: Arc<str>,
    waiters: Mutex<HashMap<Owner, Sender<Wakeup>>>,
}

/// Why a waiter was woken. Each reason supersedes the ones above it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Wakeup {
    /// The waiter is among the next to be admitted, and may send its claim in advance.
    Next,
    /// A notification may have been missed.
    Resubscribed,
    /// The server asks this waiter to try again.
    Notified,
}

/// Receives the notifications for one owner ID, and unregisters on drop.
pub(crate) struct Notifications {
    pub(crate) receiver: Receiver<Wakeup>,
    pub(crate) sender: Sender<Wakeup>,
    owner: Owner,
    subscription: Arc<Subscription>,
}

impl Subscription {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            channel: format!("leasehold:{}", random::uuid().simple()).into(),
            waiters: Mutex::default(),
        })
    }

    /// Registers a waiter. Call this before sending `owner` to the server.
    ///
    /// Notifications arrive on another connection, so one can overtake the reply that says that the
    /// waiter is queued. If nobody has registered its owner ID by then, it is discarded, and the
    /// lock stays unused until the waiter's next poll.
    pub(crate) fn register(self: &Arc<Self>, owner: Owner) -> Notifications {
        let (sender, receiver) = unbounded();
        self.waiters.lock().insert(owner, sender.clone());
        Notifications {
            receiver,
            sender,
            owner,
            subscription: self.clone(),
        }
    }

    /// Returns the number of registered waiters.
    #[cfg(all(feature = "testing", unix))]
    pub(crate) fn waiting(&self) -> usize {
        self.waiters.lock().len()
    }
}

impl Subscriber for Subscription {
    fn channel(&self) -> Arc<str> {
        self.channel.clone()
    }

    /// Wakes all waiters. Their polls are multiplexed, so they cannot exhaust the pool.
    ///
    /// A waiter joins the queue without waiting for the subscription, and the server discards a
    /// message that has no subscriber. A lock that was released before now may therefore be
    /// reserved for a waiter that has not heard of it.
    fn on_subscribed(&self) {
        for waiter in self.waiters.lock().values() {
            let _ = waiter.send(Wakeup::Resubscribed);
        }
    }

    /// Wakes the waiter whose owner ID is in `message`.
    fn on_message(&self, message: &str) {
        let (wakeup, owner) = match message.strip_prefix("next ") {
            Some(owner) => (Wakeup::Next, owner),
            None => (Wakeup::Notified, message),
        };
        if let Some(owner) = Owner::parse(owner)
            && let Some(waiter) = self.waiters.lock().get(&owner)
        {
            let _ = waiter.send(wakeup);
        }
    }
}

impl Drop for Notifications {
    fn drop(&mut self) {
        self.subscription.waiters.lock().remove(&self.owner);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::Mode;

    #[test]
    fn message_wakes_only_the_waiter_that_it_names() {
        let subscription = Subscription::new();
        let [owner, other] = [Mode::Exclusive; 2].map(Owner::generate);
        let notifications = subscription.register(owner);
        for message in [
            format!("next {owner}"),
            format!("next {other}"),
            owner.to_string(),
        ] {
            subscription.on_message(&message);
        }
        let wakeups: Vec<_> = notifications.receiver.try_iter().collect();
        assert_eq!(wakeups, [Wakeup::Next, Wakeup::Notified]);
    }
}
