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
//! Start as many copies as you like. On `SIGTERM`, a copy finishes its requests and hands over, or
//! exits after three seconds if one hangs. After a 503 or a broken connection, a transfer may have
//! committed, so repeat it with the same ID, within a week.
//!
//! For Sentinel, set `LEASEHOLD_SENTINEL=mymaster,HOST1,HOST2,HOST3` instead of the URL. In your own
//! project, run `cargo add signal-hook tiny_http`, and install a logger to see leasehold's
//! warnings. `tiny_http` keeps idle connections open, so put a reverse proxy in front of it.
//!
//! To find a request that is stuck, run `leasehold list 'lock:*'`.

use std::time::{Duration, SystemTime};
use std::{env, error::Error, io, thread};

use leasehold::crossbeam_channel::select;
use leasehold::{CancellationToken, Client, ErrorKind, LockOptions, Result, Wait, redis};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use tiny_http::{Request, Response, Server};

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);
/// How long a request waits for its accounts.
const MAX_WAIT: Duration = Duration::from_secs(2);
/// How long a request that crashes or hangs can block its accounts. Its writes are fenced, so
/// losing the lock does no harm.
const MAX_HOLD: Duration = Duration::from_secs(5);
/// How long the work in progress can delay a shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a transfer is recognized if it is repeated.
const ID_RETENTION: Duration = Duration::from_hours(7 * 24);

fn main() -> Result<(), Box<dyn Error + Send + Sync>> {
    let signals = Signals::new([SIGINT, SIGTERM])?;
    let client = Client::from_env()?;
    let server = Server::http(env::args().nth(1).ok_or("usage: service ADDRESS")?)?;
    let address = server.server_addr().to_string();
    println!("listening on {address}");

    let shutdown = CancellationToken::new();
    shut_down_on(signals, client.clone(), shutdown.clone());
    let result = thread::scope(|scope| {
        scope.spawn(|| keep_running(&shutdown, || lead(&client, &address, &shutdown)));
        scope.spawn(|| keep_running(&shutdown, || report_tonight(&client, &shutdown)));
        let result = serve(server, &client, &shutdown);
        shutdown.cancel();
        result
    });
    // Every guard has been dropped. After an outage, some releases may still be on their way.
    client.flush(SHUTDOWN_TIMEOUT);
    Ok(result?)
}

/// Starts the shutdown on a signal, and ends the process if `main` does not return in time.
fn shut_down_on(mut signals: Signals, client: Client, shutdown: CancellationToken) {
    thread::spawn(move || {
        signals.forever().next();
        shutdown.cancel();
        thread::sleep(SHUTDOWN_TIMEOUT);
        client.exit(1); // The locks that are still held expire a second later.
    });
}

/// Answers each request on its own thread. After the `shutdown`, it finishes those that have begun.
fn serve(server: Server, client: &Client, shutdown: &CancellationToken) -> io::Result<()> {
    thread::scope(move |scope| {
        while !shutdown.is_cancelled() {
            if let Some(request) = server.recv_timeout(SECOND / 10)? {
                scope.spawn(move || answer(client, shutdown, request));
            }
        }
        // Dropping the server would answer late requests with 500, which callers do not repeat.
        thread::spawn(move || {
            for request in server.incoming_requests() {
                respond(request, 503, "shutting down");
            }
        });
        Ok(())
    })
}

fn answer(client: &Client, shutdown: &CancellationToken, request: Request) {
    let (path, _query) = request.url().split_once('?').unwrap_or((request.url(), ""));
    let path: Vec<_> = path.split('/').filter(|part| !part.is_empty()).collect();
    let (status, body) = route(client, shutdown, request.method().as_str(), &path);
    respond(request, status, &body);
}

fn respond(request: Request, status: u16, body: &str) {
    let response = Response::from_string(format!("{body}\n")).with_status_code(status);
    // If the caller has gone, it will repeat the request.
    let _ = request.respond(response);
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

fn route(
    client: &Client,
    shutdown: &CancellationToken,
    method: &str,
    path: &[&str],
) -> (u16, String) {
    let result = match (method, path) {
        ("GET", ["ready"]) => check_readiness(client).map(|()| (200, "ready".into())),
        ("GET", ["balances", accounts]) => {
            let accounts: Vec<_> = accounts.split(',').collect();
            balances(client, &accounts).map(|balances| (200, format!("{balances:?}")))
        }
        ("POST", ["transfers", id, from, to, amount]) if from != to => match amount.parse() {
            Ok(amount) => retry(shutdown, || transfer(client, id, [from, to], amount)),
            Err(_) => Ok((400, "the amount must be a whole number".into())),
        },
        _ => Ok((400, "invalid request".into())),
    };
    match result {
        Ok(response) => response,
        Err(error) if error.may_start_over() => (503, error.to_string()),
        Err(error) => (500, error.to_string()),
    }
}

/// `ping` would also succeed on a server that cannot grant a lock, such as a replica or a full one.
fn check_readiness(client: &Client) -> Result<()> {
    // With this many permits, a host that dies during its check does not fail those of the others.
    client
        .semaphore("ready", 1000)
        .with_options(LockOptions::new().max_hold(MAX_HOLD))
        .try_acquire_for(MAX_WAIT)?
        .release()
}

/// Makes up to three attempts at `work`, which must be safe to repeat. A shutdown ends them.
fn retry<T>(shutdown: &CancellationToken, work: impl Fn() -> Result<T>) -> Result<T> {
    for _ in 0..2 {
        match work() {
            Err(error) if error.may_start_over() && !shutdown.wait_timeout(SECOND / 2) => {}
            result => return result,
        }
    }
    work()
}

/// The ID is stored with the balances, so a retry can tell whether an earlier try has committed.
fn transfer(client: &Client, id: &str, accounts: [&str; 2], amount: u32) -> Result<(u16, String)> {
    let amount = i64::from(amount);
    let guard = client
        .multi_mutex(accounts.map(lock_name))
        .with_options(LockOptions::new().max_hold(MAX_HOLD))
        .try_lock_for(MAX_WAIT)?;
    let [from, to] = accounts.map(balance_key);
    let receipt = format!("{{bank}}:transfer:{id}");
    let mut read = redis::pipe();
    read.get(&from).get(&to).exists(&receipt);
    let (source, target, is_done): (Option<i64>, Option<i64>, bool) = guard.transaction(&read)?;
    if !is_done {
        let source = source.unwrap_or(0);
        if source < amount {
            return Ok((409, "insufficient funds".into()));
        }
        let mut write = redis::pipe();
        write
            .set(from, source - amount)
            .set(to, target.unwrap_or(0) + amount)
            .set_ex(receipt, 1, ID_RETENTION.as_secs());
        let () = guard.transaction(&write)?;
    }
    Ok((200, "done".into()))
}

/// A transfer writes both balances at once, and a query is atomic too, so this needs no lock.
fn balances(client: &Client, accounts: &[&str]) -> Result<Vec<i64>> {
    let mut read = redis::pipe();
    for account in accounts {
        read.get(balance_key(account));
    }
    let balances: Vec<Option<i64>> = client.query(&read)?;
    Ok(balances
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
