//! Reuses the address, credentials and database of an existing `redis::Client`.
//!
//! ```text
//! cargo run --example redis_client
//! ```

use leasehold::testing::Server; // Requires the `testing` feature.
use redis::Commands;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let server = Server::start_with(["--requirepass", "secret"])?;
    let url = format!("redis://default:secret@127.0.0.1:{}/3", server.port());
    let redis = redis::Client::open(url)?;

    let info = redis.get_connection_info().clone();
    let client = leasehold::Client::builder().connection(info).build()?;
    let guard = client.mutex("lock:stock:tea").lock()?;

    // The lock is an ordinary key in the existing client's database.
    let owner: String = redis.get_connection()?.get("lock:stock:tea")?;
    println!("owner ID {owner}, fencing token {}", guard.fencing_token());
    Ok(guard.unlock()?)
}
