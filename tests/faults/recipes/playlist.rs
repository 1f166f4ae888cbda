use leasehold::{Client, Result, redis};

fn deduplicate(client: &Client) -> Result<()> {
    let guard = client.mutex("lock:{playlist}").lock()?;
    let (mut songs,): (Vec<String>,) = guard.transaction(redis::pipe().lrange("playlist", 0, -1))?;
    songs.dedup();
    if songs.is_empty() {
        return Ok(());
    }
    guard.transaction(redis::pipe().del("playlist").rpush("playlist", songs))
}
