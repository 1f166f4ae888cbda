use leasehold::{Client, LockOptions, Result};
use std::time::Duration;

fn call_api(client: &Client) -> Result<()> {
    let per_minute = LockOptions::new().hold_at_least(Duration::from_secs(61));
    let rate = client.semaphore("api:rate", 100).with_options(per_minute);

    let slot = client.semaphore("api:slots", 3).acquire()?;
    rate.acquire()?.release()?;
    slot.check()?;
    println!("sending the request");
    slot.release()
}
