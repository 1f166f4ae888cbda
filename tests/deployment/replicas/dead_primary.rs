//! Holders keep their locks, and batches continue, when the primary's machine stops responding.
//!
//! A killed process resets its connections, which makes a client look for the new primary. A dead
//! machine sends nothing, so the client has to find out by itself.

use leasehold::{Batch, JobRun, MutexGuard, Result, Sendable};
use rstest::rstest;
use test_support::prelude::*;

/// How long after the fault the clients can learn of the new primary. The shortest leases may have
/// only six and a half seconds left, and a dial that begins just before then can take two of them.
///
/// An election takes a random time, so the sentinels begin it early, and the address mapping hides
/// its result until then.
const FAILOVER_TIME: Duration = secs(4);

/// Acquires `count` locks with one client, so that their renewals are due at evenly spaced times.
fn lock_staggered(builder: ClientBuilder, ttl: Duration, count: u32) -> Vec<Sendable<MutexGuard>> {
    let client = builder.ttl(ttl).build().unwrap();
    let lock = |number| {
        thread::sleep(ttl / 3 / count);
        let mutex = client.mutex(format!("{ttl:?}:{number}-of-{count}"));
        mutex.lock().unwrap().into_sendable()
    };
    (1..=count).map(lock).collect()
}

/// Applies `fault` to each of the primary's `addresses`, and returns the names of the locks that
/// are lost. Returns `None` if the election takes too long, as it does after a tie.
fn lost_in_failover(fault: fn(&Host), addresses: usize) -> Option<Vec<String>> {
    let fixture = SentinelFixture::start();
    let primary = &fixture.servers[0];
    let old_port = primary.port();
    let hosts: Vec<_> = (0..addresses).map(|_| Host::start(old_port)).collect();
    let old_name = name_of(&hosts);
    let has_failed_over = Arc::new(AtomicBool::new(false));
    let mapping = {
        let has_failed_over = has_failed_over.clone();
        move |host: &str, port| {
            if has_failed_over.load(Ordering::SeqCst) {
                (host.to_owned(), port)
            } else {
                (old_name.clone(), old_port)
            }
        }
    };
    // A frozen host still accepts connections, so it takes a password to make a dial time out.
    let service = format!("redis://default:any@{SERVICE_NAME}");
    let builder = Client::builder()
        .sentinel(service, fixture.sentinels.iter().map(Server::url))
        .address_mapping(mapping);

    let mut holders = Vec::new();
    for ttl in [10, 15, 30].map(secs) {
        for count in [1, 2, 10] {
            let builder = builder.clone();
            holders.push(thread::spawn(move || lock_staggered(builder, ttl, count)));
        }
    }
    let guards: Vec<_> = holders.into_iter().flat_map(join_thread).collect();
    wait_for_sync(primary);

    let failed_at = Instant::now();
    hosts.iter().for_each(fault);
    primary.pause().unwrap();
    fixture.wait_for_failover();
    thread::sleep(FAILOVER_TIME.checked_sub(failed_at.elapsed())?);
    has_failed_over.store(true, Ordering::SeqCst);

    // This only watches, because any request would find the new primary for the watchdogs.
    let mut lost = Vec::new();
    for guard in &guards {
        let lease = guard.lease();
        let ttl = leasehold::__private::ttl(lease);
        eventually_within(2 * ttl, "the lease is renewed or lost", || {
            // Only a renewal that was sent after the fault moves the deadline this far.
            failed_at.elapsed() + lease.remaining() > ttl || has_ended(lease)
        });
        if lease.check().is_err() {
            lost.push(lease.name().to_owned());
        }
    }
    Some(lost)
}

#[rstest]
#[case::dropping_packets(Host::kill, 1)]
#[case::frozen(Host::freeze, 1)]
#[case::with_two_addresses(Host::kill, 2)]
#[ignore = "needs a quiet machine"]
fn serial_quiet_no_lock_is_lost_in_a_failover(#[case] fault: fn(&Host), #[case] addresses: usize) {
    with_fake_dns(|| {
        let lost = repeat_if_missed("a prompt election", || lost_in_failover(fault, addresses));
        assert!(lost.is_empty(), "lost {lost:?}");
    });
}

/// Long enough that no renewal finds the new primary on behalf of a batch.
const BATCH_TTL: Duration = secs(600);

const FAILOVER_TIMEOUT: Duration = secs(30);

/// Holds each host at its stage of a batch until the primary is dead.
#[derive(Default)]
struct Gate {
    arrivals: AtomicUsize,
    is_open: AtomicBool,
}

impl Gate {
    fn arrive(&self) {
        self.arrivals.fetch_add(1, Ordering::SeqCst);
    }

    fn pass(&self) {
        self.arrive();
        eventually_within(secs(90), "the gate opens", || {
            self.is_open.load(Ordering::SeqCst)
        });
    }
}

/// What a host is doing when the primary dies.
#[derive(Clone, Copy, Debug)]
enum Stage {
    Working,
    Waiting,
    BeforeFinalCheck,
}

fn run_host(stage: Stage, client: &Client, names: Vec<String>, gate: &Gate) -> Result<()> {
    let batch = Batch::new(&names, |name| client.job(name.as_str()));
    let succeed = |_: &&String, run: &JobRun| run.check();
    match stage {
        Stage::Working => batch.run(|_, run| {
            gate.pass();
            run.check()
        }),
        Stage::Waiting => batch.on_progress(|_| gate.arrive()).run(succeed),
        Stage::BeforeFinalCheck => {
            let pause_at_the_end = |completed| {
                if completed == names.len() as u64 {
                    gate.pass();
                }
            };
            batch.on_progress(pause_at_the_end).run(succeed)
        }
    }
}

/// Kills the machine of `primary`, which serves the hash tag `doomed`, and calls `fail_over`.
fn assert_every_host_returns(
    builder: ClientBuilder,
    primary: &Server,
    [doomed, other]: [&str; 2],
    fail_over: impl FnOnce(),
) -> TestResult {
    let primary_port = primary.port();
    let machine = Host::start(primary_port);
    let ip = machine.ip();
    let builder = builder.ttl(BATCH_TTL).address_mapping(move |host, port| {
        let host = if port == primary_port { &ip } else { host };
        (host.to_owned(), port)
    });
    let name = |tag, item| format!("{{{tag}}}:{item}");
    let batches = [
        (Stage::Working, vec![name(doomed, "long")]),
        (Stage::Waiting, vec![name(doomed, "long")]),
        // The first two items are with the worker, so this host polls the third.
        (
            Stage::Working,
            vec![name(other, "a"), name(other, "b"), name(doomed, "c")],
        ),
        (Stage::BeforeFinalCheck, vec![name(doomed, "done")]),
    ];
    let gate = Arc::new(Gate::default());
    let mut hosts = Vec::new();
    for (stage, names) in batches {
        let client = builder.clone().build()?;
        let shared = gate.clone();
        let host = thread::spawn(move || run_host(stage, &client, names, &shared));
        hosts.push((stage, host));
        eventually("the host reaches its stage", || {
            gate.arrivals.load(Ordering::SeqCst) == hosts.len()
        });
    }
    let mut connection = primary.connection();
    query::<()>(&mut connection, &format!("SET {{{doomed}}}:probe 1"));
    assert_eq!(query::<u8>(&mut connection, "WAIT 1 20000"), 1);

    machine.kill();
    primary.pause()?;
    // Lets the next poll of each host run into the outage.
    thread::sleep(secs(1));
    gate.is_open.store(true, Ordering::SeqCst);
    fail_over();

    for (stage, host) in hosts {
        let description = format!("the host at stage {stage:?} returns");
        eventually_within(FAILOVER_TIMEOUT, &description, || host.is_finished());
        join_thread(host)?;
    }
    Ok(())
}

#[test]
#[ignore = "long level"]
fn every_host_returns_with_sentinel() -> TestResult {
    let fixture = SentinelFixture::start();
    assert_every_host_returns(fixture.builder(), &fixture.servers[0], ["a", "b"], || {
        fixture.wait_for_failover();
    })
}

#[test]
#[ignore = "long level"]
fn every_host_returns_on_cluster() -> TestResult {
    let cluster = ClusterFixture::start(3, 1);
    set_node_timeout(&cluster.nodes, NEVER_DOWN_MS);
    // This is also the first node that a client asks for the slot map.
    let primary = &cluster.nodes[0].server;
    let doomed = cluster.name_on("tag", 0);
    let other = cluster.name_on("tag", 1);
    assert_every_host_returns(cluster.builder(), primary, [&doomed, &other], || {
        let survivors = &cluster.nodes[1..];
        set_node_timeout(survivors, 1500);
        wait_for_promotion(&cluster.nodes[3].server);
        set_node_timeout(survivors, NEVER_DOWN_MS);
    })
}
