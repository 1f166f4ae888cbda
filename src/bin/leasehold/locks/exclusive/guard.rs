//! Holds and releases the pair.

use leasehold::__private::{report_token, unlock_both};
use leasehold::{FencingToken, Lease, MutexGuard, Predecessor, Result, RwLockWriteGuard};

pub(crate) struct ExclusiveGuard {
    /// `None` on Redlock. It is dropped first, so that the next holder of the mutex finds it free.
    write: Option<RwLockWriteGuard>,
    mutex: MutexGuard,
}

impl ExclusiveGuard {
    /// Fails with `ErrorKind::Lost`, holding neither lock, if the mutex was lost in the meantime.
    pub(super) fn pair(mutex: MutexGuard, write: RwLockWriteGuard) -> Result<Self> {
        let guard = Self {
            write: Some(write),
            mutex,
        };
        if let Err(loss) = guard.mutex.check() {
            let _ = guard.release_unused();
            return Err(loss);
        }
        for lease in guard.leases() {
            report_token(lease, guard.fencing_token());
        }
        Ok(guard)
    }

    pub(super) fn mutex_only(mutex: MutexGuard) -> Self {
        Self { write: None, mutex }
    }

    pub(crate) fn leases(&self) -> Vec<&Lease> {
        match &self.write {
            Some(write) => vec![self.mutex.lease(), write.lease()],
            None => vec![self.mutex.lease()],
        }
    }

    /// Returns the larger token, which exceeds those of the earlier holders of both locks.
    pub(crate) fn fencing_token(&self) -> FencingToken {
        match &self.write {
            Some(write) => self.mutex.fencing_token().max(write.fencing_token()),
            None => self.mutex.fencing_token(),
        }
    }

    /// Returns a crash if either lock has one. A panic takes precedence, because a run that fails
    /// to repair it marks the other lock as abandoned.
    pub(crate) fn predecessor(&self) -> &Predecessor {
        match self.write.as_ref().map(RwLockWriteGuard::predecessor) {
            Some(write @ Predecessor::Panicked { .. }) => write,
            Some(write) if self.mutex.predecessor().is_clean() => write,
            _ => self.mutex.predecessor(),
        }
    }

    pub(crate) fn unlock(self) -> Result<()> {
        match self.write {
            Some(write) => unlock_both(write, self.mutex),
            None => self.mutex.unlock(),
        }
    }

    pub(crate) fn release_unused(self) -> Result<()> {
        let write = self.write.map_or(Ok(()), RwLockWriteGuard::release_unused);
        let mutex = self.mutex.release_unused();
        write.and(mutex)
    }
}
