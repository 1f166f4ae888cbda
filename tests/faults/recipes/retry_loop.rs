use leasehold::{Client, Error, Result, redis};
use std::{thread, time::Duration};

fn transfer(client: &Client, id: u64, amount: i64) -> Result<()> {
    let may_retry = |e: &Error| e.is_retryable() || e.is_lost() || e.is_indeterminate();
    for _ in 0..9 {
        match try_transfer(client, id, amount) {
            Err(error) if may_retry(&error) => thread::sleep(Duration::from_secs(1)),
            result => return result,
        }
    }
    try_transfer(client, id, amount)
}

fn try_transfer(client: &Client, id: u64, amount: i64) -> Result<()> {
    let guard = client.mutex("lock:{bank}").lock()?;
    let mut read = redis::pipe();
    read.get("{bank}:alice").get("{bank}:bob").sismember("{bank}:done", id);
    let (alice, bob, is_done): (i64, i64, bool) = guard.transaction(&read)?;
    if is_done {
        return Ok(());
    }
    let mut write = redis::pipe();
    write.set("{bank}:alice", alice - amount).set("{bank}:bob", bob + amount);
    guard.transaction(write.sadd("{bank}:done", id))
}
