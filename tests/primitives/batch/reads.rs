//! The pipelined reads of a batch. `list` and `status` use the same kind of pipeline.

use leasehold::__private::statuses;

use super::*;

/// The default timeouts for connecting and for one round trip, which together limit a request.
const REQUEST_LIMIT: Duration = secs(4);

/// One of the batches asks for the slot map, and the other finds that request under way.
#[test]
#[ignore = "long level"]
fn of_a_new_cluster_client_do_not_wait_for_each_other() -> TestResult {
    let cluster = Cluster::start();
    let proxy = cluster.proxy();
    proxy.once(named("CLUSTER"), Action::DelayReply(ms(200)));
    let withheld = proxy.always(is_read, Action::WithholdReply);
    let client = host(&cluster);
    let batches = [client.clone(), client]
        .map(|client| thread::spawn(move || batch(&client, 20).run(succeed)));
    eventually("all are in flight", || proxy.count(is_read) == 2 * 20);
    withheld.remove();
    Ok(batches.into_iter().try_for_each(join_thread)?)
}

#[test]
#[ignore = "long level"]
fn may_together_take_longer_than_a_timeout() -> TestResult {
    let server = ProxiedServer::start();
    batch(&host(&server), 100).run(succeed)?;
    // These delays add up, as the transfer times do on a slow link.
    let slow_link = Action::DelayReply(REQUEST_LIMIT / 80);
    let is_pipelined = |request: &Request| is_read(request) || is_poll(request);
    server.proxy.always(is_pipelined, slow_link);
    let client = server.client();
    let start = Instant::now();
    join_thread(thread::spawn(move || batch(&client, 100).run(succeed)))?;
    // It reads every item at the start, and again in its final check.
    assert!(start.elapsed() > 2 * REQUEST_LIMIT);
    Ok(())
}

/// An answer from this far away is already too old for the next request.
#[test]
fn share_one_answer_from_a_distant_sentinel() -> TestResult {
    let server = ProxiedServer::start();
    batch(&host(&server), 10).run(succeed)?;
    let sentinel = start_sentinel(server.server.port(), 1, NEVER_DOWN_MS);
    let link = Proxy::to(&sentinel);
    let questions = link.always(
        |request| request.contains("GET-MASTER"),
        Action::DelayReply(ms(600)),
    );
    let builder = Client::builder().sentinel(SERVICE_NAME, [link.url()]);
    batch(&client_with_long_timeouts(builder), 10).run(succeed)?;
    // One for the first read, and one for the final check.
    assert_eq!(questions.hits(), 2);
    Ok(())
}

fn freeze_during_each_pipeline(servers: impl Topology) -> TestResult {
    batch(&host(&servers), 20).run(succeed)?;
    // `list` asks only about the locks that may be in use.
    let _guard = servers.direct_client().mutex("held").lock()?;
    let token = CancellationToken::new();
    let client = servers.builder().cancelled_by(&token).build()?;
    let is_pipelined = |request: &Request| is_read(request) || is_admin(request);
    let freeze = servers.proxy().always(is_pipelined, Action::DropRequest);
    assert_err(within(REQUEST_LIMIT, || client.list("*")), Unavailable);
    let jobs = client.jobs("*")?;
    // Like `leasehold status`, this stops at the first error.
    let status = || statuses(&client, &jobs)?.collect::<Result<Vec<_>>>();
    assert_err(within(REQUEST_LIMIT, status), Unavailable);

    let earlier_hits = freeze.hits();
    let batch = thread::spawn(move || batch(&client, 20).run(succeed));
    assert!(freeze.wait_hits(earlier_hits + 1, TIMEOUT));
    token.cancel();
    assert_err(within(REQUEST_LIMIT, || join_thread(batch)), Cancelled);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn share_one_timeout_on_a_frozen_server() -> TestResult {
    freeze_during_each_pipeline(ProxiedServer::start())?;
    freeze_during_each_pipeline(Cluster::start())
}

#[test]
#[ignore = "long level"]
fn of_a_waiting_host_do_not_flood_the_server() {
    const BUSY: usize = 400;
    let server = ProxiedServer::start();
    let mut connection = server.connection();
    for item in 0..BUSY {
        set_foreign_lock(&mut connection, &format!("{{item:{item}}}:lh:job"), HOUR);
    }
    let client = client_with_long_timeouts(server.builder().max_wait(secs(10)));
    let (elapsed, result) = timed(|| batch(&client, BUSY).run(succeed));
    assert_err(result, TimedOut);
    // The first five polls come sooner, in case the other hosts are about to finish.
    let limit = 5 * BUSY + 100 * elapsed.as_secs() as usize;
    let scripts = server.proxy.count(named("EVALSHA"));
    assert!(scripts <= 2 * BUSY, "{scripts} scripts");
    // Reading an item takes two plain commands, one for its completion and one for its lock.
    let reads = server.proxy.count(is_poll) / 2;
    assert!(
        (2 * BUSY..=limit).contains(&reads),
        "{reads} reads in {elapsed:?}"
    );
}
