//! Requests that find the pool exhausted share a pipeline, and keep their guarantees in it.

use std::thread::JoinHandle;

use leasehold::Result;
use leasehold::connection::ConnectionManager;
use leasehold::testing::pipelined;

use crate::faults::util::*;

/// Keeps the connections of a client busy, so that a test can put a pipeline together.
struct Jam<'a> {
    proxy: &'a Proxy,
    client: &'a Client,
    threads: Vec<JoinHandle<()>>,
}

impl<'a> Jam<'a> {
    /// Occupies `connections` with requests that get no reply.
    fn new(proxy: &'a Proxy, client: &'a Client, connections: usize) -> Self {
        let rule = proxy.rule(is_jam, DropRequest, Times::N(connections));
        let occupy = |_| {
            let mutex = client.mutex("jam");
            thread::spawn(move || drop(mutex.is_locked()))
        };
        let threads = (0..connections).map(occupy).collect();
        assert!(rule.wait_hits(connections, TIMEOUT));
        Self {
            proxy,
            client,
            threads,
        }
    }

    /// Runs `call` on another thread, and returns once its request is in the next pipeline.
    fn add<T: Send + 'static>(
        &self,
        call: impl FnOnce(&Client) -> T + Send + 'static,
    ) -> JoinHandle<T> {
        let before = pipelined(self.client);
        let client = self.client.clone();
        let thread = thread::spawn(move || call(&client));
        eventually("the request is queued", || pipelined(self.client) > before);
        thread
    }

    /// Frees the connections. Each of the stuck requests is repeated on a new socket.
    fn clear(self) {
        self.proxy.disconnect_all();
        for thread in self.threads {
            join_thread(thread);
        }
    }
}

fn is_jam(request: &Request) -> bool {
    request.runs_on("inspect", "jam")
}

fn is_item(request: &Request) -> bool {
    request.runs_on("inspect", "item")
}

fn inspect_item(client: &Client) -> Result<bool> {
    client.mutex("item").is_locked()
}

fn lock_and_unlock(name: &'static str) -> impl FnOnce(&Client) -> Result<()> {
    move |client| client.mutex(name).try_lock()?.unlock()
}

fn with_pool_size(builder: ClientBuilder, connections: u32) -> Client {
    client_with_long_timeouts(builder.pool_size(connections))
}

#[test]
fn pipeline_takes_256_requests_without_waiting_for_a_reply() -> TestResult {
    let redis = ProxiedServer::start();
    let client = with_pool_size(redis.builder(), 1);
    let jam = Jam::new(&redis.proxy, &client, 1);
    let callers: Vec<_> = (0..300).map(|_| jam.add(inspect_item)).collect();

    let unanswered = redis.proxy.always(is_item, DropRequest);
    jam.clear();
    assert!(unanswered.wait_hits(256, TIMEOUT));
    assert!(!unanswered.wait_hits(257, ms(200)));

    unanswered.remove();
    redis.proxy.disconnect_all();
    for caller in callers {
        assert!(!join_thread(caller)?);
    }
    Ok(())
}

#[test]
#[cfg(target_os = "linux")]
fn threads_start_on_demand_and_are_limited_like_the_connections() {
    isolated(|| {
        let redis = ProxiedServer::start();
        let client = with_pool_size(redis.builder(), 12);
        let threads = || live_threads(std::process::id(), "leasehold-batch").len();
        for_each(0..12, |_| assert!(!inspect_item(&client).unwrap()));
        assert_eq!(threads(), 0);

        let jam = Jam::new(&redis.proxy, &client, 12);
        let mut callers = vec![jam.add(inspect_item)];
        eventually("one thread runs", || threads() == 1);
        callers.extend((0..40).map(|_| jam.add(inspect_item)));
        eventually("eight threads run", || threads() == 8);
        assert_eq!(redis.proxy.connections_total(), 12);

        jam.clear();
        for caller in callers {
            join_thread(caller).unwrap();
        }
        assert_eq!(threads(), 8);
    });
}

#[test]
fn transaction_counts_against_a_custom_pool_and_has_its_connection_to_itself() -> TestResult {
    let redis = ProxiedServer::start();
    let manager = ConnectionManager::open(&redis.proxy.url())?;
    let pool = r2d2::Pool::builder().max_size(1).build(manager)?;
    let client = client_with_long_timeouts(Client::builder().pool(pool));
    let stuck = redis.proxy.once(named("WATCH"), DropRequest);
    let mutex = client.mutex("job");
    let writer = thread::spawn(move || {
        let guard = mutex.lock()?;
        guard.transaction::<(u32,)>(redis::pipe().incr("counter", 1))
    });
    assert!(stuck.wait_hit(TIMEOUT));

    let jam = Jam::new(&redis.proxy, &client, 0);
    let reader = jam.add(inspect_item);
    jam.clear();
    assert_eq!(join_thread(writer)?, (1,));
    assert!(!join_thread(reader)?);
    let commands = redis.proxy.commands();
    let commit = commands.iter().position(|r| r.name() == "EXEC").unwrap();
    assert!(commands.iter().position(|r| is_item(r)).unwrap() > commit);
    Ok(())
}

#[test]
fn acquire_that_was_never_sent_is_not_applied() -> TestResult {
    let redis = ProxiedServer::start();
    let client = with_pool_size(redis.builder(), 1);
    let jam = Jam::new(&redis.proxy, &client, 1);
    let result = client.mutex("job").try_lock_for(ms(50));
    assert_err(result, ErrorKind::Unavailable);
    assert!(client.flush(Duration::ZERO));

    jam.clear();
    eventually("the queue is empty", || pipelined(&client) == 0);
    assert_eq!(redis.proxy.count(|r| is_acquire(r) || is_rollback(r)), 0);
    Ok(())
}

#[test]
fn acquire_that_outlives_its_caller_is_rolled_back_before_flush_succeeds() -> TestResult {
    const CALLER_TIMEOUT: Duration = secs(3);
    let redis = ProxiedServer::start();
    let client = with_pool_size(redis.builder(), 2);
    let jam = Jam::new(&redis.proxy, &client, 2);
    let impatient = jam.add(|client| client.mutex("job").try_lock_for(CALLER_TIMEOUT).map(drop));
    let patient = jam.add(inspect_item);

    // The other connection is free, so a rollback and its repetition could overtake the acquire.
    let delay = DelayRequest(CALLER_TIMEOUT + secs(2));
    let delayed = redis.proxy.once(is_acquire, delay);
    jam.clear();
    assert_err(join_thread(impatient), ErrorKind::Unavailable);
    assert_eq!(delayed.hits(), 1);

    assert!(client.flush(TIMEOUT));
    // The short timeout has not failed the request behind it, whose reply shows that both have run.
    assert!(!join_thread(patient)?);
    assert!(!redis.exists("job"));
    Ok(())
}

#[test]
fn error_reply_or_missing_script_does_not_fail_the_other_requests() -> TestResult {
    let redis = ProxiedServer::start();
    redis.query::<()>("LPUSH list item");
    redis.query::<()>("SCRIPT FLUSH");
    let client = with_pool_size(redis.builder(), 1);
    lock_and_unlock("cached")(&client)?;

    let jam = Jam::new(&redis.proxy, &client, 1);
    let conflict = jam.add(lock_and_unlock("list"));
    let uncached = jam.add(|client| client.rw_lock("uncached").try_read()?.unlock());
    let cached = jam.add(lock_and_unlock("cached"));
    jam.clear();
    assert_err(join_thread(conflict), ErrorKind::KeyConflict);
    join_thread(uncached)?;
    join_thread(cached)?;
    assert_eq!(redis.proxy.count(is_rollback), 0);
    Ok(())
}

/// The client keeps trying to open a second connection, and a pipeline is the first to use it.
#[test]
fn refused_connection_fails_no_request_in_its_pipeline() -> TestResult {
    let redis = ProxiedServer::start();
    let client = redis.builder().pool_size(2).build()?;
    lock_and_unlock("job")(&client)?;
    redis.query::<()>("CONFIG SET requirepass secret");
    redis.proxy.set_latency(ms(10));
    for_each(0..12, |worker| {
        let mutex = client.mutex(format!("job-{worker}"));
        while redis.proxy.connections_total() < 4 {
            mutex.lock().unwrap().unlock().unwrap();
        }
    });
    Ok(())
}

/// A TTL of 6 s limits a round trip to 1 s, and connecting to 2 s.
#[rstest]
#[case::reply("EVALSHA")]
#[case::connecting("SELECT")]
fn pipeline_gets_its_longest_timeout(#[case] slow_command: &'static str) -> TestResult {
    let redis = ProxiedServer::start();
    let url = format!("{}1", redis.proxy.url());
    let client = with_pool_size(Client::builder().url(&url), 1);
    let jam = Jam::new(&redis.proxy, &client, 1);
    let short = jam.add(|client| client.mutex("short").with_ttl(secs(6)).try_lock().map(drop));
    let long = jam.add(lock_and_unlock("long"));

    // The jam ends with a closed socket, so the pipeline has to open a new one.
    redis.proxy.once(is_jam, DisconnectBeforeRequest);
    let has_skipped_first = AtomicBool::new(false);
    let is_slow = move |request: &Request| {
        // The jam's own `SELECT` comes first.
        has_skipped_first.swap(true, Ordering::SeqCst) && request.name() == slow_command
    };
    let delayed = redis.proxy.once(is_slow, DelayReply(secs(3)));
    jam.clear();
    assert_err(join_thread(short), ErrorKind::Unavailable);
    join_thread(long)?;
    assert_eq!(delayed.hits(), 1);
    let was_sent = redis.proxy.count(runs_on("acquire", "short")) > 0;
    assert_eq!(was_sent, slow_command == "EVALSHA");
    Ok(())
}

#[test]
fn release_that_times_out_in_a_pipeline_marks_the_node_as_unresponsive() -> TestResult {
    let redis = ProxiedServer::start();
    let client = redis.builder().ttl(LONG_TTL).pool_size(1).build()?;
    let mut guards = lock_many(&client, 2)?;
    redis.proxy.always(is_release, DropRequest);
    let jam = Jam::new(&redis.proxy, &client, 1);

    let first = guards.remove(0).unlock().unwrap_err();
    assert!(first.to_string().contains("timed out"), "{first}");
    let second = guards.remove(0).unlock().unwrap_err();
    assert!(second.to_string().contains("is unresponsive"), "{second}");
    jam.clear();
    Ok(())
}

/// Redlock pipelines every request, so only there does a pipeline often find an idle connection.
#[test]
fn pipeline_of_blind_requests_does_not_wait_for_a_ping() -> TestResult {
    let servers = Redlock::start();
    let client = client_with_long_timeouts(servers.builder());
    let pings_to_free = |free: fn(AnyGuard) -> Result<()>| -> Result<usize> {
        let guard = LockType::Mutex.of(&client, "job").lock()?;
        thread::sleep(ms(1100));
        servers.proxy().reset_counts();
        free(guard)?;
        Ok(servers.proxy().count(named("PING")))
    };
    assert_eq!(pings_to_free(AnyGuard::unlock)?, 1);
    assert_eq!(pings_to_free(AnyGuard::release_unused)?, 0);
    Ok(())
}

#[test]
fn one_wait_follows_a_pipeline_and_delays_only_the_grants() -> TestResult {
    let servers = Replicated::start();
    let client = with_pool_size(servers.builder(), 1);
    let waits = || servers.proxy().count(named("WAIT"));

    let jam = Jam::new(servers.proxy(), &client, 1);
    let reader = jam.add(inspect_item);
    jam.clear();
    join_thread(reader)?;
    // This needs the connection, so the pipeline has ended.
    client.ping()?;
    assert_eq!(waits(), 0);

    let jam = Jam::new(servers.proxy(), &client, 1);
    let holders = ["a", "b", "c"].map(|name| jam.add(lock_and_unlock(name)));
    let reader = jam.add(inspect_item);
    servers.replica.pause()?;
    jam.clear();
    join_thread(reader)?;
    eventually("the client waits for the replica", || waits() == 1);
    assert_eq!(client.metrics().acquired, 0);

    servers.replica.resume()?;
    for holder in holders {
        join_thread(holder)?;
    }
    assert_eq!(waits(), 1);
    Ok(())
}

#[rstest]
#[case::standalone(Standalone::start())]
#[case::min_replicas(Replicated::start())]
fn no_lock_is_left_after_256_impatient_threads_and_a_frozen_server(
    #[case] servers: impl Topology,
) -> TestResult {
    let _serial = serialize_cpu_heavy();
    let client = servers.builder().ttl(LONG_TTL).build()?;
    let server = &servers.node().server;
    let is_running = AtomicBool::new(true);
    let work = |worker: u64| {
        for item in (0..).take_while(|_| is_running.load(Ordering::SeqCst)) {
            let mutex = client.mutex(format!("item:{worker}:{item}"));
            drop(mutex.try_lock_for(ms(50 + worker)));
            thread::sleep(ms(50));
        }
    };
    thread::scope(|scope| {
        scope.spawn(|| for_each(0..256, work));
        let start = Instant::now();
        // The second pause outlasts the I/O timeout, so pipelines fail as well as their callers.
        for pause in [ms(700), ms(2500)] {
            let acquired = client.metrics().acquired;
            while client.metrics().acquired < acquired + 256 && start.elapsed() < 3 * TIMEOUT {
                thread::sleep(ms(10));
            }
            server.pause().unwrap();
            thread::sleep(pause);
            server.resume().unwrap();
        }
        is_running.store(false, Ordering::SeqCst);
    });

    assert!(client.flush(secs(60)));
    assert_eq!(server.query::<Vec<String>>("KEYS item:*"), [""; 0]);
    assert!(client.metrics().acquired >= 512);
    assert!(servers.proxy().count(is_rollback) > 0);
    Ok(())
}
