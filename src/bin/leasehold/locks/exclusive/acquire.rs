//! Acquires the pair.

use std::collections::HashMap;
use std::thread;
use std::time::{Duration, Instant};

use leasehold::connection::TopologyKind;
use leasehold::{__private, Client, MultiMutex, MutexGuard, Result, RwLock, Wait};

use super::guard::ExclusiveGuard;
use crate::locks::policy::{HoldPolicy, WaitPolicy};

/// How long `--any` pauses when every lock that it could get has readers.
const READER_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A wait for the write lock that is shorter than this is not worth another round trip.
const MAX_UNVERIFIED_WAIT: Duration = Duration::from_millis(250);

/// Acquires the mutex, and then the write lock.
pub(crate) fn acquire(
    client: &Client,
    name: &str,
    hold: HoldPolicy,
    wait: WaitPolicy,
) -> Result<ExclusiveGuard> {
    let lock_mutex = |options| client.mutex(name).with_options(options).lock_with(wait);
    if client.topology() == TopologyKind::Redlock {
        return lock_mutex(hold.options()).map(ExclusiveGuard::mutex_only);
    }
    let rw_lock = client.rw_lock(name).with_options(hold.options());

    // Waiting for readers would use up a limited hold time, so such a mutex does not wait for them.
    if hold.limit.is_some() {
        let mutex = lock_mutex(hold.options())?;
        match add_write_lock(mutex, &rw_lock, Wait::immediate()) {
            // Start over with a renewed mutex, and let the write lock enforce the limit.
            Err(error) if error.is_retryable() && wait != WaitPolicy::NonBlocking => {}
            result => return result,
        }
    }
    loop {
        let mutex = lock_mutex(hold.options_without_limit())?;
        match add_write_lock(mutex, &rw_lock, wait.into()) {
            Err(error) if error.is_lost() && wait.has_time_left() => {}
            result => return result,
        }
    }
}

/// Acquires the mutex and the write lock of any one of `names`.
///
/// It never waits for the readers of one name, because another name may become available first.
pub(crate) fn acquire_any(
    client: &Client,
    names: &[&str],
    hold: HoldPolicy,
    wait: WaitPolicy,
) -> Result<ExclusiveGuard> {
    let options = hold.options();
    let set = client.multi_mutex(names).with_options(options.clone());
    if client.topology() == TopologyKind::Redlock {
        return set.lock_any_with(wait).map(ExclusiveGuard::mutex_only);
    }
    let rw_lock = |name| __private::for_polling(client.rw_lock(name).with_options(options.clone()));
    let rw_locks = names.iter().map(|&name| (name, rw_lock(name))).collect();
    loop {
        let first = set.lock_any_with(wait)?;
        match pair_with_any_write_lock(&set, &rw_locks, first) {
            Err(error) if error.is_retryable() && wait.has_time_left() => {}
            result => return result,
        }
        thread::sleep(READER_POLL_INTERVAL);
    }
}

/// Tries the write lock of `mutex`, and then those of the other available mutexes of `set`.
fn pair_with_any_write_lock(
    set: &MultiMutex,
    rw_locks: &HashMap<&str, RwLock>,
    mutex: MutexGuard,
) -> Result<ExclusiveGuard> {
    let result = match rw_locks[mutex.name()].try_write() {
        Ok(write) => return ExclusiveGuard::pair(mutex, write),
        // The set skips this mutex, because the thread still holds it.
        Err(error) if error.is_busy() => set
            .try_lock_any()
            .and_then(|next| pair_with_any_write_lock(set, rw_locks, next)),
        Err(error) => Err(error),
    };
    let _ = mutex.release_unused();
    result
}

/// Releases the mutex if the write lock cannot be acquired.
fn add_write_lock(mutex: MutexGuard, rw_lock: &RwLock, wait: Wait) -> Result<ExclusiveGuard> {
    let started_at = Instant::now();
    match rw_lock.write_with(wait) {
        Ok(write) => {
            // If the server has restarted during the wait, the next renewal would find the mutex
            // gone and stop the command. `pair` reports a loss, and any other error proves nothing.
            if started_at.elapsed() > MAX_UNVERIFIED_WAIT {
                let _ = mutex.lease().verify();
            }
            ExclusiveGuard::pair(mutex, write)
        }
        Err(error) => {
            let _ = mutex.release_unused();
            Err(error)
        }
    }
}
