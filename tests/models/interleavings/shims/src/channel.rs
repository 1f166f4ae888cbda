//! The subset of `crossbeam-channel` that the library uses.

use ::std::collections::VecDeque;
use ::std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use ::std::time::{Duration, Instant};
use ::std::{fmt, iter, mem};

use crossbeam_channel::{
    RecvError, RecvTimeoutError, SelectTimeoutError, SendError, TryRecvError, TrySendError,
};

use crate::{preempt, wait};

struct Channel<T> {
    messages: VecDeque<T>,
    capacity: usize,
    senders: usize,
    receivers: usize,
}

pub struct Sender<T>(Arc<Mutex<Channel<T>>>);

pub struct Receiver<T>(Arc<Mutex<Channel<T>>>);

/// Rendezvous is not supported: a zero-capacity channel can only signal disconnection.
pub fn bounded<T>(capacity: usize) -> (Sender<T>, Receiver<T>) {
    let channel = Arc::new(Mutex::new(Channel {
        messages: VecDeque::new(),
        capacity,
        senders: 1,
        receivers: 1,
    }));
    (Sender(channel.clone()), Receiver(channel))
}

pub fn unbounded<T>() -> (Sender<T>, Receiver<T>) {
    bounded(usize::MAX)
}

pub fn never<T>() -> Receiver<T> {
    let (sender, receiver) = bounded(0);
    lock(&sender.0).senders += 1; // Keeps the channel connected.
    receiver
}

/// Never blocks, because no thread yields while it holds this mutex.
fn lock<T>(channel: &Mutex<T>) -> MutexGuard<'_, T> {
    channel.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<T> Sender<T> {
    pub fn try_send(&self, message: T) -> Result<(), TrySendError<T>> {
        preempt();
        let mut channel = lock(&self.0);
        if channel.receivers == 0 {
            return Err(TrySendError::Disconnected(message));
        }
        if channel.messages.len() >= channel.capacity {
            return Err(TrySendError::Full(message));
        }
        channel.messages.push_back(message);
        Ok(())
    }

    pub fn send(&self, mut message: T) -> Result<(), SendError<T>> {
        loop {
            match self.try_send(message) {
                Err(TrySendError::Full(unsent)) => message = unsent,
                result => return result.map_err(|error| SendError(error.into_inner())),
            }
            shuttle::thread::yield_now();
        }
    }

    pub fn is_empty(&self) -> bool {
        lock(&self.0).messages.is_empty()
    }

    pub fn same_channel(&self, other: &Sender<T>) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl<T> Receiver<T> {
    pub fn try_recv(&self) -> Result<T, TryRecvError> {
        preempt();
        Ok(self.poll().ok_or(TryRecvError::Empty)??)
    }

    pub fn recv(&self) -> Result<T, RecvError> {
        wait(None, || self.poll()).unwrap()
    }

    pub fn recv_timeout(&self, timeout: Duration) -> Result<T, RecvTimeoutError> {
        let deadline = Instant::now().checked_add(timeout);
        Ok(wait(deadline, || self.poll()).ok_or(RecvTimeoutError::Timeout)??)
    }

    pub fn recv_deadline(&self, deadline: Instant) -> Result<T, RecvTimeoutError> {
        self.recv_timeout(deadline.saturating_duration_since(Instant::now()))
    }

    pub fn try_iter(&self) -> impl Iterator<Item = T> + '_ {
        iter::from_fn(|| self.try_recv().ok())
    }

    pub fn is_empty(&self) -> bool {
        lock(&self.0).messages.is_empty()
    }

    fn is_ready(&self) -> bool {
        !self.is_empty() || lock(&self.0).senders == 0
    }

    /// Returns `None` if receiving would block.
    fn poll(&self) -> Option<Result<T, RecvError>> {
        self.is_ready()
            .then(|| lock(&self.0).messages.pop_front().ok_or(RecvError))
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        lock(&self.0).senders += 1;
        Sender(self.0.clone())
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        lock(&self.0).receivers += 1;
        Receiver(self.0.clone())
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        lock(&self.0).senders -= 1;
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        let mut channel = lock(&self.0);
        channel.receivers -= 1;
        if channel.receivers == 0 {
            // Unlock before dropping the messages, which may own handles to this channel.
            let _messages = mem::take(&mut channel.messages);
            drop(channel);
        }
    }
}

impl<T> fmt::Debug for Sender<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Sender")
    }
}

impl<T> fmt::Debug for Receiver<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Receiver")
    }
}

impl<T: 'static> IntoIterator for Receiver<T> {
    type Item = T;
    type IntoIter = Box<dyn Iterator<Item = T>>;

    fn into_iter(self) -> Self::IntoIter {
        Box::new(iter::from_fn(move || self.recv().ok()))
    }
}

#[derive(Default)]
pub struct Select<'a>(Vec<Box<dyn Fn() -> bool + 'a>>);

impl<'a> Select<'a> {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn recv<T>(&mut self, receiver: &'a Receiver<T>) -> usize {
        self.0.push(Box::new(|| receiver.is_ready()));
        self.0.len() - 1
    }

    pub fn select(&mut self) -> SelectedOperation {
        wait(None, || self.poll()).unwrap()
    }

    pub fn select_deadline(
        &mut self,
        deadline: Instant,
    ) -> Result<SelectedOperation, SelectTimeoutError> {
        wait(Some(deadline), || self.poll()).ok_or(SelectTimeoutError)
    }

    pub fn ready_deadline(&mut self, deadline: Instant) -> Result<usize, SelectTimeoutError> {
        self.select_deadline(deadline).map(|ready| ready.index())
    }

    fn poll(&self) -> Option<SelectedOperation> {
        let index = self.0.iter().position(|is_ready| is_ready())?;
        Some(SelectedOperation(index))
    }
}

pub struct SelectedOperation(usize);

impl SelectedOperation {
    pub fn index(&self) -> usize {
        self.0
    }

    pub fn recv<T>(self, receiver: &Receiver<T>) -> Result<T, RecvError> {
        receiver.poll().expect("the selected channel is not ready")
    }
}
