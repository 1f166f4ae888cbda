//! `MultiMutex::lock_any`. Waiters queue for a gate, whose holder polls the members.

use std::assert_matches;
use std::collections::{BTreeSet, VecDeque};

use leasehold::inspect::LockInfo;
use leasehold::telemetry::{Event, EventKind};
use leasehold::{MultiMutex, MutexGuard, Result};

use crate::helpers::*;

const GPUS: [&str; 4] = ["gpu:0", "gpu:1", "gpu:2", "gpu:3"];

fn gpus(client: &Client) -> MultiMutex {
    client.multi_mutex(GPUS)
}

/// Locks every GPU on behalf of no particular thread.
fn occupy(client: &Client) -> Result<Vec<leasehold::Sendable<MutexGuard>>> {
    let lock = |name| Ok(client.mutex(name).try_lock_for(TIMEOUT)?.into_sendable());
    GPUS.into_iter().map(lock).collect()
}

fn take(gpus: &MultiMutex) -> Result<String> {
    Ok(gpus.lock_any_with(TIMEOUT)?.name().to_owned())
}

/// Returns the key of the gate, if it is held.
fn gate(server: &ProxiedServer) -> Option<String> {
    let keys: Vec<String> = server.query("KEYS *:lh:any:????????????????");
    keys.into_iter().next()
}

/// Returns the key of the gate that has been requested, even if a stall has expired it.
fn gate_key(server: &ProxiedServer) -> String {
    let args = server
        .proxy
        .commands()
        .into_iter()
        .flat_map(|r| r.args.clone());
    let args = args.filter_map(|arg| String::from_utf8(arg).ok());
    let keys = args.filter(|arg| arg.contains(":lh:any:"));
    keys.min_by_key(String::len).unwrap()
}

/// Waits until the holder of the gate has tried every GPU three more times.
fn wait_for_polls(server: &ProxiedServer) {
    let polls = || server.proxy.count(runs_on("acquire", "gpu:3"));
    let target = polls() + 3;
    eventually("the GPUs are polled", || polls() >= target);
}

#[test]
fn skips_busy_members_and_those_that_the_thread_holds() -> TestResult {
    let (server, client) = setup();
    set_foreign_lock(&mut server.connection(), "gpu:0", HOUR);
    let (first, second) = (gpus(&client).lock_any()?, gpus(&client).lock_any()?);
    let third = gpus(&client).try_lock_any()?;
    let mut names = [first.name(), second.name(), third.name()];
    names.sort_unstable();
    assert_eq!(names, GPUS[1..]);
    assert_err(gpus(&client).try_lock_any(), WouldBlock);

    server.query::<()>("DEL gpu:0");
    let _fourth = gpus(&client).lock_any()?;
    server.proxy.reset_counts();
    assert_err(gpus(&client).lock_any(), Deadlock);
    assert_err(gpus(&client).try_lock_any(), WouldBlock);
    assert_eq!(server.proxy.count(is_acquire), 0);
    assert_times_out(|timeout| gpus(&client).lock_any_with(Wait::for_duration(timeout)));
    Ok(())
}

/// The chance that 100 uniform choices miss one of four members is about 1 in 10^12.
#[test]
#[ignore = "long level"]
fn every_free_member_is_chosen() {
    let waits = [Wait::immediate(), TIMEOUT.into(), Wait::default()];
    for_each(waits, assert_every_free_member_is_chosen);
}

fn assert_every_free_member_is_chosen(wait: Wait) {
    let (_server, client) = setup();
    let choose = |_| {
        gpus(&client)
            .lock_any_with(wait.clone())
            .unwrap()
            .name()
            .to_owned()
    };
    let chosen: BTreeSet<_> = (0..100).map(choose).collect();
    assert!(chosen.iter().eq(GPUS), "{chosen:?}");
}

/// Each attempt costs a round trip. A random order needs 3.7
/// on average, a random start 12.6, and the order of the names 31.
#[test]
fn few_attempts_find_one_of_ten_free_members_among_forty() -> TestResult {
    let (server, client) = setup();
    let names = Vec::from_iter((0..40).map(|n| format!("gpu:{n:02}")));
    for name in &names[..30] {
        set_foreign_lock(&mut server.connection(), name, HOUR);
    }
    let set = client.multi_mutex(names);
    for _ in 0..100 {
        take(&set)?;
    }
    let is_for_member = |r: &Request| is_acquire(r) && !r.contains(":lh:any:");
    let attempts = server.proxy.count(is_for_member);
    assert!(attempts < 700, "{attempts}");
    Ok(())
}

/// At the gate, callers would scan one at a time, however many members are free.
#[test]
fn callers_do_not_queue_while_members_are_free() -> TestResult {
    let (server, client) = setup();
    let _busy = server.direct_client().mutex(GPUS[0]).lock()?;
    let callers = [(); 3]
        .map(|()| gpus(&client))
        .map(|gpus| thread::spawn(move || gpus.lock_any_with(TIMEOUT).unwrap().into_sendable()));
    let _guards = callers.map(join_thread);
    assert_eq!(
        server
            .proxy
            .count(|r| is_acquire(r) && r.contains(":lh:any:")),
        0
    );
    Ok(())
}

#[test]
fn invalid_sets_are_rejected_before_connecting_and_duplicates_are_ignored() -> TestResult {
    let (server, client) = setup();
    let set = |count: u32| client.multi_mutex((0..count).map(|n| n.to_string()));
    assert_err(set(0).lock_any(), InvalidOptions);
    assert_err(set(0).try_lock_any(), InvalidOptions);
    assert_err(set(65).lock_any(), InvalidOptions);
    assert_err(set(2).with_ttl(ms(1)).lock_any(), InvalidOptions);
    assert_err(client.multi_mutex(["a", "x}y"]).lock_any(), InvalidName);
    assert_eq!(server.proxy.connections_total(), 0);

    let twice = client.multi_mutex(["a", "a"]);
    let _guard = twice.lock_any()?;
    assert_err(twice.lock_any(), Deadlock);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn timeout_max_wait_and_cancellation_end_the_wait_at_and_behind_the_gate() -> TestResult {
    let (server, client) = setup();
    let _guards = occupy(&server.direct_client())?;
    let give_up = || {
        assert_times_out(|timeout| gpus(&client).lock_any_with(timeout));
        let impatient = |limit| server.builder().max_wait(limit).build().unwrap();
        assert_times_out(|limit| gpus(&impatient(limit)).lock_any());
    };
    give_up();

    let (set, stop) = (gpus(&client), CancellationToken::new());
    let wait = Wait::default().cancelled_by(&stop);
    let polling = thread::spawn(move || error_kind(set.lock_any_with(wait)));
    wait_for_polls(&server);
    stop.cancel();
    assert_eq!(join_thread(polling), Some(Cancelled));
    eventually("the gate is free", || gate(&server).is_none());

    set_foreign_lock(&mut server.connection(), &gate_key(&server), HOUR);
    give_up();
    eventually("the queue is empty", || waiters(&server) == 0);
    let stop = CancellationToken::new();
    let wait = Wait::default().cancelled_by(&stop);
    let queued = enqueue(&server, &gpus(&client), move |set| {
        error_kind(set.lock_any_with(wait))
    });
    stop.cancel();
    assert_eq!(join_thread(queued), Some(Cancelled));
    assert_eq!(entries(&client), 0);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn waits_through_a_short_outage_but_not_a_long_one() -> TestResult {
    let (server, client) = setup();
    let _guards = occupy(&server.direct_client())?;
    let member = runs_on("acquire", "gpu:0");
    let outage = server.proxy.rule(member, loading_error(), Times::N(3));
    set_foreign_lock(&mut server.connection(), "spare", HOUR);
    let set = client.multi_mutex(["gpu:0", "spare"]);
    let waiter = thread::spawn(move || take(&set));
    assert!(outage.wait_hits(3, TIMEOUT));
    server.query::<()>("DEL spare");
    assert_eq!(join_thread(waiter)?, "spare");

    let set = gpus(&client).with_ttl(secs(5));
    let waiter = thread::spawn(move || error_kind(set.lock_any()));
    wait_for_polls(&server);
    let (elapsed, kind) = timed(|| {
        server.proxy.partition();
        join_thread(waiter)
    });
    assert_eq!(kind, Some(Unavailable));
    assert!(elapsed >= secs(4), "{elapsed:?}");
    Ok(())
}

#[test]
fn gate_emits_no_events_and_losing_it_is_not_an_error() -> TestResult {
    let server = ProxiedServer::start();
    let (sender, events) = leasehold::crossbeam_channel::unbounded();
    let observer = move |event: &Event| drop(sender.send(event.clone()));
    let client = server.builder().observer(observer).build()?;
    let other = server.direct_client();
    let mut guards = occupy(&other)?;
    let set = gpus(&client).with_ttl(HOUR);
    let waiter = thread::spawn(move || set.lock_any()?.unlock());
    wait_for_polls(&server);

    server.query::<()>(&format!("DEL {}", gate_key(&server)));
    eventually("the waiter has noticed the loss", || entries(&client) == 0);
    wait_for_polls(&server);
    guards.remove(2).unlock()?;
    join_thread(waiter)?;

    // These two concern the call rather than the gate. A stall can look like an outage.
    let events = std::iter::from_fn(|| events.recv_timeout(TIMEOUT).ok());
    let mut events = events.filter(|event| {
        use EventKind::{AcquireRetrying, Waiting};
        !matches!(event.kind(), AcquireRetrying { .. } | Waiting { .. })
    });
    let (acquired, released) = (events.next().unwrap(), events.next().unwrap());
    assert_eq!([acquired.name(), released.name()], ["gpu:2"; 2]);
    let (acquired, released) = (acquired.kind(), released.kind());
    assert_matches!(
        acquired,
        EventKind::Acquired {
            contended: true,
            ..
        }
    );
    assert_matches!(released, EventKind::Released { .. });
    Ok(())
}

#[test]
#[ignore = "long level"]
fn gate_respects_an_acl_a_namespace_and_a_small_max_ttl() -> TestResult {
    let server = ProxiedServer::start();
    let guide = include_str!("../../src/guide/servers.md");
    let acl = guide.lines().find(|line| line.starts_with("ACL SETUSER"));
    server.query::<()>(&portable_acl(acl.unwrap()));
    let builder = || server.builder_as("locks", "PASSWORD");
    // Only a caller that finds every member busy goes to the gate.
    let wait_for = |set: MultiMutex| -> TestResult {
        let guard = set.lock()?.into_sendable();
        let waiter = set.clone();
        let waiter = thread::spawn(move || take(&waiter));
        let is_at_gate = || set.inspect_any().unwrap().waiter_count == 1;
        eventually("the caller is at the gate", is_at_gate);
        drop(guard);
        join_thread(waiter)?;
        Ok(())
    };
    wait_for(gpus(&builder().namespace("billing").build()?))?;
    for names in [["billing:a", "billing:b"], ["billing:{a}", "billing:{b}"]] {
        wait_for(builder().build()?.multi_mutex(names))?;
    }

    let redlock = RedlockFixture::start(1);
    let client = redlock.builder().ttl(secs(2)).max_ttl(secs(2)).build()?;
    wait_for(gpus(&client))?;
    let is_gate = |request: &Request| is_acquire(request) && request.contains(":lh:any:");
    let requests = redlock.nodes[0].proxy.commands();
    let request = requests.iter().find(|request| is_gate(request)).unwrap();
    assert!(request.args.contains(&b"2000".to_vec()), "{request:?}");
    Ok(())
}

#[derive(Clone, Copy, Debug)]
enum Layout {
    Standalone,
    Cluster,
    Redlock,
}

const LAYOUTS: [Layout; 3] = [Layout::Standalone, Layout::Cluster, Layout::Redlock];

struct Servers {
    nodes: Vec<ProxiedServer>,
    spec: String,
}

impl Servers {
    fn start(layout: Layout) -> Self {
        let (prefix, nodes) = match layout {
            Layout::Standalone => ("", vec![ProxiedServer::start()]),
            Layout::Cluster => ("cluster ", ClusterFixture::start(2, 0).nodes),
            Layout::Redlock => ("redlock ", RedlockFixture::start(3).nodes),
        };
        let mut urls: Vec<_> = nodes.iter().map(|node| node.proxy.url()).collect();
        if let Layout::Cluster = layout {
            urls.truncate(1);
        }
        let spec = format!("{prefix}{}", urls.join(","));
        Self { nodes, spec }
    }

    fn client(&self) -> Client {
        builder_from_spec(&self.spec).build().unwrap()
    }

    fn spawn_workers(&self, count: usize) -> Vec<Child> {
        let spawn = |_| Child::builder(worker).arg(&self.spec).spawn();
        (0..count).map(spawn).collect()
    }

    /// Counts the callers that hold the gate or are queued for it.
    fn waiters(&self) -> usize {
        let is_held = self.nodes.iter().any(|node| gate(node).is_some());
        // One node has the queue, or each Redlock node has a copy.
        usize::from(is_held) + self.nodes.iter().map(waiters).max().unwrap()
    }

    /// Whether a waiter has yet to reach some Redlock node, where the next one could overtake it.
    fn is_unsettled(&self) -> bool {
        let state = |node| (gate(node).is_some(), waiters(node));
        let states: BTreeSet<_> = self.nodes.iter().map(state).collect();
        self.spec.starts_with("redlock") && states.len() > 1
    }

    /// Makes the workers wait in order, while all GPUs are busy. A stall can make a waiter lose its
    /// place, so this does not insist on the count. The caller notices the wrong order.
    fn line_up(&self, workers: &mut [Child]) {
        eventually("nobody is waiting", || self.waiters() == 0);
        for worker in workers {
            let (before, start) = (self.waiters(), Instant::now());
            worker.send_line("lock");
            eventually("the worker is waiting", || {
                let is_waiting = self.waiters() > before && !self.is_unsettled();
                is_waiting || start.elapsed() > TIMEOUT / 4
            });
        }
    }
}

/// Alternately locks a GPU and unlocks it, each time that it reads a line. Prints the GPU's name.
fn worker() -> TestResult {
    let client = builder_from_spec(&child_args()[0]).ttl(secs(60)).build()?;
    loop {
        recv_line();
        let guard = gpus(&client).lock_any_with(Wait::forever())?;
        send_line(guard.name());
        recv_line();
    }
}
entry_point!(worker);

/// Returns the next worker that reports a GPU, and the name of that GPU.
fn next_grant(workers: &[Child]) -> (usize, String) {
    let mut grant = None;
    eventually_within(3 * TIMEOUT, "a worker gets a GPU", || {
        let mut workers = workers.iter().enumerate();
        grant = workers.find_map(|(index, worker)| Some((index, worker.try_recv_line(ms(0))?)));
        grant.is_some()
    });
    grant.unwrap()
}

fn share_four_gpus_among_twenty_processes(layout: Layout) {
    let servers = Servers::start(layout);
    let mut workers = servers.spawn_workers(20);
    let mut waiting = VecDeque::from_iter(0..workers.len());
    for worker in &mut workers {
        worker.send_line("lock");
    }
    // A holder is removed before it is told to unlock or is killed, and never afterward.
    let mut holders: VecDeque<(usize, String)> = VecDeque::new();
    let (mut grants, mut unserved) = (0, Vec::new());
    while grants < 20 || !unserved.is_empty() {
        let (worker, gpu) = next_grant(&workers);
        assert!(
            holders.iter().all(|(_, held)| *held != gpu),
            "{gpu} has two holders"
        );
        holders.push_back((worker, gpu));
        waiting.retain(|other| *other != worker);
        unserved.retain(|other| *other != worker);
        grants += 1;
        assert!(grants < 200, "workers {unserved:?} are starving");
        if holders.len() < GPUS.len() {
            continue;
        }
        let (oldest, gpu) = holders.pop_front().unwrap();
        if grants == 20 {
            // By now, `waiting` is in the order of the queue. Its first worker holds the gate.
            for victim in waiting.drain(..2).chain([oldest]) {
                workers[victim].kill();
            }
            // Stands in for the expiry of a TTL that is long enough to survive any stall.
            assert!(servers.client().mutex(gpu).force_unlock().unwrap());
            unserved = waiting.iter().copied().collect();
        } else {
            workers[oldest].send_line("unlock");
            workers[oldest].send_line("lock");
            waiting.push_back(oldest);
        }
    }
    // The killed holder's GPU returns to the pool.
    while holders.len() < GPUS.len() {
        let (worker, gpu) = next_grant(&workers);
        assert!(
            holders.iter().all(|(_, held)| *held != gpu),
            "{gpu} has two holders"
        );
        holders.push_back((worker, gpu));
    }
}

#[test]
#[ignore = "long level"]
fn twenty_processes_share_four_gpus_while_some_are_killed() {
    share_four_gpus_among_twenty_processes(Layout::Standalone);
}

#[test]
#[ignore = "long level"]
fn twenty_processes_share_four_gpus_on_cluster() {
    share_four_gpus_among_twenty_processes(Layout::Cluster);
}

#[test]
#[ignore = "long level"]
fn twenty_processes_share_four_gpus_on_redlock() {
    share_four_gpus_among_twenty_processes(Layout::Redlock);
}

#[test]
#[ignore = "long level"]
fn waiters_are_listed_per_set() {
    for_each(LAYOUTS, |layout| list_waiters(layout).unwrap());
}

fn list_waiters(layout: Layout) -> TestResult {
    let servers = Servers::start(layout);
    let (client, stop) = (servers.client(), CancellationToken::new());
    let _guards = occupy(&client)?;
    let wait_for = |set: MultiMutex, label: &str| {
        let set = set.with_options(LockOptions::new().label(label));
        let wait = Wait::forever().cancelled_by(&stop);
        thread::spawn(move || error_kind(set.lock_any_with(wait)))
    };
    let waiters = [
        wait_for(gpus(&client), "all-1"),
        wait_for(gpus(&client), "all-2"),
        wait_for(client.multi_mutex(["gpu:1", "gpu:0"]), "two"),
    ];
    let labels = |set: &LockInfo| {
        let labels = set.waiters.iter().filter_map(|w| w.label.clone());
        Vec::from_iter(BTreeSet::from_iter(labels)).join(" ")
    };
    eventually("both sets are listed", || {
        let (sets, mutexes): (Vec<_>, Vec<_>) = (client.list("gpu:*").unwrap().into_iter())
            .partition(|lock| lock.kind == LockKind::MutexSet);
        assert!(mutexes.iter().map(|lock| &*lock.name).eq(GPUS));
        assert!(mutexes.iter().all(|lock| lock.waiter_count == 0));
        for set in &sets {
            assert_eq!((&*set.name, set.state), ("gpu:0", LockState::Awaited));
            assert!(set.holders.is_empty() && set.fencing_token.is_none());
        }
        BTreeSet::from_iter(sets.iter().map(labels))
            .iter()
            .eq(["all-1 all-2", "two"])
    });
    eventually("one set is inspected", || {
        let set = gpus(&client).inspect_any().unwrap();
        set.waiter_count == 2 && labels(&set) == "all-1 all-2"
    });

    stop.cancel();
    assert_eq!(waiters.map(join_thread), [Some(Cancelled); 3]);
    eventually("no set is listed", || client.list("*").unwrap().len() == 4);
    assert_eq!(gpus(&client).inspect_any()?.state, LockState::Free);
    Ok(())
}

/// Passes one GPU through all `workers`. Returns their order.
fn pass_one_gpu(servers: &Servers, workers: &mut [Child]) -> Vec<usize> {
    let mut guards = occupy(&servers.client()).unwrap();
    servers.line_up(workers);
    let mut order = Vec::new();
    drop(guards.pop());
    for _ in 0..workers.len() {
        let (worker, _) = next_grant(workers);
        order.push(worker);
        workers[worker].send_line("unlock");
    }
    order
}

/// A waiter that stalls for two seconds can lose its place, and rejoins at the back of the queue.
#[test]
#[ignore = "long level"]
fn waiters_are_served_in_order() {
    for_each(LAYOUTS, |layout| {
        let servers = Servers::start(layout);
        let mut workers = servers.spawn_workers(7);
        let order = repeat_if_stalled(secs(1), || pass_one_gpu(&servers, &mut workers));
        assert!(order.is_sorted(), "{layout:?}: {order:?}");
    });
}

/// Frees a GPU once the gate has been reserved for a killed waiter for two of its three seconds.
/// Returns the result of a new call, or `None` if that call has missed the reservation.
fn call_behind_a_killed_waiter(servers: &Servers) -> Option<Result<()>> {
    let is_reserved = |node: &ProxiedServer| {
        let value = gate(node).and_then(|gate| get(&mut node.connection(), &gate));
        value.is_some_and(|value| value.starts_with("reserved "))
    };
    let mut workers = servers.spawn_workers(3);
    let client = servers.client();
    let mut guards = occupy(&client).unwrap();
    servers.line_up(&mut workers);
    // The first worker takes a GPU, and passes the gate to the second.
    workers[1].kill();
    drop(guards.pop());
    workers.remove(1);
    next_grant(&workers);

    thread::sleep(secs(2));
    drop(guards.pop());
    // With a timeout of zero, the call returns where it would otherwise queue.
    let (duration, result) = timed(|| gpus(&client).lock_any_with(Duration::ZERO).map(drop));
    // To a caller whose look takes 250 ms, the reservation is only eight round trips old.
    if duration >= ms(250) || !servers.nodes.iter().all(is_reserved) {
        return None;
    }
    // The last worker gets the GPU once the reservation has expired.
    next_grant(&workers);
    Some(result)
}

#[test]
#[ignore = "long level"]
fn killed_waiter_lets_nobody_overtake_the_queue() {
    for_each([Layout::Standalone, Layout::Redlock], |layout| {
        let round = || call_behind_a_killed_waiter(&Servers::start(layout));
        let result = repeat_if_missed("a call during the reservation", round);
        assert_err(result, TimedOut);
    });
}
