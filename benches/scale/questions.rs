//! Scenarios in which one caller uses a server that already stores a lot.

use std::time::Duration;

use leasehold::{Batch, Client, Semaphore};

use crate::Result;
use crate::fill::{self, HOUR, fixed};
use crate::meter::{Calls, Meter, cli};

/// Long enough to join a queue.
const BRIEFLY: Duration = Duration::from_millis(10);

/// Every kind of lock is held, and has `size` waiters.
pub(crate) fn waiters(meter: &mut Meter, size: u32) -> Result {
    let client = meter.client()?;
    let mutex = client.mutex("a").with_options(fixed());
    let rw_lock = client.rw_lock("rw").with_options(fixed());
    let semaphore = client.semaphore("sem", 1).with_options(fixed());
    let guard = mutex.lock()?;
    let _writer = rw_lock.write()?;
    let _permit = semaphore.acquire()?;
    // A thread that tries its own mutex does not ask the server, so another thread holds this one.
    let rival = client.fair_mutex("b").with_options(fixed());
    fill::holders(1, |_| rival.lock())?;
    fill::waiters(meter, "{a}:lh", "", size)?;
    fill::waiters(meter, "{b}:lh", "", size)?;
    fill::waiters(meter, "{rw}:lh:rw", "1/1000000:", size)?;
    fill::waiters(meter, "{sem}:lh:sem", "1/1:", size)?;
    fill::waiters(meter, &fill::gate(["x", "y"]), "", size)?;
    let set = client.multi_mutex(["x", "y"]);
    for info in [mutex.inspect(), rw_lock.inspect(), set.inspect_any()] {
        assert_eq!(info?.waiter_count, u64::from(size));
    }

    let write = redis::pipe().set("data", 1).clone();
    meter.repeat("try_lock", || rival.try_lock())?;
    meter.repeat("try_lock_for", || rival.try_lock_for(BRIEFLY))?;
    meter.repeat("try_acquire_for", || semaphore.try_acquire_for(BRIEFLY))?;
    meter.repeat("extend", || guard.lease().extend(HOUR))?;
    meter.repeat("transaction", || guard.transaction::<()>(&write))?;
    meter.repeat("verify", || guard.lease().verify())?;
    meter.repeat("Mutex::is_locked", || mutex.is_locked())?;
    meter.repeat("RwLock::is_locked", || rw_lock.is_locked())?;
    meter.repeat("available_permits", || semaphore.available_permits())?;
    meter.repeat("gate of lock_any", || set.lock_any_with(BRIEFLY))?;
    meter.repeat("inspect", || mutex.inspect())?;
    meter.repeat("list", || client.list("*"))?;
    meter.repeat_cli("run -n a -- true")?;
    meter.repeat_cli("show a")?;
    meter.repeat_cli("list")?;
    meter.status_line("a")?;
    meter.once("unlock", || Ok(guard.unlock()?))?;
    meter.once("force_unlock", || Ok(rw_lock.force_unlock()?))
}

/// A read lock and a semaphore each have `size` holders.
pub(crate) fn holders(meter: &mut Meter, size: u32) -> Result {
    let client = meter.client()?;
    let rw_lock = client.rw_lock("rw").with_options(fixed());
    let semaphore = client.semaphore("sem", size + 1).with_options(fixed());
    fill::holders(size - 1, |_| rw_lock.read())?;
    fill::holders(size, |_| semaphore.acquire())?;

    meter.repeat("read", || rw_lock.read()?.unlock())?;
    meter.repeat("try_write", || rw_lock.try_write())?;
    meter.repeat("acquire", || semaphore.acquire()?.release())?;
    let reader = rw_lock.read()?;
    meter.repeat("verify", || reader.lease().verify())?;
    meter.repeat("is_locked", || rw_lock.is_locked())?;
    meter.repeat("available_permits", || semaphore.available_permits())?;
    meter.repeat("inspect", || rw_lock.inspect())?;
    meter.repeat_cli("run --shared rw -- true")?;
    meter.repeat_cli("run -n rw -- true")?;
    meter.repeat_cli("show rw")?;
    meter.status_line("rw")?;
    meter.once("force_unlock", || clear(&semaphore, size + 1))?;
    let url = meter.server.url();
    meter.once("leasehold unlock", || cli(&url, "unlock --force --yes rw"))
}

/// A quota has `size` permits in cooldown, and one left.
pub(crate) fn cooldowns(meter: &mut Meter, size: u32) -> Result {
    let client = meter.client()?;
    let limit = size + 1;
    let quota = client.semaphore("quota", limit).with_options(fixed());
    fill::cooldowns(meter, "quota", limit, size, 1800)?;

    meter.repeat("acquire", || quota.acquire()?.release())?;
    meter.repeat_cli(&format!("run --permits {limit} quota -- true"))?;
    let permit = quota.acquire()?;
    meter.repeat("try_acquire_for", || quota.try_acquire_for(BRIEFLY))?;
    meter.repeat("verify", || permit.lease().verify())?;
    meter.repeat("available_permits", || quota.available_permits())?;
    meter.repeat("inspect", || quota.inspect())?;
    meter.repeat("list", || client.list("*"))?;
    meter.repeat_cli("show quota")?;
    meter.status_line(&format!("--permits {limit} quota"))?;
    meter.once("force_unlock", || clear(&quota, limit))
}

/// All `size` cooldowns of a quota have expired since its last use.
pub(crate) fn expired(meter: &mut Meter, size: u32) -> Result {
    type Operation = fn(&Semaphore, u32) -> Result;
    let operations: [(&str, Operation); 4] = [
        ("first available_permits", expect_available),
        ("first inspect", |quota, _| Ok(quota.inspect().map(drop)?)),
        ("first try_acquire", |quota, _| {
            Ok(quota.try_acquire()?.release()?)
        }),
        ("force_unlock", clear),
    ];
    let client = meter.client()?;
    for (name, operation) in operations {
        // Any of these may remove the cooldowns, so each gets its own.
        if meter.is_selected(name) {
            fill::cooldowns(meter, name, size, size, -5)?;
            meter.once(name, || operation(&client.semaphore(name, size), size))?;
        }
    }
    Ok(())
}

fn clear(semaphore: &Semaphore, limit: u32) -> Result {
    semaphore.force_unlock()?;
    expect_available(semaphore, limit)
}

fn expect_available(semaphore: &Semaphore, expected: u32) -> Result {
    let available = semaphore.available_permits()?;
    if available != expected {
        return Err(format!("{available} of {expected} permits are available").into());
    }
    Ok(())
}

/// `size` mutexes are held, and as many have been released recently.
pub(crate) fn names(meter: &mut Meter, size: u32) -> Result {
    let client = meter.client()?;
    let order = |index| client.mutex(format!("order:{index}"));
    fill::holders(size, |index| order(index).with_options(fixed()).lock())?;
    for index in size..2 * size {
        order(index).lock()?.unlock()?;
    }

    let set = client.multi_mutex(["x", "y"]);
    let reentrant = client.reentrant_mutex("reentrant");
    let rw_lock = client.rw_lock("rw");
    let value = client.shared_value::<u64>("value");
    meter.repeat("Mutex::lock", || order(size).lock()?.unlock())?;
    meter.repeat("ReentrantMutex::lock", || reentrant.lock()?.unlock())?;
    meter.repeat("MultiMutex::lock", || set.lock()?.unlock())?;
    meter.repeat("downgrade", || rw_lock.write()?.downgrade()?.unlock())?;
    meter.repeat("SharedValue::update", || value.update(|count| *count += 1))?;
    meter.repeat("SharedValue::get", || value.get())?;
    meter.repeat("list", || client.list("*"))?;
    meter.repeat("list of one name", || client.list("order:0"))?;
    meter.repeat("doctor", || client.doctor())?;
    meter.repeat_cli("run x -- true")?;
    meter.repeat_cli("run --any x,y -- true")?;
    meter.repeat_cli("show order:0")?;
    meter.repeat_cli("list")
}

/// A batch of `size` items runs, and leaves their completions and histories behind.
pub(crate) fn items(meter: &mut Meter, size: u32) -> Result {
    let client = meter.client()?;
    for operation in ["Batch::run, per item", "rerun, per item"] {
        meter.measure(operation, || {
            let mut calls = Calls::default();
            calls.count(&run_batch(&client, size));
            calls.total = size;
            calls
        })?;
    }
    run_batch(&client, size)?; // The filter may have skipped both.

    let job = client.job("item:0");
    meter.repeat("Job::status", || job.status())?;
    meter.repeat("Job::history", || job.history())?;
    meter.repeat("Job::forget and run", || {
        job.forget()?;
        job.run(|run| run.check())
    })?;
    meter.repeat("list", || client.list("*"))?;
    meter.repeat("jobs", || client.jobs("*"))?;
    meter.repeat_cli("once item:0 -- true")?;
    meter.repeat_cli("history item:0")?;
    meter.repeat_cli("forget item:1")?;
    meter.repeat_cli("status item:0")?;
    meter.repeat_cli("status")?;
    meter.repeat_cli("list")?;
    meter.repeat_cli("doctor")
}

fn run_batch(client: &Client, size: u32) -> Result {
    let batch = Batch::new(0..size, |item| client.job(format!("item:{item}")));
    Ok(batch.with_threads(8).run(|_, run| run.check())?)
}
