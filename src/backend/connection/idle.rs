//! The sockets of one node that no request is using.
//!
//! A pooled connection parks its socket when it is checked in, and takes it back when it is checked
//! out. In between, a connection that cannot open a socket of its own may borrow it.
//!
//! | A socket is | Who can take it | It is closed when |
//! |---|---|---|
//! | In use | Nobody | Its user drops it |
//! | Parked in a [`Slot`] | The slot's connection, or a borrower | The slot's connection is dropped |
//! | Retired | A borrower | A new socket has served a request |

use std::sync::{Arc, Weak};
use std::time::Instant;

use crossbeam_channel::{Receiver, Sender, bounded};
use parking_lot::Mutex;

/// Where one connection parks its socket. Dropping it closes the socket.
pub(super) type Slot<T> = Mutex<Option<T>>;

pub(super) struct IdleSockets<T> {
    slots: Mutex<Vec<Weak<Slot<T>>>>,
    /// Sockets that belong to no connection. They stay open until a new one is known to work.
    retired: Mutex<Vec<T>>,
    /// Held by the borrower that gets the next available socket. The others wait for their turn.
    search: Mutex<()>,
    /// Tells that thread to look again. The channel buffers one message, so a socket that is parked
    /// after the thread has looked, but before it has begun to wait, still wakes it.
    changed: (Sender<()>, Receiver<()>),
    /// Cloned by every socket that has served a request, whether it is idle or not.
    working: Arc<()>,
}

impl<T> IdleSockets<T> {
    pub(super) fn new() -> Self {
        Self {
            slots: Mutex::default(),
            retired: Mutex::default(),
            search: Mutex::default(),
            changed: bounded(1),
            working: Arc::default(),
        }
    }

    pub(super) fn new_slot(&self) -> Arc<Slot<T>> {
        let slot = Arc::default();
        let mut slots = self.slots.lock();
        slots.retain(|slot| slot.strong_count() > 0);
        slots.push(Arc::downgrade(&slot));
        slot
    }

    /// Returns `socket` to the slot of the connection that opened it, or else retires it.
    pub(super) fn park(&self, socket: T, home: Option<Arc<Slot<T>>>) {
        // While a borrower is waiting, the slot would starve it:
        //
        // 1. A busy connection parks the only socket, and wakes the borrower.
        // 2. The connection is checked out again, and takes its socket back.
        // 3. The borrower runs, finds nothing, and waits again.
        //
        // A retired socket is out of reach in step 2, so its connection has to wait its turn.
        let homeless = match home {
            // The slot is occupied if its connection has opened another socket in the meantime.
            Some(slot) if !self.search.is_locked() => slot.lock().replace(socket),
            _ => Some(socket),
        };
        self.retired.lock().extend(homeless);
    }

    /// Tells a waiting thread that a socket may have been parked or closed.
    pub(super) fn notify(&self) {
        let _ = self.changed.0.try_send(());
    }

    pub(super) fn retire(&self, socket: T) {
        self.retired.lock().push(socket);
    }

    /// Records that a new socket works, which makes the retired ones unnecessary. The socket must
    /// keep the returned handle while it is open.
    pub(super) fn record_working(&self) -> Arc<()> {
        self.retired.lock().clear();
        self.working.clone()
    }

    /// Whether any socket that has served a request is still open.
    pub(super) fn has_working(&self) -> bool {
        Arc::strong_count(&self.working) > 1
    }

    /// Takes any socket. If all of them are in use, waits until `deadline` for one to be parked.
    pub(super) fn take(&self, deadline: Instant) -> Option<T> {
        // A socket can be closed without a check-in, which is what normally notifies:
        //
        // 1. Another borrower holds `search`, and waits for the only socket, which we are using.
        // 2. That socket breaks, and we come here for another.
        //
        // We would wait for `search`, and its holder for a socket that no longer exists, until one
        // of us times out. This makes it notice that none is left.
        self.notify();
        let timeout = deadline.saturating_duration_since(Instant::now());
        let _search = self.search.try_lock_for(timeout)?;
        while self.has_working() {
            let retired = self.retired.lock().pop();
            if let Some(socket) = retired.or_else(|| self.take_parked()) {
                return Some(socket);
            }
            self.changed.1.recv_deadline(deadline).ok()?;
        }
        None
    }

    fn take_parked(&self) -> Option<T> {
        let slots = self.slots.lock();
        slots.iter().find_map(|slot| slot.upgrade()?.lock().take())
    }
}

#[cfg(test)]
mod tests {
    use std::thread;
    use std::time::Duration;

    use super::*;

    #[test]
    fn waiting_thread_gets_a_socket_before_its_owner_does() {
        let sockets = IdleSockets::new();
        let slot = sockets.new_slot();
        let socket = sockets.record_working();
        thread::scope(|scope| {
            let search = scope.spawn(|| sockets.take(Instant::now() + Duration::from_secs(600)));
            while !sockets.search.is_locked() {
                thread::yield_now();
            }
            sockets.park(socket, Some(slot.clone()));
            sockets.notify();
            assert!(slot.lock().is_none());
            assert!(search.join().unwrap().is_some());
        });
    }

    #[test]
    fn dropping_a_connection_closes_its_parked_socket() {
        let sockets = IdleSockets::new();
        let slot = sockets.new_slot();
        sockets.park(sockets.record_working(), Some(slot.clone()));
        assert!(sockets.has_working());
        drop(slot);
        assert!(!sockets.has_working());
    }
}
