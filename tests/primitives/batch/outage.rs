use super::*;

/// The shortest TTL that is also how long an acquire retries during an outage.
const TTL: Duration = secs(5);

#[test]
fn at_the_start_still_lets_the_hosts_work_in_parallel() {
    let server = ProxiedServer::start();
    server.server.kill().unwrap();
    let retrying_hosts = Arc::new(Calls::default());
    let calls = Calls::default();
    let run_on_host = |number| {
        let retrying_hosts = retrying_hosts.clone();
        let builder = server.builder().observer(move |_| {
            retrying_hosts.record(number);
        });
        let batch = batch(&client_with_long_timeouts(builder), 9).with_retry_delays([]);
        let result = batch.run(|&item, _| {
            calls.record(item);
            eventually("all hosts are at work", || calls.in_order().len() >= 3);
            Result::<()>::Ok(())
        });
        result.unwrap();
    };
    thread::scope(|scope| {
        scope.spawn(|| for_each(0..3, run_on_host));
        eventually("every host retries", || {
            (0..3).all(|number| retrying_hosts.in_order().contains(&number))
        });
        server.server.restart().unwrap();
    });
    calls.assert_once_each(0..9);
}

#[test]
#[ignore = "long level"]
fn ends_a_call_that_has_never_reached_the_server() {
    let server = ProxiedServer::start();
    server.proxy.black_hole(true);
    let client = server.client_with_ttl(SHORT_TTL);
    let batch = thread::spawn(move || batch(&client, 1000).run(succeed));
    assert_err(join_thread(batch), Unavailable);
}

#[test]
fn uses_no_retries_of_items_that_have_not_begun() -> TestResult {
    for fault in [Action::Reject, Action::DisconnectBeforeReply] {
        let server = ProxiedServer::start();
        let outage = server.proxy.rule(is_acquire, fault, Times::N(4));
        let batch = batch(&host(&server), 3).with_retry_delays([]);
        assert_eq!(items_run_by(batch)?, [0, 1, 2]);
        assert_eq!(outage.hits(), 4);
    }
    Ok(())
}

/// The outage outlasts the TTL, so it fails a completion, and would end an ordinary acquire.
#[test]
#[ignore = "long level"]
fn in_the_middle_is_waited_out() -> TestResult {
    let server = ProxiedServer::start();
    let polled = begin_elsewhere(&server, 0);
    let client = server.client_with_ttl(secs(5));
    let proxy = server.proxy.clone();
    let has_begun = Arc::new(AtomicBool::new(false));
    let batch = thread::spawn({
        let has_begun = has_begun.clone();
        move || {
            batch(&client, 20).run(|&item, _| {
                if item == 10 && !has_begun.swap(true, Ordering::SeqCst) {
                    proxy.partition();
                }
                Result::<()>::Ok(())
            })
        }
    });
    eventually("the outage begins", || has_begun.load(Ordering::SeqCst));
    thread::sleep(secs(15));
    assert!(!batch.is_finished());
    polled.complete()?;
    server.proxy.refuse(false);
    Ok(join_thread(batch)?)
}

#[test]
fn ends_the_call_after_max_wait() {
    for requests in [is_read, is_acquire] {
        let server = ProxiedServer::start();
        server.proxy.always(requests, Action::DropRequest);
        let client = client_with_long_timeouts(server.builder().max_wait(ms(200)));
        let batch = batch(&client, 1);
        assert_err(roughly_within(ms(200), || batch.run(succeed)), Unavailable);
    }
}

/// Asserts that a batch fails after about one TTL, and returns its error.
fn give_up(client: Client) -> Error {
    let (elapsed, result) = timed(|| {
        let run = move || batch(&client, 200).with_threads(2).run(succeed);
        join_thread(thread::spawn(run))
    });
    assert!(elapsed >= TTL, "gave up after {elapsed:?}");
    // The first attempt and the last one may each take two seconds to fail.
    assert_within(elapsed, 2 * TTL, "giving up");
    result.unwrap_err()
}

#[test]
#[ignore = "long level"]
fn ends_a_call_on_a_server_that_never_grants_a_lock() {
    let (primary, replica, _) = primary_with_replica();
    wait_for_sync(&primary);
    let without_replica = ProxiedServer::start();
    let builders = [
        Client::builder().url(replica.url()),
        without_replica.builder().min_replicas(1),
    ];
    for_each(builders, |builder| {
        let client = builder.ttl(TTL).build().unwrap();
        let expected = client.job("single").run(JobRun::check).unwrap_err();
        let error = give_up(client);
        assert_eq!(error.kind(), expected.kind());
        assert_eq!(error.hint(), expected.hint());
    });
}

#[test]
#[ignore = "long level"]
fn of_one_shard_from_the_start_ends_the_call() -> TestResult {
    let cluster = ClusterFixture::start(2, 0);
    set_node_timeout(&cluster.nodes, NEVER_DOWN_MS);
    // The first item is on the healthy shard, so one reply must not count as reaching the cluster.
    let healthy = cluster.primary_of("item:0");
    cluster.nodes[1 - healthy].proxy.black_hole(true);
    let builder = Client::builder().cluster([cluster.nodes[healthy].proxy.url()]);
    assert_eq!(give_up(builder.ttl(TTL).build()?).kind(), Unavailable);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn of_writes_does_not_make_a_standby_quit() -> TestResult {
    if skip_before((7, 0), "min-replicas-to-write in scripts") {
        return Ok(());
    }
    let server = ProxiedServer::start();
    let _crashed = begin_elsewhere(&server, 0);
    let client = server.client_with_ttl(TTL);
    let standby = thread::spawn(move || items_run_by(batch(&client, 1)));
    eventually("the standby polls", || server.proxy.count(is_read) >= 5);
    let mut outage = redis::pipe();
    outage.atomic().del("{item:0}:lh:job");
    outage
        .cmd("CONFIG")
        .arg(&["SET", "min-replicas-to-write", "1"]);
    outage.exec(&mut server.connection())?;
    eventually("it tries to take over", || {
        server.proxy.count(is_acquire) > 0
    });

    thread::sleep(2 * TTL + secs(1));
    assert!(!standby.is_finished());
    server.query::<()>("CONFIG SET min-replicas-to-write 0");
    assert_eq!(join_thread(standby)?, [0]);
    Ok(())
}

/// The workers give up while the calling thread is retrying a poll.
#[test]
#[ignore = "long level"]
fn between_the_first_read_and_the_first_attempts_ends_the_call() {
    let server = ProxiedServer::start();
    let client = server.client_with_ttl(TTL);
    let batch = thread::spawn(move || {
        let begin_outage = |_| server.proxy.partition();
        batch(&client, 10).on_progress(begin_outage).run(succeed)
    });
    assert_err(join_thread(batch), Unavailable);
}
