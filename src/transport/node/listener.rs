//! Receives a client's pub/sub messages from one node.
//!
//! Every node has a [`Listener`], whose thread subscribes to the channel of a [`Subscriber`] while
//! waiters need it:
//!
//! | State | `is_subscribed` | Next state |
//! |---|---|---|
//! | Stopped | `false` | Subscribing, when a waiter calls [`Listener::listen`] |
//! | Subscribing | `false` | Listening, or Backing off if it fails |
//! | Listening | `true` | Backing off if the connection fails, or Stopped if idle |
//! | Backing off | `false` | Subscribing after a delay, or Stopped if idle |
//!
//! The thread is idle once no waiter has asked for it for [`IDLE_TIMEOUT`]. It holds the
//! subscriber only weakly while it waits for a message, so it also stops once the client has been
//! dropped.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use crossbeam_channel::RecvTimeoutError;
use parking_lot::Mutex;

use crate::telemetry::isolate;
use crate::timing::{RECOVERY_DELAY, SUSPENSION};
use crate::transport::connection::{Connection, Endpoint};
use crate::transport::{Cause, Failure, Timeouts};
use crate::util::counter::Counter;
use crate::util::worker::{Inbox, Worker};

/// How often the listener checks whether it is still needed.
const READ_TIMEOUT: Duration = Duration::from_millis(100);
/// The listener exits after this long without a waiter on its node.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// The listener sends a `PING` after this long without a message, in case the socket is half-open.
const PING_INTERVAL: Duration = Duration::from_secs(8);

/// Whoever gets the messages on a channel. They can be lost, delayed or duplicated.
pub(crate) trait Subscriber: Send + Sync {
    fn channel(&self) -> Arc<str>;

    fn on_message(&self, message: &str);

    /// Is called for each new subscription, before which messages may have been missed.
    fn on_subscribed(&self);
}

/// The thread that subscribes to the channel on one node.
///
/// A cluster broadcasts messages, so any node would do. Listening on the one that stores the lock
/// keeps the failure of another from delaying the waiter.
pub(crate) struct Listener {
    /// It has no queue to serve, but notices when the node is dropped.
    worker: Worker<()>,
    state: Arc<ListenerState>,
}

struct ListenerState {
    endpoint: Arc<Endpoint>,
    timeouts: Timeouts,
    is_subscribed: AtomicBool,
    /// When a waiter last asked for notifications, which each does at every poll.
    needed_at: Mutex<Instant>,
}

impl Listener {
    pub(super) fn new(endpoint: Arc<Endpoint>, timeouts: Timeouts) -> Self {
        Self {
            worker: Worker::new("leasehold-listen"),
            state: Arc::new(ListenerState {
                endpoint,
                timeouts,
                is_subscribed: AtomicBool::new(false),
                needed_at: Mutex::new(Instant::now()),
            }),
        }
    }

    pub(super) fn is_subscribed(&self) -> bool {
        self.state.is_subscribed.load(Ordering::Acquire)
    }

    /// Checks that the server accepts a subscription, without starting the thread.
    pub(super) fn probe(&self, subscriber: &dyn Subscriber) -> Result<(), Failure> {
        if !self.is_subscribed() {
            self.state.open(subscriber)?;
        }
        Ok(())
    }

    /// Spawns the thread, or keeps it from exiting for another [`IDLE_TIMEOUT`].
    pub(super) fn listen(&self, subscriber: Weak<dyn Subscriber>) {
        // This must precede `start`. A thread that is about to exit then either sees the new time
        // and stays, or has already left, in which case `start` spawns another.
        *self.state.needed_at.lock() = Instant::now();
        let state = self.state.clone();
        // If the spawn fails, waiters fall back to polling.
        let _ = self
            .worker
            .start(move |inbox| state.run(&subscriber, &inbox));
    }
}

impl ListenerState {
    /// Opens a connection outside the pools, and subscribes it to the client's channel.
    fn open(&self, client: &dyn Subscriber) -> Result<Connection, Failure> {
        let subscribe = redis::cmd("SUBSCRIBE")
            .arg(&*client.channel())
            .get_packed_command();
        let budget = self.timeouts.budget();
        let mut connection = Connection::open(&self.endpoint, Counter::default(), budget)?;
        connection.send(&subscribe, budget)?;
        Ok(connection)
    }

    /// Opens the thread's connection, and marks the subscription as active.
    fn subscribe(&self, client: &dyn Subscriber) -> Result<Connection, Failure> {
        let connection = self.open(client)?;
        self.is_subscribed.store(true, Ordering::Release);
        Ok(connection)
    }

    /// Marks an idle subscription as inactive, and returns whether it was idle.
    ///
    /// This must run inside [`Inbox::exit_if`], which keeps a successor from starting. If the
    /// thread cleared the flag afterward, this could happen:
    ///
    /// 1. The thread decides to exit.
    /// 2. A waiter starts a new thread, which subscribes and sets the flag.
    /// 3. The old thread clears it.
    ///
    /// Waiters would then poll at the fast rate although notifications arrive.
    fn unsubscribe_if_idle(&self) -> bool {
        let is_idle = self.needed_at.lock().elapsed() > IDLE_TIMEOUT;
        if is_idle {
            self.is_subscribed.store(false, Ordering::Release);
        }
        is_idle
    }

    /// Runs until the client is dropped, or no waiter has needed this node for [`IDLE_TIMEOUT`].
    fn run(&self, weak: &Weak<dyn Subscriber>, inbox: &Inbox<()>) {
        let mut delay = Duration::ZERO;
        while let Err(failure) = self.dispatch(weak, inbox) {
            let was_subscribed = self.is_subscribed.swap(false, Ordering::AcqRel);
            if was_subscribed {
                // The last attempt worked, so the backoff starts over.
                delay = Duration::ZERO;
            }
            let error = &failure.error;
            isolate(|| log::debug!(target: "leasehold", "subscription interrupted: {error}"));
            delay = next_delay(delay, &failure);
            // Nothing is ever sent on this queue, so this is a sleep that ends if the node is
            // dropped.
            let is_dropped =
                inbox.messages.recv_timeout(delay) == Err(RecvTimeoutError::Disconnected);
            if is_dropped || inbox.exit_if(|| self.unsubscribe_if_idle()) {
                return;
            }
        }
    }

    /// Subscribes, and dispatches messages until that fails or the listener is no longer needed.
    fn dispatch(&self, weak: &Weak<dyn Subscriber>, inbox: &Inbox<()>) -> Result<(), Failure> {
        let Some(client) = weak.upgrade() else {
            return Ok(());
        };
        let mut connection = self.subscribe(&*client)?;
        client.on_subscribed();
        drop(client);
        let mut last_message = Instant::now();
        loop {
            let message = if last_message.elapsed() < PING_INTERVAL {
                connection.next_message(READ_TIMEOUT)?
            } else {
                last_message = Instant::now();
                connection.ping_subscription(self.timeouts.budget())?
            };
            let Some(client) = weak.upgrade() else {
                return Ok(());
            };
            if let Some(message) = message {
                last_message = Instant::now();
                client.on_message(&message.get_payload::<String>().unwrap_or_default());
            } else if inbox.exit_if(|| self.unsubscribe_if_idle()) {
                return Ok(());
            } else if !connection.is_fresh() {
                // The connection is due for replacement, or may lead to a former primary. A message
                // that reaches only the old one during the switch is left to the waiter's next
                // poll.
                connection = self.subscribe(&*client)?;
                last_message = Instant::now();
            }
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::{Error, ErrorKind};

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
}
