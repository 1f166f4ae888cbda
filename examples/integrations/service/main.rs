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
//! For Sentinel, set `LEASEHOLD_SENTINEL=mymaster,HOST1,HOST2,HOST3` instead of the URL. In your
//! own project, add the crates `backon`, `percent-encoding`, `serde` and `signal-hook`, enable
//! leasehold's `serde` feature, and install a logger to see its warnings. The HTTP server is
//! minimal, so put a reverse proxy in front of it.

mod api;
mod duties;
mod http;
#[expect(unreachable_pub, reason = "the guide prints this file as a library")]
mod transfer;

use std::net::TcpListener;
use std::time::Duration;
use std::{env, error::Error, thread};

use leasehold::{CancellationToken, Client, ClientBuilder};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use self::duties::{keep_running, lead, report_tonight};
use self::http::Server;

/// How long the work in progress can delay a shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

fn main() -> Result<(), Box<dyn Error>> {
    let mut signals = Signals::new([SIGINT, SIGTERM])?;
    let shutdown = CancellationToken::new();
    // The shutdown ends every wait for a lock, and lets the holders finish.
    let client = ClientBuilder::from_env()?.cancelled_by(&shutdown).build()?;
    let listener = TcpListener::bind(env::args().nth(1).ok_or("usage: service ADDRESS")?)?;
    let address = listener.local_addr()?.to_string();
    let server = Server::start(listener, {
        let client = client.clone();
        let shutdown = shutdown.clone();
        move |method, path| {
            if shutdown.is_cancelled() {
                return (503, "shutting down".into());
            }
            api::answer(&client, method, path)
        }
    });
    println!("listening on {address}");

    thread::scope(|scope| {
        scope.spawn(|| keep_running(&shutdown, || lead(&client, &address, &shutdown)));
        scope.spawn(|| keep_running(&shutdown, || report_tonight(&client, &shutdown)));
        signals.forever().next();
        shutdown.cancel();
        exit_if_stuck(client.clone());
    });
    server.drain();
    // Every guard has been dropped. After an outage, some releases may still be on their way.
    client.flush(SHUTDOWN_TIMEOUT);
    Ok(())
}

/// Ends the process if `main` does not return in time.
fn exit_if_stuck(client: Client) {
    thread::spawn(move || {
        thread::sleep(SHUTDOWN_TIMEOUT);
        client.exit(1); // The locks that are still held expire a second later.
    });
}
