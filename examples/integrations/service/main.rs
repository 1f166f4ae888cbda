//! A bank that runs on several hosts: an HTTP API, a leader and a nightly job.
//!
//! ```text
//! export LEASEHOLD_URL=redis://127.0.0.1:6379/
//! redis-cli incrby '{bank}:balance:alice' 100
//! cargo run -p leasehold-examples --bin service -- 127.0.0.1:8080
//! curl -X POST 127.0.0.1:8080/transfers/order-1/alice/bob/30
//! curl 127.0.0.1:8080/balances/alice,bob
//! ```
//!
//! Start as many copies as you like. On `SIGTERM`, a copy finishes its requests and hands over, or
//! exits after three seconds if one hangs. After a 503 or a broken connection, a transfer may have
//! committed, so repeat it with the same ID, within a week.
//!
//! For Sentinel, set `LEASEHOLD_SENTINEL=mymaster,HOST1,HOST2,HOST3` instead of the URL. In your own
//! project, add the crates `backon`, `oxhttp`, `percent-encoding`, `serde` and `signal-hook`, enable
//! leasehold's `serde` feature, and install a logger to see its warnings.

mod api;
mod duties;
#[expect(unreachable_pub, reason = "the guide prints this file as a library")]
mod transfer;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use std::{env, error::Error, io, thread};

use leasehold::{CancellationToken, Client};
use oxhttp::Server;
use oxhttp::model::{Body, Response};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use self::duties::{keep_running, lead, report_tonight};

/// Each connection takes a thread and two descriptors. Further ones wait until one has closed.
const MAX_CONNECTIONS: usize = 256;
/// In an outage, every request takes seconds. The others get a 503 at once, instead of piling up.
const MAX_REQUESTS: usize = 64;
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the work in progress can delay a shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

fn main() -> Result<(), Box<dyn Error>> {
    let mut signals = Signals::new([SIGINT, SIGTERM])?;
    let address = env::args().nth(1).ok_or("usage: service IP:PORT")?;
    let client = Client::from_env()?;
    let shutdown = CancellationToken::new();
    let requests = Arc::new(());
    serve(address.parse()?, &client, &shutdown, &requests)?;
    println!("listening on {address}");

    thread::scope(|scope| {
        scope.spawn(|| keep_running(&shutdown, || lead(&client, &address, &shutdown)));
        scope.spawn(|| keep_running(&shutdown, || report_tonight(&client, &shutdown)));
        signals.forever().next();
        shutdown.cancel();
        exit_if_stuck(client.clone());
    });
    while Arc::strong_count(&requests) > 1 {
        thread::sleep(Duration::from_millis(10));
    }
    // Every guard has been dropped. After an outage, some releases may still be on their way.
    client.flush(SHUTDOWN_TIMEOUT);
    Ok(())
}

/// Starts the HTTP server. Each request in progress holds a clone of `requests`, which counts them.
fn serve(
    address: SocketAddr,
    client: &Client,
    shutdown: &CancellationToken,
    requests: &Arc<()>,
) -> io::Result<()> {
    let client = client.clone();
    let shutdown = shutdown.clone();
    let requests = Arc::downgrade(requests);
    let server = Server::new(move |request| {
        let _in_progress = requests.upgrade();
        let (status, body) = if shutdown.is_cancelled() {
            (503, "shutting down".into())
        } else if requests.strong_count() > MAX_REQUESTS {
            (503, "too many requests".into())
        } else {
            api::answer(&client, request.method().as_str(), request.uri().path())
        };
        let response = Response::builder().status(status);
        let body = Body::from(body + "\n");
        response.body(body).expect("the status is valid")
    });
    server
        .bind(address)
        .with_max_concurrent_connections(MAX_CONNECTIONS)
        .with_global_timeout(IDLE_TIMEOUT)
        .spawn()?;
    Ok(())
}

/// Ends the process if `main` does not return in time.
fn exit_if_stuck(client: Client) {
    thread::spawn(move || {
        thread::sleep(SHUTDOWN_TIMEOUT);
        client.exit(1); // The locks that are still held expire a second later.
    });
}
