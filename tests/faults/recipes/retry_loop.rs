use leasehold::{Client, Error, ErrorKind, Result, redis};
use std::{thread, time::Duration};

fn transfer(client: &Client, id: u64, amount: i64) -> Result<()> {
    for _ in 0..9 {
        match try_transfer(client, id, amount) {
            Err(error) if may_retry(&error) => thread::sleep(Duration::from_secs(1)),
            result => return result,
        }
    }
    try_transfer(client, id, amount)
}

fn may_retry(error: &Error) -> bool {
    // If one command of the write has failed, a retry would find the ID and report a success.
    if error.kind() == ErrorKind::Command {
        return false;
    }
    error.is_retryable() || error.is_lost() || error.is_indeterminate()
}

fn try_transfer(client: &Client, id: u64, amount: i64) -> Result<()> {
    let guard = client.mutex("lock:{bank}").lock()?;
    let mut read = redis::pipe();
    read.get("{bank}:alice").get("{bank}:bob").sismember("{bank}:done", id);
    let (alice, bob, is_done): (Option<i64>, Option<i64>, bool) = guard.transaction(&read)?;
    if is_done {
        return Ok(());
    }
    let mut write = redis::pipe();
    write.set("{bank}:alice", alice.unwrap_or(0) - amount);
    write.set("{bank}:bob", bob.unwrap_or(0) + amount);
    write.sadd("{bank}:done", id);
    guard.transaction(&write)
}

fn main() -> Result<()> {
    let client = Client::connect("redis://127.0.0.1:6379/")?;
    transfer(&client, 1, 50) // However often you run this, transfer 1 is applied once.
}
