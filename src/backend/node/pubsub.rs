//! Dispatches pub/sub notifications to waiting threads.
//!
//! A notification is only a hint to poll, so it can safely be lost, delayed or duplicated.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, unbounded};
use parking_lot::Mutex;

use crate::backend::budget::Timeouts;
use crate::backend::connection::{ConnectionManager, Endpoint, ManagedConnection};
use crate::backend::failure::{Cause, Failure};
use crate::protocol::Owner;
use crate::telemetry::isolate;
use crate::timing::{RECOVERY_DELAY, SUSPENSION};
use crate::worker::{Inbox, Worker};

/// How often the listener checks whether it is still needed.
const READ_TIMEOUT: Duration = Duration::from_millis(100);
/// The listener exits after this long without waiters.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// The listener sends a `PING` after this long without a message, in case the socket is half-open.
const PING_INTERVAL: Duration = Duration::from_secs(8);

/// A client's subscription to its notification channel, on one node or on every Redlock node.
pub(crate) struct Subscription {
    /// One for each endpoint. They take their work from `shared` instead of a queue.
    listeners: Vec<Worker<()>>,
    shared: Arc<Shared>,
}

struct Shared {
    endpoints: Vec<Arc<Endpoint>>,
    timeouts: Timeouts,
    channel: Arc<str>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The indices of the endpoints on which the subscription is active.
    subscribed: HashSet<usize>,
    waiters: HashMap<Owner, Sender<Wakeup>>,
    last_waiter: Option<Instant>,
}

/// Why a waiter was woken. Each reason supersedes the ones above it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Wakeup {
    /// The waiter is now at the head of the queue, and may send its claim in advance.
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
    shared: Arc<Shared>,
}

impl Subscription {
    pub(crate) fn new(endpoints: Vec<Arc<Endpoint>>, timeouts: Timeouts) -> Subscription {
        Subscription {
            listeners: Vec::from_iter(endpoints.iter().map(|_| Worker::new("leasehold-listen"))),
            shared: Arc::new(Shared {
                endpoints,
                timeouts,
                channel: format!("leasehold:{}", uuid::Uuid::new_v4().simple()).into(),
                state: Mutex::default(),
            }),
        }
    }

    /// Returns the name of this client's channel.
    pub(crate) fn channel(&self) -> Arc<str> {
        self.shared.channel.clone()
    }

    /// Registers a waiter. Call this before sending `owner` to the server, or a wakeup may be lost.
    pub(crate) fn register(&self, owner: Owner) -> Notifications {
        let (sender, receiver) = unbounded();
        self.shared
            .state
            .lock()
            .waiters
            .insert(owner, sender.clone());
        Notifications {
            receiver,
            sender,
            owner,
            shared: self.shared.clone(),
        }
    }

    /// Returns the number of registered waiters.
    #[cfg(all(feature = "testing", unix))]
    pub(crate) fn waiting(&self) -> usize {
        self.shared.state.lock().waiters.len()
    }

    /// Whether the subscription is active on its node, or on a majority of them.
    pub(crate) fn is_subscribed(&self) -> bool {
        self.shared.state.lock().subscribed.len() > self.listeners.len() / 2
    }

    /// Spawns the listeners that are not running.
    pub(crate) fn listen(&self) {
        for (node, listener) in self.listeners.iter().enumerate() {
            let shared = Arc::downgrade(&self.shared);
            // If the spawn fails, waiters fall back to polling.
            let _ = listener.start(move |inbox| run_listener(&shared, node, &inbox));
        }
    }
}

impl Drop for Notifications {
    fn drop(&mut self) {
        let mut state = self.shared.state.lock();
        state.waiters.remove(&self.owner);
        state.last_waiter = Some(Instant::now());
    }
}

/// Runs until the client is dropped or has had no waiters for [`IDLE_TIMEOUT`].
fn run_listener(shared: &Weak<Shared>, node: usize, inbox: &Inbox<()>) {
    let mut delay = Duration::ZERO;
    while let Err(failure) = listen(shared, node, inbox) {
        if let Some(client) = shared.upgrade()
            && client.state.lock().subscribed.remove(&node)
        {
            delay = Duration::ZERO;
        }
        isolate(|| log::debug!(target: "leasehold", "subscription interrupted: {}", failure.error));
        delay = next_delay(delay, &failure);
        // Dropping the client ends this wait.
        let _ = inbox.messages.recv_timeout(delay);
        if shared
            .upgrade()
            .is_none_or(|client| inbox.exit_if(|| client.unsubscribe_if_idle(node)))
        {
            return;
        }
    }
}

/// Returns how long to wait after `failure`, given the `previous` delay.
///
/// A server that rejects the subscription or hangs up will probably do so again. An unreachable one
/// gets no backoff: the attempts cost it nothing, and once it is back, waiters poll it ten times as
/// often until they are subscribed.
fn next_delay(previous: Duration, failure: &Failure) -> Duration {
    if failure.is_transient() && failure.cause != Cause::Disconnected {
        return RECOVERY_DELAY;
    }
    (2 * previous).clamp(RECOVERY_DELAY, SUSPENSION)
}

/// Returns `Ok` when the listener is no longer needed.
fn listen(shared: &Weak<Shared>, node: usize, inbox: &Inbox<()>) -> Result<(), Failure> {
    let Some(client) = shared.upgrade() else {
        return Ok(());
    };
    let mut connection = client.subscribe(node)?;
    client.wake_all();
    let timeouts = client.timeouts;
    drop(client);
    let mut last_message = Instant::now();
    loop {
        let message = if last_message.elapsed() < PING_INTERVAL {
            connection.next_message(READ_TIMEOUT)?
        } else {
            last_message = Instant::now();
            connection.ping_subscription(timeouts.budget())?
        };
        let Some(client) = shared.upgrade() else {
            return Ok(());
        };
        match message {
            Some(message) => {
                last_message = Instant::now();
                client.notify(&message.get_payload::<String>().unwrap_or_default());
            }
            None if inbox.exit_if(|| client.unsubscribe_if_idle(node)) => return Ok(()),
            // Subscribe on a new connection before closing the old one.
            None if !connection.is_usable(Instant::now()) => {
                connection = client.subscribe(node)?;
                last_message = Instant::now();
            }
            None => {}
        }
    }
}

impl Shared {
    fn subscribe(&self, node: usize) -> Result<ManagedConnection, Failure> {
        let manager = ConnectionManager::new(self.endpoints[node].clone());
        let mut connection = ManagedConnection::new(manager);
        let subscribe = redis::cmd("SUBSCRIBE")
            .arg(&*self.channel)
            .get_packed_command();
        connection.send(&subscribe, self.timeouts.budget())?;
        self.state.lock().subscribed.insert(node);
        Ok(connection)
    }

    /// Wakes all waiters in case they missed a notification. Their polls are batched so that they
    /// cannot exhaust the pool.
    fn wake_all(&self) {
        for waiter in self.state.lock().waiters.values() {
            let _ = waiter.send(Wakeup::Resubscribed);
        }
    }

    /// Wakes the waiter whose owner ID is in `message`.
    fn notify(&self, message: &str) {
        let (wakeup, owner) = match message.strip_prefix("next ") {
            Some(owner) => (Wakeup::Next, owner),
            None => (Wakeup::Notified, message),
        };
        if let Some(owner) = Owner::parse(owner)
            && let Some(waiter) = self.state.lock().waiters.get(&owner)
        {
            let _ = waiter.send(wakeup);
        }
    }

    /// Marks an idle subscription as inactive, and returns whether it was idle.
    fn unsubscribe_if_idle(&self, node: usize) -> bool {
        let mut state = self.state.lock();
        let is_idle = state.waiters.is_empty()
            && state.last_waiter.is_none_or(|t| t.elapsed() > IDLE_TIMEOUT);
        if is_idle {
            state.subscribed.remove(&node);
        }
        is_idle
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Client;
    use crate::error::{Error, ErrorKind};
    use crate::protocol::Mode;

    #[test]
    fn delay_doubles_up_to_a_limit_unless_the_server_is_unreachable() {
        let failure = |kind| Failure::not_applied(Error::new(kind, "failed"));
        let mut delay = Duration::ZERO;
        for expected in [1, 2, 4, 8, 16, 30, 30] {
            delay = next_delay(delay, &failure(ErrorKind::AccessDenied));
            assert_eq!(delay, Duration::from_secs(expected));
        }
        let unreachable = failure(ErrorKind::Unavailable);
        assert_eq!(next_delay(delay, &unreachable), RECOVERY_DELAY);
    }

    #[test]
    fn message_wakes_only_the_waiter_that_it_names() -> crate::Result<()> {
        let client = Client::open("redis://127.0.0.1:1/")?;
        let subscription = &client.inner.backend.subscription;
        let [owner, other] = [Mode::Exclusive; 2].map(Owner::generate);
        let notifications = subscription.register(owner);
        for message in [
            format!("next {owner}"),
            format!("next {other}"),
            owner.to_string(),
        ] {
            subscription.shared.notify(&message);
        }
        let wakeups = Vec::from_iter(notifications.receiver.try_iter());
        assert_eq!(wakeups, [Wakeup::Next, Wakeup::Notified]);
        Ok(())
    }
}
