//! A `parking_lot::Condvar` that polls.

use ::std::sync::atomic::{AtomicUsize, Ordering};
use ::std::time::Instant;

use shuttle_parking_lot_impl::MutexGuard;

#[derive(Debug, Default)]
pub struct Condvar {
    notifications: AtomicUsize,
}

impl Condvar {
    pub fn new() -> Condvar {
        Condvar::default()
    }

    pub fn notify_all(&self) {
        self.notifications.fetch_add(1, Ordering::SeqCst);
    }

    pub fn wait<T>(&self, guard: &mut MutexGuard<'_, T>) {
        self.wait_for_notification(guard, None);
    }

    pub fn wait_until<T>(&self, guard: &mut MutexGuard<'_, T>, deadline: Instant) {
        self.wait_for_notification(guard, Some(deadline));
    }

    fn wait_for_notification<T>(&self, guard: &mut MutexGuard<'_, T>, deadline: Option<Instant>) {
        let count = || self.notifications.load(Ordering::SeqCst);
        let seen = count();
        MutexGuard::unlocked(guard, || {
            crate::wait(deadline, || (count() != seen).then_some(()))
        });
    }
}
