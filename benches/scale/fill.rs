//! Fills a lock with entries that cause no traffic, so that only the measured call uses the server.
//!
//! Waiters and cooldowns are written directly, in stored format 1, which every version must read.

use std::time::Duration;
use std::{mem, thread};

use leasehold::LockOptions;
use redis::Script;

use crate::Result;
use crate::meter::Meter;

pub(crate) const HOUR: Duration = Duration::from_secs(3600);

/// Options for a lock that stays held without renewals.
pub(crate) fn fixed() -> LockOptions {
    LockOptions::new().fixed_lease(HOUR)
}

/// Acquires `count` guards, each on a new thread, and never releases them.
pub(crate) fn holders<G>(count: u32, lock: impl Fn(u32) -> leasehold::Result<G> + Sync) -> Result {
    for index in 0..count {
        let hold = || lock(index).map(mem::forget);
        thread::scope(|scope| scope.spawn(hold).join()).expect("a holder panicked")?;
    }
    Ok(())
}

/// Queues waiters that stay live without polling. `base` is the prefix of the queue's keys, and
/// `permits` that of the owner IDs, such as `1/5:` for one of five permits.
pub(crate) fn waiters(meter: &Meter, base: &str, permits: &str, count: u32) -> Result {
    let script = Script::new(
        "local now = redis.call('TIME')[1]
        for i = 1, ARGV[2] do
          local owner = ARGV[1] .. string.format('%032x', i)
          redis.call('ZADD', KEYS[1], string.format('%d%06d', now - 5, i), owner)
          redis.call('HSET', KEYS[2], owner, 'polled=' .. (now + 3600) .. '000 channel=leasehold:'
            .. string.format('%032x', i) .. ' host=worker-1 pid=' .. i .. ' label=deploy.sh')
        end",
    );
    script
        .key(&[format!("{base}:queue"), format!("{base}:waiters")])
        .arg((permits, count))
        .invoke::<()>(&mut meter.connection()?)?;
    Ok(())
}

/// Returns the prefix of the keys of the gate at which callers of `lock_any` queue for `names`.
pub(crate) fn gate(names: [&str; 2]) -> String {
    let set = names.map(|name| format!("{}:{name}", name.len())).concat();
    let id = &Script::new(&set).get_hash()[..16].to_owned();
    format!("{{{}}}:lh:any:{id}", names[0])
}

/// Puts `count` permits of a semaphore into a cooldown that ends in `seconds`, or has ended if that
/// is negative.
pub(crate) fn cooldowns(meter: &Meter, name: &str, limit: u32, count: u32, seconds: i32) -> Result {
    const STEP: u32 = 10_000;
    let script = Script::new(
        "local ends = redis.call('TIME')[1] + ARGV[2]
        for i = ARGV[3], ARGV[4] - 1 do
          local owner = string.format('1/%d:%032x', ARGV[1], i)
          redis.call('ZADD', KEYS[1], string.format('%d%03d', ends, i / 1000), owner)
        end
        redis.call('ZINCRBY', KEYS[1], ARGV[4] - ARGV[3], 'used')
        redis.call('HSET', KEYS[2], 'limit', ARGV[1])
        redis.call('EXPIRE', KEYS[1], 7200)
        redis.call('EXPIRE', KEYS[2], 7200)",
    );
    let keys = ["sem", "sem:record"].map(|suffix| format!("{{{name}}}:lh:{suffix}"));
    let mut connection = meter.connection()?;
    for first in (0..count).step_by(STEP as usize) {
        script
            .key(&keys)
            .arg((limit, seconds, first, count.min(first + STEP)))
            .invoke::<()>(&mut connection)?;
    }
    Ok(())
}
