//! How many members a new caller of `lock_any` tries before it queues for the gate.
//!
//! `protocol/mutex.rs` tests the exact ages. These tests store the gate while the caller's look is
//! in flight, so that on any machine, a new lease is younger than one round trip.

use std::collections::BTreeSet;

use crate::helpers::*;

const MEMBERS: usize = 12;
const OWNER: &str = "0123456789abcdef0123456789abcdef";

/// Makes a node's gate, whose key is the second argument, look a certain way.
type Arrange = fn(&mut Connection, &str);

fn idle(_: &mut Connection, _: &str) {}

fn foreign(connection: &mut Connection, gate: &str) {
    set_foreign_lock(connection, gate, HOUR);
}

fn new_reservation(connection: &mut Connection, gate: &str) {
    let value = format!("reserved {OWNER}");
    let set = redis::Cmd::pset_ex(gate, value, 3000);
    set.exec(connection).unwrap();
}

fn new_grant(connection: &mut Connection, gate: &str) {
    let now = server_time(connection);
    store_grant(connection, gate, now, 2 * HOUR);
}

fn old_grant_that_has_just_been_renewed(connection: &mut Connection, gate: &str) {
    let now = server_time(connection);
    store_grant(connection, gate, now - HOUR, 2 * HOUR);
}

fn old_grant_whose_token_is_ahead(connection: &mut Connection, gate: &str) {
    let now = server_time(connection);
    store_grant(connection, gate, now + HOUR, HOUR);
}

fn waiter_without_a_lease(connection: &mut Connection, gate: &str) {
    let polled = (server_time(connection) + HOUR).as_millis();
    let entry = format!("polled={polled} channel=none");
    let mut join = redis::pipe();
    join.zadd(format!("{gate}:queue"), OWNER, 0);
    join.hset(format!("{gate}:waiters"), OWNER, entry);
    join.exec(connection).unwrap();
}

/// Stores a holder with a TTL of two hours, of which `left` remains.
fn store_grant(connection: &mut Connection, gate: &str, token: Duration, left: Duration) {
    let holder = format!("owner={OWNER} ttl={}", (2 * HOUR).as_millis());
    let mut grant = redis::pipe();
    grant.set_ex(gate, OWNER, left.as_secs());
    grant.hset(format!("{gate}:record"), "holder", holder);
    grant.hset(format!("{gate}:record"), "fencing", token.as_micros());
    grant.exec(connection).unwrap();
}

fn server_time(connection: &mut Connection) -> Duration {
    let (seconds, micros) = query(connection, "TIME");
    secs(seconds) + Duration::from_micros(micros)
}

/// Arranges the gate just before `node` runs the look, and delays the reply by `delay`.
fn on_look(node: &ProxiedServer, arrange: Arrange, delay: Duration) {
    let server = node.server.clone();
    let hook = move |request: &Request| {
        let is_look = request.runs("inspect");
        if is_look {
            let gate = str::from_utf8(&request.keys()[0]).unwrap();
            arrange(&mut server.connection(), gate);
        }
        is_look
    };
    node.proxy.once(hook, Action::DelayReply(delay));
}

/// Returns how many members of a full set a caller tries before it first asks for the gate.
fn count_tries(builder: ClientBuilder, nodes: &[ProxiedServer]) -> usize {
    count_tries_of(&client_with_long_timeouts(builder), nodes)
}

fn count_tries_of(client: &Client, nodes: &[ProxiedServer]) -> usize {
    let names: Vec<_> = (0..MEMBERS).map(|n| format!("gpu:{n}")).collect();
    for node in nodes {
        let mut connection = node.connection();
        for name in &names {
            set_foreign_lock(&mut connection, name, HOUR);
        }
    }
    let set = client.multi_mutex(names);
    let stop = CancellationToken::new();
    let wait = Wait::forever().cancelled_by(&stop);
    let caller = thread::spawn(move || error_kind(set.lock_any_with(wait)));

    let proxy = &nodes[0].proxy;
    let is_for_gate = |request: &Request| is_acquire(request) && request.contains(":lh:any:");
    eventually("the caller queues", || proxy.count(is_for_gate) > 0);
    stop.cancel();
    assert_eq!(join_thread(caller), Some(Cancelled));

    // A Redlock node can miss an attempt that the others have already refused.
    let mut tried = BTreeSet::new();
    for node in nodes {
        let requests = node.proxy.commands();
        let earlier = requests.iter().take_while(|request| !is_for_gate(request));
        let attempts = earlier.filter(|request| is_acquire(request));
        tried.extend(attempts.map(|request| request.keys()[0].clone()));
    }
    tried.len()
}

fn tries_on_one_server(arrange: Arrange) -> usize {
    let server = ProxiedServer::start();
    // The server counts in milliseconds, so the round trip must take longer than one.
    on_look(&server, arrange, ms(2));
    count_tries(server.builder(), &[server])
}

#[test]
fn caller_tries_every_member_if_the_gate_is_idle() {
    assert_eq!(tries_on_one_server(idle), MEMBERS);
}

#[test]
fn caller_tries_eight_members_if_the_gate_is_moving() {
    assert_eq!(tries_on_one_server(new_grant), 8);
    assert_eq!(tries_on_one_server(new_reservation), 8);
}

#[test]
fn caller_tries_no_member_if_the_gate_is_stuck() {
    assert_eq!(tries_on_one_server(old_grant_that_has_just_been_renewed), 0);
    assert_eq!(tries_on_one_server(old_grant_whose_token_is_ahead), 0);
    assert_eq!(tries_on_one_server(foreign), 0);
    assert_eq!(tries_on_one_server(waiter_without_a_lease), 0);
}

fn one_second_old(connection: &mut Connection, gate: &str) {
    let now = server_time(connection);
    store_grant(connection, gate, now - secs(1), 2 * HOUR);
}

fn ten_seconds_old(connection: &mut Connection, gate: &str) {
    let now = server_time(connection);
    store_grant(connection, gate, now - secs(10), 2 * HOUR);
}

fn tries_after_slow_authentication(servers: impl Topology) -> usize {
    let node = servers.node();
    on_look(node, ten_seconds_old, ms(0));
    node.proxy.once(named("AUTH"), Action::DelayReply(ms(1500)));
    let builder = servers.builder_as("default", "any");
    count_tries(builder, std::slice::from_ref(node))
}

#[test]
fn connecting_does_not_make_a_stuck_gate_seem_to_move() {
    assert_eq!(tries_after_slow_authentication(Standalone::start()), 0);
}

#[test]
fn connecting_to_redlock_does_not_make_a_stuck_gate_seem_to_move() {
    assert_eq!(tries_after_slow_authentication(Redlock::start()), 0);
}

/// Counts the tries at a gate that is one second old, if each `WAIT` takes `delay` until
/// `prepare` removes that rule.
fn tries_beside_a_replica(delay: Duration, prepare: fn(&Client, RuleHandle)) -> usize {
    let sentinel = Sentinel::with_args(["--repl-diskless-sync-delay", "0"]);
    let node = sentinel.node();
    let port = node.server.port().to_string();
    let _replica = Server::start_with(["--replicaof", "127.0.0.1", &port]).unwrap();
    wait_for_sync(&node.server);
    on_look(node, one_second_old, ms(0));
    let is_for_replica = |request: &Request| request.name() == "WAIT" && request.args[1] == b"1";
    let slowness = node.proxy.always(is_for_replica, Action::DelayReply(delay));
    let client = client_with_long_timeouts(sentinel.builder());
    prepare(&client, slowness);
    node.proxy.reset_counts();
    count_tries_of(&client, std::slice::from_ref(node))
}

#[test]
fn waiting_for_a_replica_does_not_make_a_moving_gate_seem_stuck() {
    // The latest `WAIT` counts. That is the prober's if the replica is late, and a release has one too.
    let write = |client: &Client, slowness: RuleHandle| {
        std::mem::forget(client.mutex("earlier").lock().unwrap());
        slowness.remove();
    };
    assert_eq!(tries_beside_a_replica(secs(1), write), 8);
}

/// The client gives that measurement half a second, and otherwise does without it.
#[test]
#[ignore = "needs a quiet machine"]
fn serial_alone_client_that_has_not_written_measures_the_wait_for_its_replica() {
    assert_eq!(tries_beside_a_replica(ms(200), |_, _| ()), 8);
}

/// The first node replies at once, the second after `delay`, and the third fails.
fn tries_on_redlock(near: Arrange, far: Arrange, delay: Duration) -> usize {
    let redlock = RedlockFixture::start(3);
    on_look(&redlock.nodes[0], near, ms(0));
    on_look(&redlock.nodes[1], far, delay);
    let failing = &redlock.nodes[2].proxy;
    failing.always(|request| request.runs("inspect"), Action::Reject);
    count_tries(redlock.builder(), &redlock.nodes)
}

#[test]
#[ignore = "long level"]
fn redlock_goes_by_the_best_state_that_a_quorum_has_seen() {
    assert_eq!(tries_on_redlock(idle, new_grant, ms(2)), 8);
    assert_eq!(tries_on_redlock(foreign, new_grant, ms(2)), 0);
}

#[test]
fn redlock_judges_a_near_node_by_the_round_trip_of_the_quorum() {
    assert_eq!(tries_on_redlock(one_second_old, idle, ms(200)), 8);
}
