//! Which node of a Redis Cluster a client believes, and for how long.
//!
//! The nodes of a real cluster disagree only briefly, so these tests use independent servers whose
//! proxies replace the replies to `CLUSTER`. As in a split brain, each would grant any lock.

use rstest::rstest;
use test_support::prelude::*;

use self::State::{Down, Failing, Stranger, Up};
use crate::deployment::helpers::*;

/// What a node says about its cluster.
#[derive(Clone, Copy, PartialEq)]
enum State {
    Up,
    /// The cluster is up, but a primary is suspected of having failed.
    Failing,
    Down,
    /// The node belongs to another cluster, which is up.
    Stranger,
}

fn asks_for(subcommand: &'static str) -> impl Fn(&Request) -> bool {
    move |request| request.name() == "CLUSTER" && request.contains(subcommand)
}

fn bulk(text: &str) -> String {
    format!("${}\r\n{text}", text.len())
}

/// Returns a reply to `CLUSTER SLOTS` in which one node has all slots.
fn slot_map(host: &str, port: u16, id: &str) -> Action {
    slot_map_from(0, host, port, id)
}

/// Like [`slot_map`], but the slots before `first` have no primary.
fn slot_map_from(first: u16, host: &str, port: u16, id: &str) -> Action {
    let node = format!("*3\r\n{}\r\n:{port}\r\n{}", bulk(host), bulk(id));
    reply_with(&format!("*1\r\n*3\r\n:{first}\r\n:{}\r\n{node}", SLOTS - 1))
}

/// Makes `node` announce `primary`, once all earlier announcements have been removed.
fn announce(node: &ProxiedServer, primary: &ProxiedServer) -> RuleHandle {
    let map = slot_map("127.0.0.1", primary.proxy.port(), "ours");
    node.proxy.always(asks_for("SLOTS"), map)
}

/// Makes `node` announce itself as the primary, and report `state` and `epoch`.
fn report(node: &ProxiedServer, state: State, epoch: u64) -> [RuleHandle; 2] {
    let id = if state == Stranger { "theirs" } else { "ours" };
    let status = if state == Down { "fail" } else { "ok" };
    let slots_ok = if state == Failing { 0 } else { SLOTS };
    let map = slot_map("127.0.0.1", node.proxy.port(), id);
    let info = bulk(&format!(
        "cluster_state:{status}\r\ncluster_slots_assigned:{SLOTS}\r\n\
         cluster_slots_ok:{slots_ok}\r\ncluster_current_epoch:{epoch}\r\n"
    ));
    [
        node.proxy.always(asks_for("SLOTS"), map),
        node.proxy.always(asks_for("INFO"), reply_with(&info)),
    ]
}

fn start<const N: usize>() -> [ProxiedServer; N] {
    [(); N].map(|()| ProxiedServer::start())
}

fn client_of<'a>(seeds: impl IntoIterator<Item = &'a ProxiedServer>) -> Client {
    let urls = seeds.into_iter().map(|seed| seed.proxy.url());
    client_with_long_timeouts(Client::builder().cluster(urls))
}

/// Listing always refreshes the slot map.
fn refresh(client: &Client) -> leasehold::Result<()> {
    client.list("*").map(drop)
}

fn hold_lock(node: &ProxiedServer) -> leasehold::Result<leasehold::MutexGuard> {
    client_with_long_timeouts(node.builder())
        .mutex("job")
        .lock()
}

#[track_caller]
fn assert_locks_on(client: &Client, primary: &ProxiedServer) -> TestResult {
    let guard = client.mutex("job").try_lock()?;
    assert!(primary.exists("job"), "another node granted the lock");
    Ok(guard.unlock()?)
}

/// These servers run in cluster mode, so that the epochs come from real replies.
#[test]
fn primary_that_wakes_up_with_an_old_epoch_does_not_grant_a_held_lock() -> TestResult {
    let clusters = [(); 2].map(|()| Cluster::start());
    let [old, new] = clusters.each_ref().map(Cluster::node);
    announce(old, old);
    announce(new, new);
    old.server.pause()?;
    new.query::<()>("CLUSTER BUMPEPOCH");
    let client = client_of([new, old]);
    let _guard = client_of([new]).mutex("job").lock()?;
    assert_fails(probe(&client, "job"), ErrorKind::WouldBlock);

    old.server.resume()?;
    // After a failure, the client asks the other node first.
    new.proxy.always(named("PING"), Action::Reject);
    drop(client.ping());
    eventually("the old primary is asked", || {
        old.proxy.count(asks_for("SLOTS")) > 0
    });
    assert_fails(probe(&client, "job"), ErrorKind::WouldBlock);
    Ok(())
}

/// The client knows epoch 5, and then each seed claims to be the primary.
#[rstest]
#[case::current_over_behind(&[(Up, 4), (Up, 4), (Up, 4), (Up, 5)], 3)]
#[ignore = "long level"]
#[case::up_over_two_that_are_down(&[(Down, 5), (Down, 5), (Up, 5)], 2)]
#[ignore = "long level"]
#[case::up_over_outdated_witnesses(&[(Down, 4), (Down, 4), (Down, 4), (Up, 5)], 3)]
#[ignore = "long level"]
#[case::behind_over_down(&[(Down, 9), (Up, 4)], 1)]
#[ignore = "long level"]
#[case::highest_epoch(&[(Down, 6), (Down, 8), (Down, 7)], 1)]
#[ignore = "long level"]
#[case::ours_over_strangers(&[(Stranger, 9), (Down, 4), (Stranger, 9)], 1)]
fn client_believes_the_best_report(
    #[case] reports: &[(State, u64)],
    #[case] best: usize,
) -> TestResult {
    let nodes: Vec<_> = reports.iter().map(|_| ProxiedServer::start()).collect();
    let earlier: Vec<_> = nodes.iter().flat_map(|node| report(node, Up, 5)).collect();
    let client = client_of(&nodes);
    refresh(&client)?;

    for (node, &(state, epoch)) in nodes.iter().zip(reports) {
        report(node, state, epoch);
    }
    earlier.iter().for_each(RuleHandle::remove);
    // Only the first refresh counts, because the next one could correct its choice.
    let _guard = hold_lock(&nodes[best])?;
    assert_eq!(client.list("*")?.len(), 1);
    Ok(())
}

#[test]
fn stranger_that_is_listed_twice_is_not_a_majority_of_the_seeds() -> TestResult {
    let [reused, dead] = &start();
    dead.proxy.partition();
    let earlier = announce(reused, reused);
    let client = client_of([reused, reused, dead]);
    refresh(&client)?;

    earlier.remove();
    report(reused, Stranger, 1);
    assert_fails(refresh(&client), ErrorKind::Unavailable);
    Ok(())
}

#[rstest]
#[case::old(Up, ms(600))]
#[case::cluster_down(Down, ms(0))]
#[case::primary_failing(Failing, ms(0))]
fn acquire_does_not_rely_on_a_doubtful_map(
    #[case] state: State,
    #[case] age: Duration,
) -> TestResult {
    let [old, new] = &start();
    let earlier = report(old, state, 1);
    let client = client_of([old]);
    refresh(&client)?;

    thread::sleep(age);
    earlier.iter().for_each(RuleHandle::remove);
    announce(old, new);
    assert_locks_on(&client, new)
}

#[rstest]
#[case::failure(Action::Reject)]
#[case::late_reply(Action::DelayReply(ms(1100)))]
fn acquire_does_not_rely_on_a_doubtful_primary(#[case] action: Action) -> TestResult {
    let [old, new] = &start();
    let earlier = announce(old, old);
    let client = client_of([old]);
    client.ping()?;

    // Until the next announcement, no refresh can confirm the old primary.
    earlier.remove();
    old.proxy.always(named("PING"), action);
    drop(client.ping());
    announce(old, new);
    assert_locks_on(&client, new)
}

#[test]
fn source_of_a_map_that_leads_to_a_failure_is_passed_over() -> TestResult {
    let [stale, old, new] = &start();
    announce(stale, old);
    announce(new, new);
    old.proxy.partition();
    let client = client_of([stale, new]);
    eventually("the client finds the primary", || client.ping().is_ok());
    Ok(())
}

#[test]
fn call_does_not_rely_on_a_refresh_that_began_before_it() -> TestResult {
    let [old, new] = &start();
    let _guard = hold_lock(new)?;
    let earlier = announce(old, old);
    let (reached, has_reached) = crossbeam_channel::unbounded();
    let (resume, may_resume) = crossbeam_channel::unbounded::<()>();
    // Holds a refresh that already has its answer, until `resume` is dropped.
    let hold = move |host: &str, port| {
        let _ = reached.send(());
        let _ = may_resume.recv();
        (host.to_owned(), port)
    };
    let builder = Client::builder().cluster([old.proxy.url()]);
    let client = client_with_long_timeouts(builder.address_mapping(hold));
    let list = |client: Client| Caller::spawn(move || client.list("*"));
    let first = list(client.clone());
    has_reached.recv_timeout(TIMEOUT)?;

    earlier.remove();
    announce(old, new);
    announce(new, new);
    let second = list(client);
    // The first thing that the call waits for is the running refresh.
    second.wait_until_blocked();
    drop(resume);
    join_thread(first.thread)?;
    assert_eq!(join_thread(second.thread)?.len(), 1);
    Ok(())
}

/// The node learns of a failover just before it reports its epoch.
#[test]
fn slot_map_is_at_least_as_recent_as_its_epoch() -> TestResult {
    let [old, new] = &start();
    let has_learned = AtomicBool::new(false);
    let is_early = move |request: &Request| {
        has_learned.fetch_or(asks_for("INFO")(request), Ordering::SeqCst);
        asks_for("SLOTS")(request) && !has_learned.load(Ordering::SeqCst)
    };
    let outdated = slot_map("127.0.0.1", old.proxy.port(), "ours");
    old.proxy.once(is_early, outdated);
    announce(old, new);
    assert_locks_on(&client_of([old]), new)
}

/// Behind a load balancer, another connection may lead to a node that has joined the cluster.
#[test]
fn empty_slot_map_is_requested_again_on_a_new_connection() -> TestResult {
    let [seed, primary] = &start();
    seed.proxy.once(asks_for("SLOTS"), reply_with("*0"));
    announce(seed, primary);
    assert_locks_on(&client_of([seed]), primary)?;
    assert!(seed.proxy.connections_total() > 1);
    Ok(())
}

#[test]
fn slot_is_unavailable_only_until_it_has_a_primary() -> TestResult {
    let node = &ProxiedServer::start();
    let partial = slot_map_from(SLOTS - 1, "127.0.0.1", node.proxy.port(), "ours");
    let earlier = node.proxy.always(asks_for("SLOTS"), partial);
    let client = client_of([node]);
    assert_fails(probe(&client, "job"), ErrorKind::Unavailable);

    announce(node, node);
    earlier.remove();
    assert_locks_on(&client, node)
}

#[test]
fn primary_without_a_host_is_on_the_host_that_announced_it() -> TestResult {
    let [seed, primary] = &start();
    let map = slot_map("", primary.proxy.port(), "ours");
    seed.proxy.always(asks_for("SLOTS"), map);
    assert_locks_on(&client_of([seed]), primary)
}

#[rstest]
#[case::unknown_host("?", 1)]
#[case::unknown_port("127.0.0.1", 0)]
fn map_without_a_usable_address_does_not_prevent_a_release(
    #[case] host: &str,
    #[case] port: u16,
) -> TestResult {
    let node = &ProxiedServer::start();
    let earlier = announce(node, node);
    let client = client_of([node]);
    let guard = client.mutex("job").lock()?;

    node.proxy
        .always(asks_for("SLOTS"), slot_map(host, port, "ours"));
    earlier.remove();
    let error = assert_fails(refresh(&client), ErrorKind::Unavailable);
    assert_contains(error, "no usable address");
    guard.unlock()?;
    assert!(!node.exists("job"));
    Ok(())
}
