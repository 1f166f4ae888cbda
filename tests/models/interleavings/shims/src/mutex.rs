//! Adds timeouts to shuttle's `parking_lot::Mutex`.

use ::std::ops::Deref;
use ::std::time::{Duration, Instant};

use shuttle_parking_lot_impl::MutexGuard;

#[derive(Debug, Default)]
pub struct Mutex<T>(shuttle_parking_lot_impl::Mutex<T>);

impl<T> Mutex<T> {
    pub const fn new(value: T) -> Mutex<T> {
        Mutex(shuttle_parking_lot_impl::Mutex::new(value))
    }

    pub fn try_lock_for(&self, timeout: Duration) -> Option<MutexGuard<'_, T>> {
        crate::wait(Instant::now().checked_add(timeout), || self.0.try_lock())
    }

    pub fn try_lock_until(&self, deadline: Instant) -> Option<MutexGuard<'_, T>> {
        crate::wait(Some(deadline), || self.0.try_lock())
    }
}

impl<T> Deref for Mutex<T> {
    type Target = shuttle_parking_lot_impl::Mutex<T>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}
