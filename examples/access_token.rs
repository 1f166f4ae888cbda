//! Shares an access token among clients, and refreshes it only once when the API rejects it.
//!
//! ```text
//! cargo run --example access_token
//! ```

use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::thread;
use std::time::Duration;

use leasehold::testing::Server; // Requires the `testing` feature.
use leasehold::{Client, Completion, Once, Result};

static TOKENS_ISSUED: AtomicU32 = AtomicU32::new(0);

/// Stands in for an OAuth endpoint. Returns a token and its lifetime.
fn fetch_token() -> (String, Duration) {
    let serial = TOKENS_ISSUED.fetch_add(1, SeqCst) + 1;
    (format!("token-{serial}"), Duration::from_secs(3600))
}

/// Stands in for an API that has revoked the first token. Returns the HTTP status.
fn call_api(token: &[u8]) -> u16 {
    if token == b"token-2" { 200 } else { 401 }
}

fn access_token(shared: &Once) -> Result<Completion> {
    shared.get_or_try_init(|run| {
        let (token, lifetime) = fetch_token();
        run.set_lifetime(lifetime * 9 / 10)?; // Leaves a margin for requests in flight.
        Ok(token)
    })
}

fn request(client: &Client) -> Result<u16> {
    let shared = client.once("api-token");
    let token = access_token(&shared)?;
    match call_api(token.value()) {
        401 => {
            shared.invalidate(&token)?; // Does nothing if the token was already replaced.
            Ok(call_api(access_token(&shared)?.value()))
        }
        status => Ok(status),
    }
}

fn main() -> Result<()> {
    let server = Server::start()?;
    let mut hosts = Vec::new();
    for _ in 0..10 {
        let client = Client::open(&server.url())?;
        hosts.push(thread::spawn(move || request(&client)));
    }
    for host in hosts {
        assert_eq!(host.join().unwrap()?, 200);
    }
    assert_eq!(TOKENS_ISSUED.load(SeqCst), 2);
    println!("ten clients shared one access token and refreshed it once");
    Ok(())
}
