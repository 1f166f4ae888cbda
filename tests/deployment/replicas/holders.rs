//! What a failover means for the holders of locks, and for those who wait for them.

use rstest::rstest;
use test_support::prelude::*;

use super::fixtures::proxied_primary::ProxiedPrimary;
use super::planned_failover::request_failover;
use crate::deployment::helpers::*;

#[rstest]
#[case::crash(|fixture: &SentinelFixture| fixture.servers[0].kill().unwrap())]
#[case::demotion(request_failover)]
#[ignore = "long level"]
fn holders_and_waiters_survive_a_failover(#[case] trigger: fn(&SentinelFixture)) -> TestResult {
    let fixture = SentinelFixture::start();
    let (holder, other) = (fixture.builder().build()?, fixture.builder().build()?);
    let guard = LockType::Mutex.of(&holder, "job").lock()?;
    let reader = holder.rw_lock("table").read()?;
    let waiter = enqueue_waiter(LockType::Mutex.of(&other, "job"));
    wait_for_sync(&fixture.servers[0]);
    trigger(&fixture);
    fixture.wait_for_failover();

    wait_for_renewals(&holder, 2);
    reader.lease().verify()?;
    let next = assert_handoff(guard, waiter)?;
    assert_eq!(*next.predecessor(), Predecessor::Clean);
    let _guard = holder.mutex("new").lock()?;
    assert!(fixture.servers[1].query::<bool>("EXISTS new"));
    Ok(())
}

#[test]
#[ignore = "long level"]
fn holders_and_waiters_survive_a_shard_failover() -> TestResult {
    let cluster = ClusterFixture::start(3, 1);
    let (holder, other) = (cluster.builder().build()?, cluster.builder().build()?);
    let name = cluster.name_on("job", 1);
    let guard = LockType::Mutex.of(&holder, &name).lock()?;
    let writer = holder.rw_lock(&name).write()?;
    let waiter = enqueue_waiter(LockType::Mutex.of(&other, &name));
    let mut primary = cluster.nodes[1].connection();
    query::<()>(&mut primary, &format!("SET {{{name}}}probe 1"));
    assert_eq!(query::<u8>(&mut primary, "WAIT 1 20000"), 1);
    cluster.nodes[1].server.kill()?;
    drop(other.mutex(cluster.name_on("other", 0)).lock()?);
    wait_for_promotion(&cluster.nodes[4].server);

    wait_for_renewals(&holder, 2);
    let next = assert_handoff(guard, waiter)?;
    assert_eq!(*next.predecessor(), Predecessor::Clean);
    Ok(writer.lease().verify()?)
}

#[test]
#[ignore = "long level"]
fn unreplicated_lock_is_lost_and_its_holder_is_fenced() -> TestResult {
    let db = rusqlite::Connection::open_in_memory()?;
    db.execute_batch("CREATE TABLE resource AS SELECT 0 AS token")?;
    let update = "UPDATE resource SET token = ?1 WHERE token <= ?1";
    let write = |lease: &Lease| db.execute(update, [lease.fencing_token().get()]);

    let fixture = SentinelFixture::start();
    let client = fixture.builder().ttl(secs(6)).build()?;
    fixture.stop_replication();
    let stale = client.mutex("job").lock()?.into_sendable();
    assert_eq!(write(stale.lease())?, 1);
    fixture.servers[0].kill()?;
    assert!(!fixture.servers[1].query::<bool>("EXISTS job"));
    fixture.wait_for_failover();

    let next = fixture.builder().build()?.mutex("job").lock()?;
    assert_eq!((write(next.lease())?, write(stale.lease())?), (1, 0));
    wait_until_ended(stale.lease());
    assert_fails(stale.unlock(), ErrorKind::Lost);
    assert_eq!(client.metrics().lost, 1);
    Ok(())
}

/// The address mapping stands in for a failover, to a primary that has all of the first attempts.
#[test]
#[ignore = "long level"]
fn failover_in_the_middle_of_a_set_leaves_nothing_held() -> TestResult {
    let servers = ProxiedPrimary::start();
    let ports = [servers.proxy.port(), servers.primary().port()];
    let index = Arc::new(AtomicUsize::new(0));
    let mapping = {
        let index = index.clone();
        move |host: &str, _| (host.to_owned(), ports[index.load(Ordering::SeqCst)])
    };
    let client = client_with_long_timeouts(servers.fixture.builder().address_mapping(mapping));
    let withheld = servers
        .proxy
        .always(runs_on("acquire", "b"), Action::WithholdReply);
    let set = client.multi_mutex(["a", "b", "c"]);
    let caller = thread::spawn(move || {
        let guard = set.lock()?;
        let is_clean = |lease: &Lease| *lease.predecessor() == Predecessor::Clean;
        assert!(guard.leases().iter().all(is_clean));
        guard.unlock()
    });
    let mut primary = servers.primary().connection();
    eventually("the attempts are granted", || exists(&mut primary, "c"));
    index.store(1, Ordering::SeqCst);
    eventually("the client follows the failover", || {
        let before = servers.proxy.count(named("PING"));
        client.ping().unwrap();
        servers.proxy.count(named("PING")) == before
    });
    withheld.remove();
    join_thread(caller)?;
    assert!(client.flush(TIMEOUT));
    assert_eq!(query::<u32>(&mut primary, "EXISTS a b c"), 0);
    Ok(())
}

#[test]
fn default_ttl_outlasts_a_stock_failover() -> TestResult {
    let ttl = |builder: ClientBuilder| -> TestResult<u64> {
        let guard = builder.build()?.mutex("job").lock()?;
        Ok(leasehold::__private::ttl(guard.lease()).as_secs())
    };
    let sentinel = Sentinel::start();
    assert_eq!(ttl(sentinel.builder())?, 60);
    assert_eq!(ttl(Cluster::start().builder())?, 60);
    assert_eq!(ttl(Standalone::start().builder())?, 30);
    assert_eq!(ttl(Redlock::start().builder())?, 30);
    let quarantined = sentinel
        .builder()
        .restart_quarantine(true)
        .max_ttl(secs(45));
    quarantined.clone().build()?.end_quarantine()?;
    assert_eq!(ttl(quarantined)?, 45);
    Ok(())
}
