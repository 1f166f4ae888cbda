//! Leader election, where followers learn the leader's address from the lock's label.
//!
//! ```text
//! cargo run --example leader_election
//! ```

use std::collections::HashMap;
use std::thread;
use std::time::{Duration, Instant};

use leasehold::testing::Server; // Requires the `testing` feature.
use leasehold::{CancellationToken, Client, ErrorKind, LockOptions, Result, Wait};

const TICK: Duration = Duration::from_millis(50);

/// Runs one node until `stop` is cancelled, typically by a signal handler.
fn run_node(client: &Client, address: &str, stop: &CancellationToken) -> Result<()> {
    let options = LockOptions::new().label(address);
    let election = client.mutex("leader").with_options(options);
    while !stop.is_cancelled() {
        let wait = Wait::forever().cancelled_by(stop);
        let leadership = match election.lock_with(wait) {
            Err(error) if error.kind() == ErrorKind::Cancelled => break,
            result => result?,
        };
        while !stop.wait_timeout(TICK) && leadership.lease().is_held() {
            // Do one unit of work here. Leadership can be lost at any time, so fence writes with
            // `leadership.transaction`.
        }
        // A node that has lost the lock stands for election again.
        if let Err(error) = leadership.unlock() {
            eprintln!("{address} is no longer the leader: {error}");
        }
    }
    Ok(())
}

/// Returns the leader's address, or `None` during an election. A crashed leader is reported until
/// its lease expires, so look it up again when a request fails.
fn leader_address(client: &Client) -> Result<Option<String>> {
    let leader = client.mutex("leader").inspect()?.holders.pop();
    Ok(leader.and_then(|leader| leader.label))
}

fn main() -> Result<()> {
    let server = Server::start()?;
    let mut nodes = HashMap::new();
    for address in ["10.0.0.1:8080", "10.0.0.2:8080", "10.0.0.3:8080"] {
        let client = Client::open(server.url())?;
        let stop = CancellationToken::new();
        let node_stop = stop.clone();
        let node = thread::spawn(move || run_node(&client, address, &node_stop));
        nodes.insert(address, (node, stop));
    }

    // Stop each leader in turn, until every node has been elected.
    let follower = Client::open(server.url())?;
    let deadline = Instant::now() + Duration::from_secs(60);
    while !nodes.is_empty() {
        assert!(Instant::now() < deadline, "no leader was elected");
        if let Some(address) = leader_address(&follower)? {
            println!("the leader is {address}; stopping it");
            let (node, stop) = nodes.remove(&*address).expect("the leader is running");
            stop.cancel();
            node.join().unwrap()?;
        }
        thread::sleep(TICK);
    }
    Ok(())
}
