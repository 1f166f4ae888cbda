//! Sets whose mutexes are on several shards of a cluster.

use super::assert_pipelined;
use crate::conformance::fixture::*;

const WAIT: Duration = secs(1);

#[test]
fn try_lock_sends_the_consecutive_names_of_one_shard_at_a_time() -> TestResult {
    let cluster = ClusterFixture::start(2, 0);
    let names = [("a", 0), ("b", 1), ("c", 1), ("d", 0)];
    let names = names.map(|(prefix, shard)| cluster.name_on(prefix, shard));
    let set = client_with_long_timeouts(cluster.builder()).multi_mutex(&names);
    set.lock()?.unlock()?;
    let lock = || set.try_lock()?.unlock();
    assert_pipelined(&[&cluster.nodes[1].proxy], is_acquire, 2, lock)?;

    // The loser of `c` must leave `d` to the winner.
    let _winner = cluster.builder().build()?.mutex(&names[2]).lock()?;
    cluster.nodes[0].proxy.reset_counts();
    assert_err(set.try_lock(), WouldBlock);
    assert_err(set.try_lock_for(Duration::ZERO), TimedOut);
    let attempts = cluster.nodes[0].proxy.count(runs_on("acquire", &names[3]));
    assert_eq!(attempts, 0);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn one_of_two_overlapping_sets_wins() -> TestResult {
    let cluster = ClusterFixture::start(2, 0);
    let name = |prefix, shard| cluster.name_on(prefix, shard);
    let sets = ["a", "b"].map(|first| {
        let client = client_with_long_timeouts(cluster.builder());
        client.multi_mutex([name(first, 0), name("c", 1), name("d", 0)])
    });
    let together = Barrier::new(2);
    for _ in 0..100 {
        let winners = AtomicUsize::new(0);
        for_each(&sets, |set| {
            together.wait();
            let result = set.try_lock();
            together.wait();
            winners.fetch_add(usize::from(result.is_ok()), Ordering::SeqCst);
        });
        assert_eq!(winners.into_inner(), 1);
    }
    Ok(())
}

/// What a caller finds at one mutex of its set.
#[derive(Clone, Copy, PartialEq)]
enum Member {
    Free,
    Busy,
    Frozen,
}

use Member::{Busy, Free, Frozen};

fn fail_and_end() -> TestResult {
    let args = child_args();
    let client = Client::builder().cluster([&args[0]]).build()?;
    let set = client.multi_mutex(args[2].split(','));
    // Connects to both shards, without loading the script that rolls back.
    set.lock()?.unlock()?;
    send_line("connected");
    recv_line();
    let (elapsed, result) = match args[1].as_str() {
        "try" => timed(|| set.try_lock()),
        _ => timed(|| set.try_lock_for(WAIT)),
    };
    assert_err_in(result, &[Unavailable, TimedOut, WouldBlock]);
    let limit = if args[1] == "try" {
        ms(4500)
    } else {
        WAIT + secs(1)
    };
    assert_within(elapsed, limit, "the call");
    Ok(())
}
entry_point!(fail_and_end);

/// The program ends right after the call, so whatever that leaves to the background stays locked.
#[rstest]
#[case::first_is_frozen(&[Frozen, Free], "timed")]
#[ignore = "long level"]
#[case::last_is_frozen(&[Free, Frozen], "timed")]
#[ignore = "long level"]
#[case::waits_before_the_frozen_one(&[Free, Busy, Frozen, Free], "timed")]
#[ignore = "long level"]
#[case::try_lock(&[Free, Frozen, Free], "try")]
fn failed_call_leaves_nothing_on_a_responsive_shard(
    #[case] members: &[Member],
    #[case] method: &str,
) -> TestResult {
    let cluster = ClusterFixture::start(2, 0);
    set_node_timeout(&cluster.nodes, 60_000);
    let [responsive, frozen] = [&cluster.nodes[0], &cluster.nodes[1]];
    responsive.proxy.set_latency(ms(10));
    let name =
        |(index, &member)| cluster.name_on(&format!("{index}-"), usize::from(member == Frozen));
    let names: Vec<_> = members.iter().enumerate().map(name).collect();
    let program = Child::builder(fail_and_end).arg(responsive.proxy.url());
    let mut program = program.arg(method).arg(names.join(",")).spawn();
    program.wait_for("connected", TIMEOUT);
    let named = |wanted| {
        let members = members.iter().zip(&names);
        members.filter_map(move |(&member, name)| (member == wanted).then_some(name))
    };
    for name in named(Busy) {
        set_foreign_lock(&mut responsive.connection(), name, secs(3600));
    }
    frozen.server.pause()?;
    responsive.proxy.reset_counts();
    program.send_line("lock");
    program.assert_success(TIMEOUT);
    frozen.server.resume()?;
    assert!(responsive.proxy.count(is_acquire) > 0);
    for name in named(Free) {
        eventually("the mutex is free", || !responsive.exists(name));
    }
    Ok(())
}
