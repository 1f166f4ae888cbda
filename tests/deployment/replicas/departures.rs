//! What real servers show of a link that has ended, and of an address that has moved.
//!
//! `tests/models/replicas` tries the timings.

use std::io::Write;
use std::net::TcpStream;

use leasehold::MutexGuard;
use redis::pipe;
use rstest::rstest;
use test_support::prelude::*;

use super::fixtures::shard::Discovery::{self, Cluster, OneAddress, Sentinel};
use super::fixtures::shard::{Shard, awaits_replica, is_wait};

const GUIDE: &str = include_str!("../../../src/guide/servers.md");

/// After this time, no write relies on a client's earlier survey.
const MAX_SURVEY_AGE: Duration = ms(1500);

fn start_replica_of(primary: &Server, args: &[&str]) -> Server {
    let port = primary.port().to_string();
    Server::start_with([&["--replicaof", "127.0.0.1", &port], args].concat()).unwrap()
}

fn links(primary: &Server) -> u32 {
    let info: redis::InfoDict = primary.query("INFO replication");
    info.get("connected_slaves").unwrap()
}

/// Commits, and asserts that the result says whether `successor` has the commit.
#[track_caller]
fn assert_commit_is_not_lost(guard: &MutexGuard, successor: &Server) {
    let result = guard.transaction::<()>(pipe().set("billing:late", 1));
    let is_stored = exists(&mut successor.connection(), "billing:late");
    assert_eq!(result.is_ok(), is_stored, "{result:?}");
}

/// The old primary stays writable, and has as many replicas as the client expects.
#[rstest]
#[case::first(Info::Listed, 0)]
#[ignore = "long level"]
#[case::second(Info::Listed, 1)]
#[ignore = "long level"]
#[case::hidden(Info::Hidden, 1)]
fn replica_that_has_come_and_gone_unseen_may_have_been_promoted(
    #[case] info: Info,
    #[case] replicas: usize,
) -> TestResult {
    let shard = Shard::hosted(info, replicas);
    let guard = shard.client().mutex("job").lock()?;
    let primary = &shard.primary.server;
    let newcomer = start_replica_of(primary, &[]);
    wait_for_replicas(primary, replicas + 1);
    thread::sleep(MAX_SURVEY_AGE);
    newcomer.query::<()>("REPLICAOF NO ONE");
    eventually("its link has ended", || links(primary) as usize == replicas);
    shard.address().switch_to(&newcomer);
    assert_commit_is_not_lost(&guard, &newcomer);
    // The release needs the newcomer, which would be dropped first.
    drop(guard);
    Ok(())
}

#[rstest]
#[case::denied(Info::Denied)]
#[ignore = "long level"]
#[case::hidden(Info::Hidden)]
#[ignore = "long level"]
#[case::listed(Info::Listed)]
fn guides_user_follows_although_the_old_primary_stays_writable(#[case] info: Info) -> TestResult {
    let shard = Shard::hosted(info, 1);
    let acl = GUIDE.lines().find(|line| line.starts_with("ACL SETUSER"));
    for node in [&shard.primary, shard.successor()] {
        node.query::<()>(&portable_acl(acl.unwrap()));
    }
    let url = format!("redis://locks:PASSWORD@{}/", shard.address().address());
    let client = client_with_long_timeouts(Client::builder().url(url).namespace("billing"));
    let _first = client.mutex("first").lock()?;
    shard.promote();
    shard.announce();
    let _second = client.mutex("second").lock()?;
    assert!(shard.successor().exists("billing:second"));
    Ok(())
}

#[test]
#[ignore = "long level"]
fn replica_is_awaited_again_without_info_after_a_connection_was_cut() -> TestResult {
    let shard = Shard::hosted(Info::Denied, 1);
    let guard = shard.client().mutex("job").lock()?;
    shard.successor().server.pause()?;
    guard.transaction::<()>(pipe().set("early", 1))?;
    let cut = shard
        .primary
        .proxy
        .once(is_wait, Action::DisconnectBeforeReply);
    assert!(cut.wait_hit(TIMEOUT));
    shard.successor().server.resume()?;
    eventually("the replica is awaited again", || {
        awaits_replica(&shard, 0, &guard)
    });
    Ok(())
}

#[test]
#[ignore = "long level"]
fn replica_that_announces_no_address_is_awaited_once_it_arrives() -> TestResult {
    let shard = Shard::with_replicas(OneAddress, 0);
    let guard = shard.client().mutex("job").lock()?;
    let primary = &shard.primary;
    let _replica = start_replica_of(&primary.server, &["--replica-announce-ip", "0.0.0.0"]);
    wait_for_replicas(&primary.server, 1);
    eventually("a commit waits for the replica", || {
        guard.transaction::<()>(pipe().set("count", 1)).unwrap();
        primary.proxy.count(is_wait) > 0
    });
    Ok(())
}

/// Begins a download as `redis-cli --rdb` does, and hangs up.
fn take_backup(primary: &Server) -> TestResult {
    let before = links(primary);
    let mut tool = TcpStream::connect(("127.0.0.1", primary.port()))?;
    tool.write_all(b"SYNC\r\n")?;
    tool.peek(&mut [0])?;
    drop(tool);
    eventually("its link has ended", || links(primary) == before);
    Ok(())
}

/// A hold pings the primary in each of its rounds, which are a quarter of a second apart.
#[rstest]
#[case::sentinel(Sentinel)]
#[ignore = "long level"]
#[case::cluster(Cluster)]
fn backup_holds_no_write_where_replicas_are_announced(#[case] discovery: Discovery) -> TestResult {
    let shard = Shard::start(discovery);
    if discovery == Cluster {
        eventually("the slot map has the replica", || {
            let shards: Vec<Vec<redis::Value>> = shard.primary.query("CLUSTER SLOTS");
            shards[0].len() == 4
        });
    }
    let client = shard.client();
    take_backup(&shard.primary.server)?;
    thread::sleep(MAX_SURVEY_AGE);
    shard.primary.proxy.reset_counts();
    let _guard = client.mutex("job").lock()?;
    // The others check idle connections.
    assert!(shard.primary.proxy.count(named("PING")) <= 4);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn reset_of_the_statistics_holds_no_write() -> TestResult {
    let shard = Shard::start(OneAddress);
    let client = shard.client();
    shard.primary.query::<()>("CONFIG RESETSTAT");
    thread::sleep(MAX_SURVEY_AGE);
    shard.primary.proxy.reset_counts();
    let _guard = client.mutex("job").lock()?;
    assert!(shard.primary.proxy.count(named("PING")) <= 4);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn backup_behind_one_address_holds_a_write_until_a_failover_would_be_known() -> TestResult {
    let shard = Shard::start(OneAddress);
    let client = shard.client();
    take_backup(&shard.primary.server)?;
    thread::sleep(MAX_SURVEY_AGE);
    let (elapsed, guard) = timed(|| client.mutex("job").try_lock());
    assert!(elapsed >= secs(2));
    assert_within(elapsed, ms(2500), "the pause");
    Ok(guard?.unlock()?)
}
