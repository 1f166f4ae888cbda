//! A primary that freezes and is replaced, on Sentinel and on Cluster.
//!
//! When such a primary resumes, it answers as a primary for a moment, and then discards its data.

use std::thread::JoinHandle;

use leasehold::connection::Credentials;
use leasehold::{MutexGuard, Result};
use parking_lot::Mutex;
use redis::pipe;
use rstest::rstest;
use test_support::prelude::*;

use self::Kind::{Cluster, Sentinel};
use crate::deployment::helpers::*;

/// The hash tag of all names in this file. It selects the first shard of a cluster.
const TAG: &str = "{b}";
const LOCK: &str = "{b}lock";
const DATA: &str = "{b}data";
const PROBE: &str = "{b}probe";

/// How long the primary is unresponsive before it is replaced. Exceeds the default I/O timeout.
const DOWN_AFTER_MS: u64 = 3000;
/// Neither a renewal nor an expiration happens during a test.
const LONG_TTL: Duration = secs(3600);

#[derive(Clone, Copy, Debug)]
enum Kind {
    Sentinel,
    Cluster,
}

enum Servers {
    Sentinel {
        fixture: Box<SentinelFixture>,
        _spares: Vec<Server>,
    },
    Cluster(ClusterFixture),
}

impl Servers {
    fn old_primary(&self) -> &Server {
        match self {
            Servers::Sentinel { fixture, .. } => &fixture.servers[0],
            Servers::Cluster(cluster) => &cluster.nodes[0].server,
        }
    }

    fn new_primary(&self) -> &Server {
        match self {
            Servers::Sentinel { fixture, .. } => &fixture.servers[1],
            Servers::Cluster(cluster) => &cluster.nodes[cluster.primaries].server,
        }
    }
}

/// A primary, and the replica that replaces it once the test asks for that.
struct Failover {
    old_proxy: Proxy,
    new_proxy: Proxy,
    servers: Servers,
    min_replicas: u32,
}

impl Failover {
    /// Starts `min_replicas` spare replicas too, so that the new primary can confirm writes.
    fn start(kind: Kind, min_replicas: u32) -> Failover {
        let spares = min_replicas as usize;
        let servers = match kind {
            Sentinel => {
                let fixture = Box::new(SentinelFixture::start());
                let _spares = (0..spares).map(|_| fixture.add_spare_replica()).collect();
                Servers::Sentinel { fixture, _spares }
            }
            Cluster => {
                let cluster = ClusterFixture::start(3, 1 + spares);
                assert_eq!(cluster.primary_of(TAG), 0);
                set_node_timeout(&cluster.nodes, NEVER_DOWN_MS);
                for spare in &cluster.nodes[2 * cluster.primaries..] {
                    spare.query::<()>("CONFIG SET cluster-replica-no-failover yes");
                }
                Servers::Cluster(cluster)
            }
        };
        Failover {
            old_proxy: Proxy::to(servers.old_primary()),
            new_proxy: Proxy::to(servers.new_primary()),
            servers,
            min_replicas,
        }
    }

    fn old_primary(&self) -> &Server {
        self.servers.old_primary()
    }

    fn new_primary(&self) -> &Server {
        self.servers.new_primary()
    }

    fn builder(&self) -> ClientBuilder {
        let builder = match &self.servers {
            Servers::Sentinel { fixture, .. } => fixture.builder(),
            Servers::Cluster(cluster) => cluster.builder(),
        };
        builder.min_replicas(self.min_replicas)
    }

    /// Builds clients that reach both primaries through their proxies.
    fn proxied_builder(&self) -> ClientBuilder {
        let routes = [
            (self.old_primary().port(), self.old_proxy.port()),
            (self.new_primary().port(), self.new_proxy.port()),
        ];
        let builder = self.builder().ttl(LONG_TTL);
        builder.address_mapping(move |host: &str, port| {
            let route = routes.iter().find(|(server, _)| *server == port);
            (host.to_owned(), route.map_or(port, |(_, proxy)| *proxy))
        })
    }

    /// Returns a proxied client whose requests outlast a failover.
    fn patient_client(&self, pool_size: u32) -> Client {
        let builder = self.proxied_builder().pool_size(pool_size);
        let builder = builder.io_timeout(secs(60)).connect_timeout(secs(60));
        builder.build().unwrap()
    }

    /// Waits until the replica has all writes so far.
    fn wait_for_replication(&self) {
        let offset = |server: &Server| {
            let info: redis::InfoDict = server.query("INFO replication");
            info.get::<u64>("master_repl_offset").unwrap()
        };
        let written = offset(self.old_primary());
        eventually("the replica catches up", || {
            offset(self.new_primary()) >= written
        });
    }

    /// Waits until the replica has replaced the frozen primary. Clients may not know that yet.
    fn promote(&self) {
        self.set_down_after(DOWN_AFTER_MS);
        wait_for_promotion(self.new_primary());
        self.set_down_after(NEVER_DOWN_MS);
    }

    fn set_down_after(&self, millis: u64) {
        match &self.servers {
            Servers::Sentinel { fixture, .. } => fixture.set_down_after(millis),
            Servers::Cluster(cluster) => {
                // The first node is frozen, and would not reply.
                set_node_timeout(&cluster.nodes[1..], millis);
            }
        }
    }

    /// Freezes the primary, and resumes it once it has been replaced.
    fn replace_primary(&self) -> Result<()> {
        self.wait_for_replication();
        self.old_primary().pause()?;
        self.promote();
        self.old_primary().resume()
    }

    /// Repeats `read`, which reads `PROBE`, until the new primary has answered it.
    fn use_new_primary<T>(&self, read: impl Fn() -> Result<T>) {
        eventually("the client uses the new primary", || {
            read().is_ok() && self.new_proxy.count(|request| request.contains(PROBE)) > 0
        });
    }

    /// Keeps one of the client's pooled connections busy until the rule is removed.
    fn occupy_connection(&self, client: &Client) -> RuleHandle {
        let rule = self.old_proxy.once(named("GET"), Action::WithholdReply);
        let value = client.shared_value::<u8>(format!("{TAG}occupied"));
        thread::spawn(move || value.get());
        assert!(rule.wait_hit(TIMEOUT));
        rule
    }
}

/// A kind of write that must survive a failover once it has been confirmed.
#[derive(Clone, Copy, Debug)]
enum Write {
    Commit,
    Completion,
}

impl Write {
    /// Returns when the confirmed call began and ended.
    fn run(self, client: &Client, name: &str) -> Result<(Instant, Instant)> {
        match self {
            Write::Commit => {
                let guard = client.mutex(format!("{name}:lock")).lock()?;
                let began = Instant::now();
                guard.transaction::<()>(pipe().set(name, 1))?;
                Ok((began, Instant::now()))
            }
            Write::Completion => {
                let run = client.job(name).begin(Wait::default())?;
                let began = Instant::now();
                run.expect("the job is new").complete()?;
                Ok((began, Instant::now()))
            }
        }
    }

    fn has_survived(self, client: &Client, primary: &mut Connection, name: &str) -> bool {
        match self {
            Write::Commit => exists(primary, name),
            Write::Completion => matches!(client.job(name).begin(ms(0)), Ok(None)),
        }
    }
}

/// Fails over under 24 busy threads, and resumes the old primary before they know of the new one.
fn assert_confirmed_writes_survive(kind: Kind, min_replicas: u32) -> TestResult {
    const THREADS: usize = 24;
    let failover = Failover::start(kind, min_replicas);
    let client = failover.builder().build()?;
    let confirmed = Mutex::new(Vec::new());
    let wait_for_writes = || {
        let target = confirmed.lock().len() + 10 * THREADS;
        eventually_within(secs(60), "writes are confirmed", || {
            confirmed.lock().len() >= target
        });
    };
    let fail_over = || {
        wait_for_writes();
        failover.old_primary().pause().unwrap();
        let frozen_at = Instant::now();
        failover.promote();
        let promoted_at = Instant::now();
        thread::sleep(ms(200));
        failover.old_primary().resume().unwrap();
        // Unlike the writes, `WATCH` is not replicated.
        eventually_within(secs(60), "the client uses the new primary", || {
            command_calls(&mut failover.new_primary().connection(), "watch") > 0
        });
        wait_for_writes();
        (frozen_at, promoted_at)
    };
    let (frozen_at, promoted_at) = thread::scope(|scope| {
        let fault = scope.spawn(fail_over);
        for_each(0..THREADS, |thread| {
            let write = match thread % 4 {
                0 => Write::Completion,
                _ => Write::Commit,
            };
            for n in (0..).take_while(|_| !fault.is_finished()) {
                let name = format!("{TAG}{thread}:{n}");
                if let Ok((began, ended)) = write.run(&client, &name) {
                    confirmed.lock().push((write, name, began, ended));
                }
            }
        });
        fault.join().unwrap()
    });

    // Replication is asynchronous, so a write confirmed just before the freeze may be lost.
    let mut confirmed = confirmed.into_inner();
    confirmed.retain(|&(_, _, began, ended)| began > frozen_at || ended > promoted_at);
    let mut primary = failover.new_primary().connection();
    let lost: Vec<_> = confirmed
        .iter()
        .filter(|(write, name, ..)| !write.has_survived(&client, &mut primary, name))
        .map(|(write, name, ..)| (write, name))
        .collect();
    assert!(
        lost.is_empty(),
        "{} of {} confirmed writes are lost, such as {:?}",
        lost.len(),
        confirmed.len(),
        lost[0]
    );
    Ok(())
}

#[rstest]
#[ignore = "long level"]
fn confirmed_writes_survive_a_failover(
    #[values(Sentinel, Cluster)] kind: Kind,
    #[values(0, 1)] min_replicas: u32,
) -> TestResult {
    let _serial = serialize_cpu_heavy();
    assert_confirmed_writes_survive(kind, min_replicas)
}

#[test]
#[ignore = "takes minutes"]
fn serial_confirmed_writes_survive_ten_failovers() -> TestResult {
    let cases = [(Sentinel, 0), (Sentinel, 1), (Cluster, 0), (Cluster, 1)];
    try_each(cases, |(kind, min_replicas)| {
        (0..10).try_for_each(|_| assert_confirmed_writes_survive(kind, min_replicas))
    })
}

/// The slot map may still list the old primary when that redirects the client to the new one.
#[test]
fn grant_does_not_count_after_a_redirect_to_the_new_primary() -> TestResult {
    let failover = Failover::start(Cluster, 0);
    let client = failover.patient_client(2);
    // Loads the scripts, so that the withheld reply is not `NOSCRIPT`.
    probe(&client, LOCK)?;
    let grant = failover.old_proxy.once(is_acquire, Action::WithholdReply);
    let mutex = client.mutex(LOCK);
    let call = thread::spawn(move || Ok(mutex.lock()?.lease().clone()));
    assert!(grant.wait_hit(TIMEOUT));
    failover.wait_for_replication();
    // A primary that has just replied gets the next request without a refresh of the slot map.
    let read = || client.shared_value::<u8>(PROBE).get();
    read()?;
    failover
        .new_primary()
        .query::<()>("CLUSTER FAILOVER TAKEOVER");
    failover.use_new_primary(read);

    // Deleting the lock has the same effect as a grant that was never replicated.
    assert!(delete(&mut failover.new_primary().connection(), LOCK));
    let rival = LockType::Mutex.of(&failover.builder().build()?, LOCK);
    let guard = rival.lock()?;
    assert!(exists(&mut failover.new_primary().connection(), LOCK));

    grant.remove();
    eventually("the call returns, or waits for the rival", || {
        call.is_finished() || rival.waiters() == 1
    });
    assert!(!call.is_finished(), "two holders: {:?}", call.join());
    assert_handoff(guard, call)?;
    Ok(())
}

/// Acquires `LOCK`, and returns a function that commits a transaction under it on any thread.
fn prepare_increment(client: &Client) -> Result<impl FnOnce() -> Result<()> + Send + use<>> {
    let guard = client.mutex(LOCK).lock()?.into_sendable();
    // Gets the probe of `WATCH` out of the way, so that a fault hits the transaction itself.
    guard.transaction::<()>(pipe().del(DATA))?;
    Ok(move || {
        guard
            .into_inner()
            .transaction(pipe().incr(DATA, 1).ignore())
    })
}

#[rstest]
#[case::sentinel(Sentinel)]
#[ignore = "long level"]
#[case::cluster(Cluster)]
fn transaction_that_waited_for_a_connection_commits_on_the_new_primary(
    #[case] kind: Kind,
) -> TestResult {
    let failover = Failover::start(kind, 0);
    let client = failover.patient_client(1);
    let increment = prepare_increment(&client)?;
    let occupied = failover.occupy_connection(&client);
    let transaction = thread::spawn(increment);
    failover.replace_primary()?;
    // `is_locked` is multiplexed, so it does not wait for the pool.
    failover.use_new_primary(|| client.mutex(PROBE).is_locked());

    occupied.remove();
    join_thread(transaction)?;
    let count: u8 = failover.new_primary().query(&format!("GET {DATA}"));
    assert_eq!(count, 1);
    Ok(())
}

/// The client makes no other call, so the transaction itself has to discover the failover.
#[rstest]
#[case::exec("EXEC", 0)]
#[ignore = "long level"]
#[case::wait("WAIT", 1)]
fn transaction_stops_waiting_for_a_replaced_primary(
    #[values(Sentinel, Cluster)] kind: Kind,
    #[case] command: &'static str,
    #[case] min_replicas: u32,
) -> TestResult {
    let failover = Failover::start(kind, min_replicas);
    let increment = prepare_increment(&failover.proxied_builder().build()?)?;
    failover.wait_for_replication();
    let unanswered = failover.old_proxy.once(named(command), Action::DropRequest);
    let transaction = thread::spawn(increment);
    assert!(unanswered.wait_hit(TIMEOUT));
    failover.old_primary().pause()?;
    failover.promote();

    // It would otherwise wait for a minute, which is its limit with a long TTL.
    eventually("the transaction returns", || transaction.is_finished());
    let error = join_thread(transaction).unwrap_err();
    assert!(error.is_indeterminate(), "{error:?}");
    Ok(())
}

/// With Sentinel, the client keeps one node, and changes its address. The transaction begins while
/// that address is still the old one.
#[test]
#[ignore = "long level"]
fn new_primary_behind_a_proxy_that_ignores_watch_is_refused() -> TestResult {
    let failover = Failover::start(Sentinel, 0);
    failover.new_proxy.ignore_watch();
    let client = failover.patient_client(1);
    let increment = prepare_increment(&client)?;
    let occupied = failover.occupy_connection(&client);
    let transaction = thread::spawn(increment);
    failover.replace_primary()?;
    failover.use_new_primary(|| client.mutex(PROBE).is_locked());

    occupied.remove();
    assert_err(join_thread(transaction), ErrorKind::Unsupported);
    assert!(!exists(&mut failover.new_primary().connection(), DATA));
    Ok(())
}

#[test]
#[ignore = "long level"]
fn first_write_follows_a_planned_cluster_failover() -> TestResult {
    let failover = Failover::start(Cluster, 0);
    if let Servers::Cluster(cluster) = &failover.servers {
        // A primary votes only for a node that it knows to be a replica.
        let list_replicas = format!("CLUSTER REPLICAS {}", cluster.id(0));
        let knows_it = |node: &ProxiedServer| !node.query::<Vec<String>>(&list_replicas).is_empty();
        eventually("the replica is known", || {
            cluster.nodes.iter().all(knows_it)
        });
    }
    let guard = failover.patient_client(1).mutex(LOCK).lock()?;
    failover.wait_for_replication();
    let (reached, has_reached) = crossbeam_channel::bounded(1);
    let (resume, may_resume) = crossbeam_channel::bounded(1);
    let hold_probe = move |request: &Request| {
        request.is_probe && reached.send(()).is_ok() && may_resume.recv().is_ok()
    };
    failover
        .old_proxy
        .once(hold_probe, Action::DelayReply(ms(0)));

    let guard = guard.into_sendable();
    let writer = thread::spawn(move || guard.transaction::<()>(pipe().incr(DATA, 1)));
    has_reached.recv_timeout(TIMEOUT)?;
    failover.new_primary().query::<()>("CLUSTER FAILOVER");
    wait_for_promotion(failover.new_primary());
    resume.send(())?;

    join_thread(writer)?;
    let count: u8 = failover.new_primary().query(&format!("GET {DATA}"));
    assert_eq!(count, 1);
    Ok(())
}

/// The length of a dial that gets no answer.
const DIAL_TIMEOUT: Duration = secs(4);

/// Returns a client whose dials include an `AUTH`, so that they time out if that gets no reply.
fn authenticating_client(builder: ClientBuilder) -> Client {
    let credentials = || Ok(Credentials::new("any").with_username("default"));
    let builder = builder.credentials_provider(credentials);
    let builder = builder.io_timeout(TIMEOUT).connect_timeout(DIAL_TIMEOUT);
    builder.build().unwrap()
}

/// Acquires two fixed leases. The connection for renewals stays closed until one is extended.
fn lock_two(client: &Client) -> [MutexGuard; 2] {
    ["first", "second"].map(|name| {
        let mutex = client.mutex(format!("{TAG}{name}"));
        mutex.with_options(fixed_lease(LONG_TTL)).lock().unwrap()
    })
}

fn spawn_extend(guard: &MutexGuard) -> JoinHandle<Result<()>> {
    let lease = guard.lease().clone();
    thread::spawn(move || lease.extend(LONG_TTL))
}

#[test]
#[ignore = "long level"]
fn extension_after_a_failover_does_not_fail_with_a_dial_to_the_old_primary() -> TestResult {
    let failover = Failover::start(Sentinel, 0);
    let Servers::Sentinel { fixture, .. } = &failover.servers else {
        unreachable!();
    };
    // An election can outlast a dial, so it comes first, and the mapping hides its result.
    let is_announced = Arc::new(AtomicBool::new(false));
    let mapping = {
        let is_announced = is_announced.clone();
        let old_port = failover.old_proxy.port();
        move |host: &str, port| {
            if is_announced.load(Ordering::SeqCst) {
                (host.to_owned(), port)
            } else {
                (host.to_owned(), old_port)
            }
        }
    };
    let client = authenticating_client(failover.builder().address_mapping(mapping));
    let [first, second] = lock_two(&client);
    failover.wait_for_replication();
    failover.old_primary().pause()?;
    fixture.wait_for_failover();

    let dial = failover.old_proxy.once(named("AUTH"), Action::DropRequest);
    let earlier = spawn_extend(&first);
    assert!(dial.wait_hit(TIMEOUT));
    is_announced.store(true, Ordering::SeqCst);
    second.lease().extend(LONG_TTL)?;
    // The earlier one is abandoned, and repeated on the new primary.
    Ok(join_thread(earlier)?)
}

/// On Cluster, a failover does not change where the next dial goes. The renewals have to fail with
/// the first one, so that their callers take them to the new primary.
#[test]
#[ignore = "long level"]
fn renewals_that_queue_behind_a_dial_leave_a_replaced_cluster_node() {
    let renewals = repeat_if_missed("a failover during the dial", || {
        let failover = Failover::start(Cluster, 0);
        let client = authenticating_client(failover.proxied_builder());
        let [first, second] = lock_two(&client);
        failover.wait_for_replication();

        let dial = failover.old_proxy.once(named("AUTH"), Action::DropRequest);
        let began_at = Instant::now();
        let dialing = spawn_extend(&first);
        assert!(dial.wait_hit(TIMEOUT));
        let queued = spawn_extend(&second);
        // Gives the second renewal time to be submitted.
        thread::sleep(ms(500));
        failover
            .new_primary()
            .query::<()>("CLUSTER FAILOVER TAKEOVER");
        failover.use_new_primary(|| client.mutex(PROBE).is_locked());
        if began_at.elapsed() >= DIAL_TIMEOUT {
            return None;
        }

        join_thread(dialing).unwrap();
        join_thread(queued).unwrap();
        Some(failover.old_proxy.count(is_renewal))
    });
    assert_eq!(renewals, 0, "the old primary was dialed again");
}
