//! Checks what depends on the operating system: sockets, clocks, threads and processes.
//!
//! Run it through `with-servers`, which supplies its arguments and its input.

use std::process::{Child, Command};
use std::time::{Duration, Instant};
use std::{env, io, thread};

use leasehold::redis::{self, FromRedisValue};
use leasehold::{Client, ClientBuilder, ErrorKind};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const TIMEOUT: Duration = Duration::from_secs(60);
const SHORT_TTL: Duration = Duration::from_secs(3);
const LONG_TTL: Duration = Duration::from_secs(3600);
const PROCESSES: usize = 3;
const THREADS: usize = 32;
const EXIT_CODE: i32 = 42;

fn main() -> Result {
    let args: Vec<_> = env::args().skip(1).collect();
    let (first, ports) = args.split_first().ok_or("expected ports as arguments")?;
    let servers: Vec<_> = ports.iter().map(|port| Server { port }).collect();
    match first.as_str() {
        "increment" => increment(&servers),
        "exit" => {
            let client = builder(&servers).build()?;
            let _guard = client.mutex("exit").lock()?;
            client.exit(EXIT_CODE)
        }
        tls_port => check_all(&servers, tls_port),
    }
}

fn check_all(servers: &[Server], tls_port: &str) -> Result {
    for server in servers {
        eventually("the server starts", || Ok(server.run::<()>("PING").is_ok()))?;
    }
    let standalone = &servers[..1];
    println!("contention");
    processes_exclude_each_other(standalone)?;
    println!("multiplexing");
    threads_share_a_connection(builder(standalone), &servers[0])?;
    println!("renewal and a frozen server");
    lease_lasts_until_the_server_freezes(&servers[0])?;
    println!("TLS");
    tls_is_verified_and_carries_requests(&servers[0], tls_port)?;
    println!("exit");
    exit_shortens_the_lease(standalone)?;
    println!("Redlock");
    builder(servers).build()?.end_quarantine()?;
    processes_exclude_each_other(servers)?;
    redlock_needs_only_a_majority(servers)?;
    println!("all checks passed");
    Ok(())
}

fn processes_exclude_each_other(servers: &[Server]) -> Result {
    servers[0].run::<()>("MSET counter 0 ready 0")?;
    let children: Vec<_> = (0..PROCESSES)
        .map(|_| spawn("increment", servers))
        .collect();
    for child in children {
        assert!(child?.wait()?.success());
    }
    assert_eq!(servers[0].run::<usize>("GET counter")?, PROCESSES * THREADS);
    Ok(())
}

/// Increments a counter once per thread, in a way that loses updates without mutual exclusion.
fn increment(servers: &[Server]) -> Result {
    let client = builder(servers).build()?;
    let server = &servers[0];
    server.run::<()>("INCR ready")?;
    eventually("all processes start", || {
        Ok(server.run::<usize>("GET ready")? == PROCESSES)
    })?;
    let add_one = || -> Result {
        let guard = client.mutex("increment").lock()?;
        let count: usize = server.run("GET counter")?;
        server.run::<()>(&format!("SET counter {}", count + 1))?;
        Ok(guard.unlock()?)
    };
    thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| add_one().unwrap());
        }
    });
    Ok(())
}

/// The first acquire occupies the pool, so the others are multiplexed. No reply arrives until all
/// have been sent, so each must wake the multiplexer.
fn threads_share_a_connection(builder: ClientBuilder, server: &Server) -> Result {
    let client = builder.pool_size(1).build()?;
    server.freeze()?;
    let mut threads = Vec::new();
    for index in 0..THREADS {
        let before = server.backlog()?;
        let mutex = client.mutex(format!("multiplexed-{index}"));
        threads.push(thread::spawn(move || mutex.lock()?.unlock()));
        eventually("the acquire arrives", || Ok(server.backlog()? > before))?;
    }
    let (connections, _) = server.backlog()?;
    assert_eq!(connections, 2);
    server.thaw()?;
    for thread in threads {
        thread.join().unwrap()?;
    }
    Ok(())
}

fn lease_lasts_until_the_server_freezes(server: &Server) -> Result {
    let client = Client::open(server.url())?;
    let mutex = client.mutex("renewed").with_ttl(SHORT_TTL);
    let guard = mutex.lock()?;
    thread::sleep(2 * SHORT_TTL);
    guard.check()?;
    assert!(mutex.is_locked()?);

    server.freeze()?;
    let error = client.mutex("frozen").try_lock().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    eventually("the lease is lost", || Ok(guard.check().is_err()))?;
    server.thaw()?;
    drop(guard);
    mutex.try_lock_for(TIMEOUT)?.unlock()?;
    // The client repeats its cleanups, and the next check would count one as a connection.
    assert!(client.flush(TIMEOUT));
    Ok(())
}

fn tls_is_verified_and_carries_requests(server: &Server, port: &str) -> Result {
    let untrusting = patient_builder().url(format!("rediss://localhost:{port}"));
    let error = untrusting
        .clone()
        .build()
        .and_then(|client| client.ping())
        .unwrap_err();
    assert!(error.to_string().contains("certificate"), "{error}");

    let trusting = untrusting.tls_roots(io::read_to_string(io::stdin())?);
    threads_share_a_connection(trusting.clone(), server)?;

    // This is larger than a socket's buffers.
    let value = "x".repeat(8 << 20);
    let guard = trusting.build()?.mutex("large").lock()?;
    let (stored,): (String,) =
        guard.transaction(redis::pipe().set("value", &value).ignore().get("value"))?;
    assert!(stored == value);
    Ok(guard.unlock()?)
}

fn exit_shortens_the_lease(servers: &[Server]) -> Result {
    assert_eq!(spawn("exit", servers)?.wait()?.code(), Some(EXIT_CODE));
    let mutex = builder(servers).build()?.mutex("exit");
    Ok(mutex.try_lock_for(TIMEOUT)?.unlock()?)
}

/// Leaves two of the servers unusable.
fn redlock_needs_only_a_majority(servers: &[Server]) -> Result {
    let client = Client::builder()
        .redlock(servers.iter().map(Server::url))
        .build()?;
    let mutex = client.mutex("majority");
    mutex.try_lock_for(TIMEOUT)?.unlock()?;

    servers[2].run::<()>("SHUTDOWN NOSAVE").unwrap_err(); // It hangs up without a reply.
    mutex.try_lock_for(TIMEOUT)?.unlock()?;

    servers[1].freeze()?;
    let error = mutex.try_lock().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Quorum, "{error}");
    Ok(())
}

struct Server<'a> {
    port: &'a str,
}

impl Server<'_> {
    fn url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.port)
    }

    fn run<T: FromRedisValue>(&self, command: &str) -> Result<T> {
        let mut connection = redis::Client::open(self.url())?.get_connection()?;
        let words: Vec<_> = command.split(' ').collect();
        Ok(redis::Cmd::new().arg(words).query(&mut connection)?)
    }

    /// Stops the server from answering scripts. A Windows process cannot send it `SIGSTOP`.
    fn freeze(&self) -> Result {
        self.run("CLIENT PAUSE 3600000 WRITE")
    }

    fn thaw(&self) -> Result {
        self.run("CLIENT UNPAUSE")
    }

    /// Returns the number of blocked connections, and of the bytes that are queued on them.
    fn backlog(&self) -> Result<(usize, usize)> {
        let list: String = self.run("CLIENT LIST")?;
        let mut connections = 0;
        let mut bytes = 0;
        for line in list.lines().filter(|line| line.contains(" flags=b ")) {
            let queued = line
                .split(' ')
                .find_map(|field| field.strip_prefix("qbuf="));
            bytes += queued.ok_or("expected qbuf")?.parse::<usize>()?;
            connections += 1;
        }
        Ok((connections, bytes))
    }
}

fn patient_builder() -> ClientBuilder {
    Client::builder()
        .ttl(LONG_TTL)
        .io_timeout(TIMEOUT)
        .connect_timeout(TIMEOUT)
}

/// Selects Redlock if there are several servers.
fn builder(servers: &[Server]) -> ClientBuilder {
    match servers {
        [server] => patient_builder().url(server.url()),
        _ => patient_builder()
            .redlock(servers.iter().map(Server::url))
            .ttl(TIMEOUT),
    }
}

fn spawn(role: &str, servers: &[Server]) -> io::Result<Child> {
    let ports = servers.iter().map(|server| server.port);
    Command::new(env::current_exe()?)
        .arg(role)
        .args(ports)
        .spawn()
}

#[track_caller]
fn eventually(what: &str, condition: impl Fn() -> Result<bool>) -> Result {
    // This ends before a client's timeout could make up for a missed wakeup.
    let deadline = Instant::now() + TIMEOUT / 2;
    while !condition()? {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        thread::sleep(Duration::from_millis(10));
    }
    Ok(())
}
