//! Shares an access token among clients, and refreshes it only once when the API rejects it.
//!
//! ```text
//! cargo run --features serde --example access_token
//! ```

use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::thread;
use std::time::{Duration, SystemTime};

use leasehold::testing::Server; // Requires the `testing` feature.
use leasehold::{Client, SharedValue}; // `SharedValue` requires the `serde` feature.
use serde::{Deserialize, Serialize};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

static TOKENS_ISSUED: AtomicU32 = AtomicU32::new(0);

#[derive(Clone, Deserialize, Serialize)]
struct Token {
    secret: String,
    refresh_at: SystemTime,
}

/// Stands in for an OAuth endpoint.
fn fetch_token() -> Result<Token> {
    let serial = TOKENS_ISSUED.fetch_add(1, SeqCst) + 1;
    let lifetime = Duration::from_secs(3600);
    Ok(Token {
        secret: format!("token-{serial}"),
        // Leaves a margin for requests in flight.
        refresh_at: SystemTime::now() + lifetime * 9 / 10,
    })
}

/// Stands in for an API that has revoked the first token. Returns the HTTP status.
fn call_api(token: &Token) -> u16 {
    if token.secret == "token-2" { 200 } else { 401 }
}

/// Returns an unexpired token other than the `rejected` one.
fn access_token(shared: &SharedValue<Option<Token>>, rejected: Option<&Token>) -> Result<Token> {
    let is_usable = |token: &Token| {
        SystemTime::now() < token.refresh_at && rejected.is_none_or(|r| r.secret != token.secret)
    };
    if let Some(token) = shared.get()?.filter(is_usable) {
        return Ok(token);
    }
    // Check again under the lock, because another client may have refreshed it in the meantime.
    // If the refresh fails, nothing is stored, and the next caller tries again.
    shared.update_if_ok(|stored| match stored {
        Some(token) if is_usable(token) => Ok(token.clone()),
        _ => Ok(stored.insert(fetch_token()?).clone()),
    })
}

fn request(client: &Client) -> Result<u16> {
    let shared = client.shared_value("api-token");
    let token = access_token(&shared, None)?;
    match call_api(&token) {
        401 => Ok(call_api(&access_token(&shared, Some(&token))?)),
        status => Ok(status),
    }
}

fn main() -> Result<()> {
    let server = Server::start()?;
    let mut hosts = Vec::new();
    for _ in 0..10 {
        let client = Client::open(server.url())?;
        hosts.push(thread::spawn(move || request(&client)));
    }
    for host in hosts {
        assert_eq!(host.join().unwrap()?, 200);
    }
    assert_eq!(TOKENS_ISSUED.load(SeqCst), 2);
    println!("ten clients shared one access token and refreshed it once");
    Ok(())
}
