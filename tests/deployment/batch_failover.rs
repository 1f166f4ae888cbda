//! Batches continue after a primary has stopped responding and has been replaced.
//!
//! A killed process resets its connections, which makes a client look for the new primary. A dead
//! machine sends nothing, so the client has to find out by itself.

use leasehold::{Batch, JobRun, Result};
use test_support::prelude::*;

/// Long enough that no renewal finds the new primary on behalf of a batch.
const TTL: Duration = secs(600);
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
    let builder = builder.ttl(TTL).address_mapping(move |host, port| {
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
