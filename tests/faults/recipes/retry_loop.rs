use leasehold::{Client, Result, redis};
use std::{thread, time::Duration};

fn transfer(client: &Client, id: u64, amount: i64) -> Result<()> {
    for _ in 0..9 {
        match try_transfer(client, id, amount) {
            Err(error) if error.may_start_over() => thread::sleep(Duration::from_secs(1)),
            result => return result,
        }
    }
    try_transfer(client, id, amount)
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
