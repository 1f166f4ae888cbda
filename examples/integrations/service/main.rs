//! A bank that runs on several hosts: an HTTP API, a leader and a nightly job.
//!
//! ```text
//! export LEASEHOLD_URL=redis://127.0.0.1:6379/
//! redis-cli set '{bank}:balance:alice' 100
//! cargo run -p leasehold-examples --bin service -- 127.0.0.1:8080
//! curl -X POST 127.0.0.1:8080/transfers/order-1/alice/bob/30
//! curl 127.0.0.1:8080/balances/alice,bob
//! ```
//!
//! Start as many copies as you like. On `SIGTERM`, a copy finishes its requests and hands over.
//! After a 503 or a broken connection, a transfer may have committed, so repeat it with the same ID.
//!
//! For Sentinel, set `LEASEHOLD_SENTINEL=mymaster,HOST1,HOST2,HOST3` instead of the URL. In your own
//! project, run `cargo add signal-hook`, and install a logger to see leasehold's warnings.

mod http;

use std::net::TcpListener;
use std::time::{Duration, SystemTime};
use std::{env, error::Error, thread};

use leasehold::crossbeam_channel::select;
use leasehold::{CancellationToken, Client, ErrorKind, LockOptions, Result, Wait, redis};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);
/// How long a request waits for its accounts.
const MAX_WAIT: Duration = Duration::from_secs(2);

fn main() -> Result<(), Box<dyn Error>> {
    let mut signals = Signals::new([SIGINT, SIGTERM])?;
    let client = Client::from_env()?;
    let listener = TcpListener::bind(env::args().nth(1).ok_or("usage: service ADDRESS")?)?;
    let address = listener.local_addr()?.to_string();
    println!("listening on {address}");

    let shutdown = CancellationToken::new();
    thread::scope(|scope| {
        scope.spawn(|| keep_running(&shutdown, || lead(&client, &address, &shutdown)));
        scope.spawn(|| keep_running(&shutdown, || report_tonight(&client, &shutdown)));
        scope.spawn(|| {
            signals.forever().next();
            shutdown.cancel();
        });
        http::serve(listener, &shutdown, |method, path| {
            route(&client, method, path)
        });
    });
    // Every guard has been dropped. After an outage, some releases may still be on their way.
    client.flush(5 * SECOND);
    Ok(())
}

/// Repeats `task` until the shutdown, so that no error removes this host from a duty for good.
fn keep_running(shutdown: &CancellationToken, task: impl Fn() -> Result<()>) {
    while !shutdown.is_cancelled() {
        if let Err(error) = task()
            && error.kind() != ErrorKind::Cancelled
        {
            eprintln!("{error}");
            shutdown.wait_timeout(SECOND);
        }
    }
}

/// Waits to become the leader, and then works until the shutdown or the loss of the lock.
fn lead(client: &Client, address: &str, shutdown: &CancellationToken) -> Result<()> {
    // Others find the leader's address with `inspect`.
    let election = client
        .mutex("leader")
        .with_options(LockOptions::new().label(address));
    let guard = election.lock_with(Wait::forever().cancelled_by(shutdown))?;
    while !shutdown.is_cancelled() {
        guard.check()?;
        println!("sending reminders"); // Your work goes here. Make it safe to repeat.
        select! {
            recv(shutdown.cancelled()) -> _ => {}
            recv(guard.lease().ended()) -> _ => {}
            default(60 * SECOND) => {}
        }
    }
    guard.unlock()
}

/// Runs the latest night's report, unless some host has completed it, and waits for the next night.
fn report_tonight(client: &Client, shutdown: &CancellationToken) -> Result<()> {
    let job = client.job("report").every_with_offset(24 * HOUR, 3 * HOUR); // 03:00 UTC
    let job = job.with_options(LockOptions::new().max_hold(HOUR));
    let next = job.next_occurrence()?.expect("the job has a schedule");
    let result = job.run_with(Wait::default().cancelled_by(shutdown), |run| {
        println!("building the report"); // Your work goes here. If it fails, another host tries.
        run.check()
    });
    if let Err(error) = result {
        eprintln!("no report from this host: {error}");
    }
    shutdown.wait_timeout(next.duration_since(SystemTime::now()).unwrap_or_default());
    Ok(())
}

fn route(client: &Client, method: &str, path: &[&str]) -> (u16, String) {
    let result = match (method, path) {
        ("GET", ["ready"]) => check_readiness(client).map(|()| (200, "ready".into())),
        ("GET", ["balances", accounts]) => {
            let accounts: Vec<_> = accounts.split(',').collect();
            balances(client, &accounts).map(|balances| (200, format!("{balances:?}")))
        }
        ("POST", ["transfers", id, from, to, amount]) if from != to => match amount.parse() {
            Ok(amount) => transfer(client, id, [from, to], amount),
            Err(_) => Ok((400, "the amount must be a whole number".into())),
        },
        _ => Ok((400, "invalid request".into())),
    };
    result.unwrap_or_else(|error| (if may_retry(&error) { 503 } else { 500 }, error.to_string()))
}

/// `ping` would also succeed on a server that cannot grant a lock, such as a replica or a full one.
fn check_readiness(client: &Client) -> Result<()> {
    // With this many permits, a host that dies during its check does not fail those of the others.
    client
        .semaphore("ready", 1000)
        .try_acquire_for(MAX_WAIT)?
        .release()
}

fn may_retry(error: &leasehold::Error) -> bool {
    // If one command of the write has failed, a retry would find the ID and report a success.
    error.kind() != ErrorKind::Command
        && (error.is_retryable() || error.is_lost() || error.is_indeterminate())
}

fn transfer(client: &Client, id: &str, accounts: [&str; 2], amount: u32) -> Result<(u16, String)> {
    for _ in 0..2 {
        match try_transfer(client, id, accounts, amount.into()) {
            Err(error) if may_retry(&error) => thread::sleep(SECOND / 2),
            result => return result,
        }
    }
    try_transfer(client, id, accounts, amount.into())
}

/// The ID is stored with the balances, so a retry can tell whether an earlier try has committed.
/// Nothing removes old IDs here.
fn try_transfer(
    client: &Client,
    id: &str,
    accounts: [&str; 2],
    amount: i64,
) -> Result<(u16, String)> {
    let guard = client
        .multi_mutex(accounts.map(lock_name))
        .try_lock_for(MAX_WAIT)?;
    let [from, to] = accounts.map(balance_key);
    let mut read = redis::pipe();
    read.get(&from).get(&to).sismember("{bank}:transfers", id);
    let (source, target, is_done): (Option<i64>, Option<i64>, bool) = guard.transaction(&read)?;
    if !is_done {
        let source = source.unwrap_or(0);
        if source < amount {
            return Ok((409, "insufficient funds".into()));
        }
        let mut write = redis::pipe();
        write
            .set(from, source - amount)
            .set(to, target.unwrap_or(0) + amount);
        let () = guard.transaction(write.sadd("{bank}:transfers", id))?;
    }
    Ok((200, "done".into()))
}

/// Reads the accounts at one moment, between two transfers.
fn balances(client: &Client, accounts: &[&str]) -> Result<Vec<i64>> {
    let guard = client
        .multi_mutex(accounts.iter().copied().map(lock_name))
        .try_lock_for(MAX_WAIT)?;
    let mut read = redis::pipe();
    for account in accounts {
        read.get(balance_key(account));
    }
    let balances: Result<Vec<Option<i64>>> = guard.transaction(&read);
    // A reader repairs nothing, so it must leave any crash report to the next writer.
    guard.release_unused()?;
    Ok(balances?
        .into_iter()
        .map(Option::unwrap_or_default)
        .collect())
}

/// The hash tag keeps the locks and the data of a transaction in one slot of a cluster.
fn lock_name(account: &str) -> String {
    format!("lock:{{bank}}:{account}")
}

fn balance_key(account: &str) -> String {
    format!("{{bank}}:balance:{account}")
}
