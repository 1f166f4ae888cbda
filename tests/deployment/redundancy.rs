//! Each topology with redundancy hides the failure of one server, whichever it is.

use rstest::rstest;
use test_support::prelude::*;

use crate::deployment::helpers::probe;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Killed,
    Frozen,
    Slow,
}

impl Fault {
    fn apply(self, server: &Server, proxy: &Proxy) {
        match self {
            Fault::Killed => server.kill().unwrap(),
            Fault::Frozen => server.pause().unwrap(),
            Fault::Slow => proxy.set_latency(ms(600)),
        }
    }
}

/// The names of four locks:
///
/// 1. One that is held throughout.
/// 2. One that two clients contend for.
/// 3. One that is free, for the first calls of idle and new clients.
/// 4. One that the busy clients use on another thread, and that the failure may affect.
type Names = [String; 4];

/// The builders for one deployment, which address its servers by IP address and by host name.
type Builders = [ClientBuilder; 2];

fn url_by_name(proxy: &Proxy) -> String {
    format!("redis://localhost:{}/", proxy.port())
}

/// Replaces the host of an address that a sentinel or a cluster has announced.
fn to_host_name(_host: &str, port: u16) -> (String, u16) {
    ("localhost".to_owned(), port)
}

fn redlock_builders(redlock: &RedlockFixture) -> Builders {
    let urls = redlock.nodes.iter().map(|node| url_by_name(&node.proxy));
    [redlock.builder(), Client::builder().redlock(urls)]
}

fn sentinel_builders(fixture: &SentinelFixture) -> Builders {
    let by_name = Client::builder().sentinel(SERVICE_NAME, fixture.proxies.iter().map(url_by_name));
    [fixture.builder(), by_name.address_mapping(to_host_name)]
}

fn cluster_builders(cluster: &ClusterFixture) -> Builders {
    let urls = cluster.nodes.iter().map(|node| url_by_name(&node.proxy));
    let by_name = Client::builder().cluster(urls);
    [cluster.builder(), by_name.address_mapping(to_host_name)]
}

const TURNS: usize = 10;

/// Calls `fail` under load. The holder must keep its lock, and both contenders must get turns.
///
/// A client that starts after the failure, and one that has been idle since before it, must acquire
/// a free lock with their first call, although that does not wait.
fn assert_hidden(builders: Builders, names: Names, fail: impl FnOnce()) -> leasehold::Result<()> {
    let [held, contended, free, other] = &names;
    let token = CancellationToken::new();
    let build_each = || builders.clone().map(|builder| builder.build().unwrap());
    let idle = build_each();
    for client in &idle {
        probe(client, free)?;
    }
    let [by_address, by_name] = &builders;
    let clients = [by_address, by_name, by_name].map(|builder| {
        let builder = builder.clone().ttl(secs(6)).cancelled_by(&token);
        builder.build().unwrap()
    });
    let turns = [(); 2].map(|()| AtomicUsize::new(0));
    let guard = clients[2].mutex(held).lock()?;
    // On Redlock, `lock` returns once it has a quorum, so wait for the remaining vote.
    assert!(clients[2].flush(TIMEOUT));

    let contend = |index: usize| loop {
        let guard = match clients[index].mutex(contended).lock() {
            Err(error) if error.kind() == ErrorKind::Cancelled => return,
            result => result.unwrap(),
        };
        thread::sleep(ms(20));
        guard.unlock().unwrap();
        turns[index].fetch_add(1, Ordering::SeqCst);
    };
    let wait_for_turns = || {
        let before = turns.each_ref().map(|turns| turns.load(Ordering::SeqCst));
        for turn in 0..TURNS {
            eventually("both contenders get another turn", || {
                (0..2).all(|index| turns[index].load(Ordering::SeqCst) > before[index] + turn)
            });
        }
    };
    thread::scope(|scope| {
        let _stop = Cancel(&token);
        scope.spawn(|| for_each(0..2, contend));
        for client in &clients {
            scope.spawn(|| {
                while !token.is_cancelled() {
                    drop(client.mutex(other).try_lock());
                    thread::sleep(ms(100));
                }
            });
        }
        eventually("the contenders start", || {
            turns.iter().all(|turns| turns.load(Ordering::SeqCst) > 1)
        });
        fail();
        for client in build_each() {
            probe(&client, free).expect("the first call of a new client failed");
        }
        let renewals = clients[2].metrics().renewals;
        wait_for_turns();
        // Without these, the lease would have expired.
        eventually("the lease is renewed", || {
            clients[2].metrics().renewals > renewals + 2
        });
    });
    for client in &idle {
        probe(client, free).expect("the first call of an idle client failed");
    }
    guard.lease().verify()?;
    guard.unlock()?;
    Ok(())
}

/// Stops the workers even if an assertion fails.
struct Cancel<'a>(&'a CancellationToken);

impl Drop for Cancel<'_> {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

fn names() -> Names {
    ["held", "contended", "free", "other"].map(String::from)
}

#[rstest]
#[ignore = "long level"]
#[case::frozen(Fault::Frozen, 0)]
#[ignore = "long level"]
#[case::killed(Fault::Killed, 1)]
#[ignore = "long level"]
#[case::slow(Fault::Slow, 2)]
fn redlock_hides_a_node(#[case] fault: Fault, #[case] node: usize) -> TestResult {
    let redlock = RedlockFixture::start(3);
    let node = &redlock.nodes[node];
    assert_hidden(redlock_builders(&redlock), names(), || {
        fault.apply(&node.server, &node.proxy)
    })?;
    Ok(())
}

#[rstest]
#[ignore = "long level"]
#[case::frozen(Fault::Frozen, 0)]
#[ignore = "long level"]
#[case::killed(Fault::Killed, 1)]
#[ignore = "long level"]
#[case::slow(Fault::Slow, 2)]
fn sentinel_hides_a_sentinel(#[case] fault: Fault, #[case] index: usize) -> TestResult {
    let fixture = SentinelFixture::start();
    let (sentinel, proxy) = (&fixture.sentinels[index], &fixture.proxies[index]);
    assert_hidden(sentinel_builders(&fixture), names(), || {
        fault.apply(sentinel, proxy)
    })?;
    Ok(())
}

#[rstest]
#[ignore = "long level"]
fn sentinel_hides_the_replica(
    #[values(Server::kill, Server::pause)] fault: fn(&Server) -> leasehold::Result<()>,
) -> TestResult {
    let fixture = SentinelFixture::start();
    assert_hidden(sentinel_builders(&fixture), names(), || {
        fault(&fixture.servers[1]).unwrap()
    })?;
    Ok(())
}

#[rstest]
#[ignore = "long level"]
#[case::frozen(Fault::Frozen, 0)]
#[ignore = "long level"]
#[case::killed(Fault::Killed, 1)]
#[ignore = "long level"]
#[case::slow(Fault::Slow, 2)]
#[ignore = "long level"]
#[case::first_seed_killed(Fault::Killed, 0)]
#[ignore = "long level"]
#[case::first_seed_slow(Fault::Slow, 0)]
fn cluster_confines_the_failure_of_a_primary_to_its_own_locks(
    #[case] fault: Fault,
    #[case] failed: usize,
) -> TestResult {
    let cluster = ClusterFixture::start(3, 0);
    for node in &cluster.nodes {
        node.query::<()>("CONFIG SET cluster-require-full-coverage no");
        // A stalled node must not conclude that it is cut off from the others.
        node.query::<()>("CONFIG SET cluster-node-timeout 60000");
    }
    let names = [("held", 1), ("contended", 2), ("free", 1), ("other", 0)]
        .map(|(prefix, offset)| cluster.name_on(prefix, (failed + offset) % 3));
    let node = &cluster.nodes[failed];
    assert_hidden(cluster_builders(&cluster), names, || {
        fault.apply(&node.server, &node.proxy)
    })?;
    Ok(())
}
