//! Which requests wait for how many replicas, and when a reply that they lack counts.

use leasehold::Error;
use rstest::rstest;
use test_support::prelude::*;

use crate::deployment::helpers::*;

/// A primary behind a proxy, its replica, and three sentinels that never fail over by themselves.
struct Deployment {
    proxy: Proxy,
    fixture: SentinelFixture,
}

impl Deployment {
    fn start() -> Self {
        let fixture = SentinelFixture::start();
        // A script that has to be resent would wait twice.
        load_scripts(&mut fixture.connection(), &["mutex/", "permits/", "job/"]);
        Self {
            proxy: Proxy::to(&fixture.servers[0]),
            fixture,
        }
    }

    fn primary(&self) -> &Server {
        &self.fixture.servers[0]
    }

    fn replica(&self) -> &Server {
        &self.fixture.servers[1]
    }

    fn builder(&self) -> ClientBuilder {
        let port = self.proxy.port();
        let builder = self.fixture.builder();
        builder.address_mapping(move |host, _| (host.to_owned(), port))
    }

    /// Returns a client that has already locked.
    fn client(&self) -> Client {
        let client = client_with_long_timeouts(self.builder());
        probe(&client, "warm").unwrap();
        self.proxy.reset_counts();
        client
    }

    /// Returns how many times a caller has waited for the replica.
    fn waits(&self) -> usize {
        self.proxy.count(is_callers_wait)
    }

    fn forbid_listing_replicas(&self) {
        for proxy in &self.fixture.proxies {
            let denial = reply_with("-NOPERM this user has no permissions to run this command");
            proxy.always(|request| request.contains("REPLICAS"), denial);
        }
    }
}

fn is_callers_wait(request: &Request) -> bool {
    request.name() == "WAIT" && request.args[1] == b"1" && !is_probe(request)
}

/// Whether this is the `WAIT` of a whole second that follows a shortfall.
fn is_probe(request: &Request) -> bool {
    request.name() == "WAIT" && request.args[2] == b"1000"
}

fn commit(guard: &leasehold::MutexGuard) -> leasehold::Result<()> {
    guard.transaction(redis::pipe().set("data", 1))
}

#[test]
fn only_what_a_caller_relies_on_and_the_last_release_wait() -> TestResult {
    let servers = Deployment::start();
    let client = servers.client();
    let mutex = client.mutex("fixed").with_options(fixed_lease(secs(600)));
    let guard = mutex.lock()?;
    assert_eq!(servers.waits(), 1);
    guard.lease().extend(secs(900))?;
    assert_eq!(servers.waits(), 2);
    commit(&guard)?;
    assert_eq!(servers.waits(), 3);
    let reader = client
        .rw_lock("rw")
        .with_ttl(secs(3))
        .write()?
        .downgrade()?;
    assert_eq!(servers.waits(), 5);
    wait_for_renewals(&client, 1);
    drop(reader);
    assert_eq!(servers.waits(), 5);
    client.job("job").run(|_| Ok::<_, Error>(()))?;
    assert_eq!(servers.waits(), 7);
    guard.unlock()?;
    assert_eq!(servers.waits(), 8);
    Ok(())
}

/// Otherwise, each round would need a probe.
#[test]
fn last_release_settles_the_earlier_ones() -> TestResult {
    let servers = Deployment::start();
    let client = servers.client();
    repeat_if_missed("both releases precede the worker's review", || {
        let guards = ["a", "b"].map(|name| client.mutex(name).lock().unwrap());
        let probes = servers.proxy.count(is_probe);
        let start = Instant::now();
        drop(guards);
        assert!(client.flush(TIMEOUT));
        (start.elapsed() < ms(400)).then(|| assert_eq!(servers.proxy.count(is_probe), probes))
    });
    Ok(())
}

#[test]
fn wait_shares_the_round_trip_of_its_write() -> TestResult {
    let servers = Deployment::start();
    let mutex = servers.client().mutex("job");
    let withheld = servers.proxy.always(is_acquire, Action::WithholdReply);
    let caller = thread::spawn(move || mutex.lock().map(drop));
    eventually("WAIT is sent before the reply arrives", || {
        servers.waits() == 1
    });
    withheld.remove();
    Ok(join_thread(caller)?)
}

#[test]
fn poll_that_is_granted_needs_no_further_request() -> TestResult {
    let servers = Deployment::start();
    let mutex = servers.client().mutex("job");
    set_foreign_lock(&mut servers.primary().connection(), "job", secs(3600));
    let waiter = thread::spawn(move || mutex.lock().map(|guard| guard.into_sendable()));
    eventually("the waiter polls", || servers.proxy.count(is_acquire) >= 3);
    servers.primary().query::<()>("DEL job");
    let _guard = join_thread(waiter)?;
    assert_eq!(servers.waits(), servers.proxy.count(is_acquire));
    assert_eq!(servers.proxy.count(is_renewal), 0);
    Ok(())
}

#[test]
fn renewals_and_releases_do_not_queue_behind_a_wait() -> TestResult {
    let servers = Deployment::start();
    let client = client_with_long_timeouts(servers.builder().pool_size(1));
    let held = client.mutex("held").with_ttl(secs(3)).lock()?;
    let withheld = servers.proxy.always(is_callers_wait, Action::WithholdReply);
    // The first takes the pooled connection, and the second the multiplexer's.
    let callers = [1, 2].map(|number| {
        let mutex = client.mutex(number.to_string());
        let caller = thread::spawn(move || mutex.lock().map(drop));
        assert!(withheld.wait_hits(number, TIMEOUT));
        caller
    });
    wait_for_renewals(&client, 1);
    assert_confirmed(&client, || held.unlock());
    assert!(!callers.iter().any(|caller| caller.is_finished()));
    withheld.remove();
    Ok(callers.into_iter().try_for_each(join_thread)?)
}

#[rstest]
fn either_list_of_replicas_is_enough(#[values(false, true)] only_announced: bool) -> TestResult {
    let servers = Deployment::start();
    if only_announced {
        let denial = reply_with("-NOPERM this user has no permissions to run the 'info' command");
        servers.proxy.always(named("INFO"), denial);
    } else {
        servers.forbid_listing_replicas();
    }
    let _guard = servers.client().mutex("job").lock()?;
    assert_eq!(servers.waits(), 1);
    Ok(())
}

#[rstest]
#[case::forbidden(reply_with("-NOPERM this user has no permissions to run the 'wait' command"))]
#[case::unknown(reply_with("-ERR unsupported command 'WAIT'"))]
#[case::hangup(Action::DisconnectBeforeRequest)]
fn client_continues_without_wait(#[case] action: Action) -> TestResult {
    let servers = Deployment::start();
    servers.proxy.always(named("WAIT"), action);
    servers
        .proxy
        .always(named("HELLO"), Action::DisconnectBeforeRequest);
    let client = client_with_long_timeouts(servers.builder());
    commit(&client.mutex("job").try_lock()?)?;
    assert_eq!(servers.waits(), 0);
    Ok(())
}

#[test]
fn client_continues_once_wait_is_forbidden() -> TestResult {
    let servers = Deployment::start();
    let client = servers.client();
    servers.primary().query::<()>("ACL SETUSER default -wait");
    commit(&client.mutex("job").try_lock()?)?;
    let findings = format!("{:?}", client.doctor()?);
    assert_contains(findings, "grant +wait");
    Ok(())
}

#[test]
#[ignore = "long level"]
fn held_grant_outlasts_its_ttl_and_is_renewed_at_the_end() -> TestResult {
    let servers = Deployment::start();
    let client = servers.client();
    servers.replica().kill()?;
    let mutex = client.mutex("job").with_options(fixed_lease(ms(2900)));
    let (elapsed, guard) = timed(|| mutex.lock());
    let guard = guard?;
    assert!(elapsed >= secs(3), "{elapsed:?}");
    assert_eq!(*guard.predecessor(), Predecessor::Clean);
    let last = servers
        .proxy
        .commands()
        .into_iter()
        .rfind(|request| request.script().is_some());
    assert!(is_renewal(&last.unwrap()));
    Ok(guard.lease().verify()?)
}

/// A second replica stays away, because the probe for it shows that the first has been noticed.
#[test]
#[ignore = "long level"]
fn replica_is_expected_again_once_it_has_caught_up() -> TestResult {
    let servers = Deployment::start();
    let spare = servers.fixture.add_spare_replica();
    let client = servers.client();
    spare.pause()?;
    servers.replica().pause()?;
    probe(&client, "job")?;
    servers.proxy.reset_counts();
    probe(&client, "job")?;
    let waits = |request: &Request| request.name() == "WAIT" && !is_probe(request);
    assert_eq!(servers.proxy.count(waits), 0);

    servers.replica().resume()?;
    let wants_two = |request: &Request| is_probe(request) && request.args[1] == b"2";
    eventually("the idle client notices", || {
        servers.proxy.count(wants_two) > 0
    });
    let _guard = client.mutex("job").lock()?;
    assert_eq!(servers.waits(), 1);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn client_that_is_only_refused_stops_waiting_too() -> TestResult {
    let servers = Deployment::start();
    let client = servers.client();
    set_foreign_lock(&mut servers.primary().connection(), "job", secs(3600));
    // The server may know that a refusal has written nothing, and then does not wait anyway.
    servers.proxy.always(is_callers_wait, reply_with(":0"));
    servers.replica().kill()?;
    eventually("a refusal comes without a WAIT", || {
        let before = servers.waits();
        assert_fails(probe(&client, "job"), ErrorKind::WouldBlock);
        servers.waits() == before
    });
    Ok(())
}

/// The sentinels still name the primary, and will later promote the replica that lacks the commit.
#[test]
fn commit_is_not_confirmed_if_the_primary_dies_during_the_hold() -> TestResult {
    let servers = Deployment::start();
    let guard = servers.client().mutex("job").lock()?;
    servers.replica().pause()?;
    let has_probed = Arc::new(AtomicBool::new(false));
    let is_ping_after_probe = move |request: &Request| {
        has_probed.fetch_or(is_probe(request), Ordering::SeqCst) && request.name() == "PING"
    };
    let death = servers
        .proxy
        .always(is_ping_after_probe, Action::DisconnectBeforeRequest);
    assert_fails(commit(&guard), ErrorKind::Indeterminate);
    assert!(death.hits() > 0 && guard.check().is_err());
    Ok(())
}

/// A change of the address mapping stands in for a failover that is announced only after the probe.
#[test]
fn commit_is_held_until_a_failover_would_be_known() {
    let result = repeat_if_stalled(ms(500), || {
        let servers = Deployment::start();
        let ports = [servers.proxy.port(), servers.primary().port()];
        let is_known = Arc::new(AtomicBool::new(false));
        let mapping = {
            let is_known = is_known.clone();
            move |host: &str, _| {
                let port = ports[usize::from(is_known.load(Ordering::SeqCst))];
                (host.to_owned(), port)
            }
        };
        let client = client_with_long_timeouts(servers.fixture.builder().address_mapping(mapping));
        let guard = client.mutex("job").lock().unwrap();
        servers.replica().pause().unwrap();
        let has_probed = AtomicBool::new(false);
        // A `PING` follows each question to the sentinels.
        let announce = move |request: &Request| {
            if has_probed.fetch_or(is_probe(request), Ordering::SeqCst) && request.name() == "PING"
            {
                is_known.store(true, Ordering::SeqCst);
            }
            false
        };
        servers.proxy.always(announce, Action::Ignore);
        commit(&guard)
    });
    assert_fails(result, ErrorKind::Indeterminate);
}

/// The probe's key belongs to whichever caller came first, so its slot can move at any time.
#[test]
fn redirect_of_the_probe_does_not_repeat_a_commit() -> TestResult {
    let cluster = ClusterFixture::start(1, 1);
    let [primary, replica] = &cluster.nodes[..] else {
        unreachable!()
    };
    let port = primary.proxy.port();
    let direct = primary.server.port();
    let mapping = move |host: &str, to| (host.to_owned(), if to == direct { port } else { to });
    let builder = Client::builder().cluster([primary.proxy.url()]);
    let client = client_with_long_timeouts(builder.address_mapping(mapping));
    let guard = client.mutex("{job}").lock()?;
    replica.server.pause()?;
    let moved = reply_with(&format!(
        "-MOVED {} 127.0.0.1:{direct}",
        cluster.slot("job")
    ));
    let redirect = primary.proxy.once(
        |request: &Request| request.name() == "EVAL" && request.contains("probe"),
        moved,
    );
    let result = guard.transaction::<()>(redis::pipe().incr("{job}:count", 1));
    assert_eq!(redirect.hits(), 1);
    assert_eq!(primary.query::<u32>("GET {job}:count"), 1);
    assert_fails(result, ErrorKind::Indeterminate);
    Ok(())
}

#[test]
fn set_shares_one_wait_and_its_round_trip() -> TestResult {
    let servers = Deployment::start();
    let set = servers.client().multi_mutex((0..64).map(|i| i.to_string()));
    let withheld = servers.proxy.always(is_acquire, Action::WithholdReply);
    let caller = thread::spawn(move || set.lock().map(drop));
    eventually("everything is sent before a reply arrives", || {
        servers.proxy.count(is_acquire) == 64 && servers.waits() == 1
    });
    withheld.remove();
    join_thread(caller)?;
    assert_eq!(servers.waits(), 2, "the releases share one too");
    Ok(())
}

/// The address mapping stands in for a failover, to a primary that has all of the first attempts.
#[test]
fn failover_in_the_middle_of_a_set_leaves_nothing_held() -> TestResult {
    let servers = Deployment::start();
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

/// The holders that an old primary names may never have been told of their grants.
#[test]
fn refusal_during_a_shortfall_does_not_block_the_lock_on_the_next_primary() -> TestResult {
    let servers = Deployment::start();
    let client = servers.client();
    let other = servers
        .primary()
        .client()
        .semaphore("job", 2)
        .with_ttl(secs(3600));
    let _unconfirmed = [other.acquire()?, other.acquire()?];
    servers.proxy.always(is_callers_wait, reply_with(":0"));
    let verdict = servers.proxy.always(is_probe, Action::WithholdReply);
    let semaphore = client.semaphore("job", 2);
    let waiter = thread::spawn(move || semaphore.acquire().map(drop));
    let is_attempt = |request: &Request| request.runs("permits/acquire");
    eventually("the waiter polls", || servers.proxy.count(is_attempt) >= 2);
    servers.primary().query::<()>("FLUSHALL");
    eventually("the waiter has tried again", || {
        servers.primary().query::<u32>("EXISTS {job}:lh:sem:record") == 1
    });
    verdict.remove();
    Ok(join_thread(waiter)?)
}

#[rstest]
#[case::unblocked(reply_with("-UNBLOCKED force unblock from blocking operation"))]
#[case::disconnected(Action::DisconnectBeforeReply)]
fn only_an_integer_is_a_shortfall(#[case] action: Action) -> TestResult {
    let servers = Deployment::start();
    let guard = servers.client().mutex("job").lock()?;
    servers.proxy.once(is_callers_wait, action);
    assert_fails(commit(&guard), ErrorKind::Indeterminate);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn hold_continues_while_a_sentinel_flags_a_promotion() -> TestResult {
    let servers = Deployment::start();
    let client = servers.client();
    servers.replica().pause()?;
    let promoted = "*1\r\n*6\r\n+ip\r\n+::1\r\n+port\r\n+1\r\n+flags\r\n+slave,promoted";
    let leader = &servers.fixture.proxies[0];
    let flag = leader.always(|request| request.contains("REPLICAS"), reply_with(promoted));
    let caller = thread::spawn(move || client.job("job").run(|_| Ok::<_, Error>(())));
    // A hold pings four times a second, and normally lasts for two seconds.
    eventually("the hold has been prolonged", || {
        assert!(!caller.is_finished());
        servers.proxy.count(named("PING")) > 20
    });
    flag.remove();
    join_thread(caller)?;
    Ok(())
}

#[rstest]
#[ignore = "long level"]
#[case::enough(1, None)]
#[ignore = "long level"]
#[case::too_few(2, Some(ErrorKind::Replication))]
fn minimum_decides_whether_a_shortfall_fails(
    #[case] minimum: u32,
    #[case] error: Option<ErrorKind>,
) -> TestResult {
    let servers = Deployment::start();
    let spare = servers.fixture.add_spare_replica();
    wait_for_replicas(servers.primary(), 2);
    let client = servers.builder().min_replicas(minimum).build()?;
    spare.kill()?;
    let result = client.mutex("job").try_lock_for(secs(8));
    assert_eq!(result.err().map(|error| error.kind()), error);
    Ok(())
}

#[test]
fn doctor_notes_a_distant_replica() -> TestResult {
    let servers = Deployment::start();
    servers
        .proxy
        .always(named("WAIT"), Action::DelayReply(ms(300)));
    let findings = format!("{:?}", servers.client().doctor()?);
    assert_contains(&findings, "has a distant replica, which adds a median of");
    assert!(!findings.contains("min_replicas(0)"), "{findings}");
    Ok(())
}

#[test]
fn writable_replica_grants_no_lock() -> TestResult {
    let servers = Deployment::start();
    servers
        .replica()
        .query::<()>("CONFIG SET replica-read-only no");
    let port = servers.replica().port();
    let builder = servers.fixture.builder().min_replicas(0);
    let client = builder
        .address_mapping(move |host, _| (host.to_owned(), port))
        .build()?;
    let error = assert_fails(probe(&client, "job"), ErrorKind::Unavailable);
    assert_contains(error, "its role is replica");
    Ok(())
}

/// The address mapping stands in for a failover, because it changes the primary's address too.
#[test]
fn renewal_is_abandoned_when_the_primary_changes() -> TestResult {
    let servers = Deployment::start();
    let ports = [servers.proxy.port(), servers.primary().port()];
    let index = Arc::new(AtomicUsize::new(0));
    let mapping = {
        let index = index.clone();
        move |host: &str, _| (host.to_owned(), ports[index.load(Ordering::SeqCst)])
    };
    let builder = servers.fixture.builder().address_mapping(mapping);
    let client = client_with_long_timeouts(builder.min_replicas(0));
    let mutex = client.mutex("job").with_options(fixed_lease(secs(600)));
    let guard = mutex.lock()?;
    let silence = servers.proxy.always(is_renewal, Action::DropRequest);
    let lease = guard.lease().clone();
    let renewal = thread::spawn(move || lease.extend(secs(900)));
    assert!(silence.wait_hit(TIMEOUT));
    index.store(1, Ordering::SeqCst);
    Ok(join_thread(renewal)?)
}

/// A standalone client would pause for ten seconds each time.
#[test]
#[ignore = "long level"]
fn failed_renewal_is_retried_every_second() -> TestResult {
    let servers = Sentinel::start();
    let ttl = secs(3600);
    let client = servers.builder().ttl(ttl).build()?;
    let failures = servers.proxy().always(is_renewal, loading_error());
    servers.node().suspend_during(is_acquire, &client, ttl / 2);
    let _guard = client.mutex("job").lock()?;
    assert!(failures.wait_hits(5, TIMEOUT));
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

#[test]
fn cluster_without_host_names_gets_a_hint() -> TestResult {
    if skip_before((7, 0), "host names in a cluster") {
        return Ok(());
    }
    let cluster = Cluster::start();
    cluster
        .node()
        .query::<()>("CONFIG SET cluster-preferred-endpoint-type hostname");
    let error = assert_fails(
        probe(&cluster.builder().build()?, "job"),
        ErrorKind::Unavailable,
    );
    assert_contains(error.hint().unwrap(), "cluster-announce-hostname");
    Ok(())
}
