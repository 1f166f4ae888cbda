//! `Client::list` returns the locks that are held or waited for, across all nodes.

use leasehold::inspect::LockKind::{Mutex, RwLock, Semaphore};
use rstest::rstest;
use test_support::prelude::*;

fn names(client: &Client, pattern: &str) -> Vec<String> {
    let locks = client.list(pattern).unwrap();
    locks.into_iter().map(|lock| lock.name).collect()
}

#[rstest]
#[case::plain(Client::builder())]
#[case::glob_in_namespace(Client::builder().namespace("b[i]l*ling:x"))]
fn lists_held_locks_that_match_the_pattern(#[case] builder: ClientBuilder) -> TestResult {
    let server = Server::start()?;
    let client = builder.url(server.url()).label("worker").build()?;
    let guard = client.mutex("job:1").lock()?;
    let _fair = client.fair_mutex("{job}:2").lock()?;
    let _reader = client.rw_lock("job:1").read()?;
    let _permits = client.semaphore("pool", 5).acquire_many(2)?;
    let _multi = client.multi_mutex(["row:1", "row:2"]).lock()?;
    client.mutex("job:free").lock()?.unlock()?;

    let all = ["job:1", "job:1", "pool", "row:1", "row:2", "{job}:2"];
    assert_eq!(names(&client, "*"), all);
    assert_eq!(names(&client, "job:*"), ["job:1", "job:1"]);
    assert_eq!(names(&client, "p??l"), ["pool"]);
    assert_eq!(names(&client, "row:[2-9]"), ["row:2"]);
    assert_eq!(names(&client, "{job}*"), ["{job}:2"]);
    assert!(names(&client, "ob:*").is_empty() && names(&client, "[").is_empty());

    let all = client.list("*")?;
    let kinds: Vec<_> = all.iter().map(|lock| lock.kind).collect();
    assert_eq!(kinds, [Mutex, RwLock, Semaphore, Mutex, Mutex, Mutex]);
    assert!(all.iter().all(|l| l.is_locked() && l.expires_in.is_some()));
    assert_eq!(all[0].holders[0].label.as_deref(), Some("worker"));
    assert_eq!(all[0].fencing_token, Some(guard.fencing_token()));
    assert_eq!(all[1].holder_count, 1);
    assert_eq!(all[2].permits.map(|p| (p.available, p.limit)), Some((3, 5)));
    Ok(())
}

#[test]
#[ignore = "long level"]
fn finds_jobs_on_every_shard_and_behind_a_sentinel() -> TestResult {
    let (cluster, sentinel) = (ClusterFixture::start(3, 0), Sentinel::start());
    for client in [cluster.builder().build()?, sentinel.direct_client()] {
        for name in ["a", "b", "c"] {
            client.job(name).begin(TIMEOUT)?.unwrap().complete()?;
        }
        client.job("d").begin(TIMEOUT)?.unwrap().fail(1)?;
        let _guard = client.mutex("e").lock()?;
        assert_eq!(names(&client, "*"), ["e"]);
        assert!(client.job("c").forget()?);

        let mut found = Vec::new();
        for job in client.jobs("*")? {
            found.extend(
                job.status()?
                    .map(|job| format!("{} {}", job.name, job.state)),
            );
        }
        assert_eq!(found, ["a ok", "b ok", "d failed"]);
    }
    Ok(())
}

#[test]
fn counts_waiters_and_omits_foreign_locks() -> TestResult {
    let server = Server::start()?;
    set_foreign_lock(&mut server.connection(), "foreign", secs(600));
    let (client, other) = (server.client(), server.client());
    let guard = client.fair_mutex("job").lock()?;
    let waiter = thread::spawn(move || other.fair_mutex("job").lock()?.unlock());
    let waiters = || client.list("*").unwrap()[0].waiter_count;
    eventually("the waiter is counted", || waiters() == 1);
    assert_eq!(names(&client, "*"), ["job"]);
    guard.unlock()?;
    join_thread(waiter)?;
    assert!(client.list("*")?.is_empty());
    Ok(())
}

#[test]
fn scans_a_large_keyspace_once_and_in_batches() -> TestResult {
    let server = Server::start()?;
    let (client, mut raw) = (server.client(), server.connection());
    let fill = "for i = 1, 20000 do redis.call('SET', 'data:' .. i, 'x') end";
    redis::cmd("EVAL").arg(fill).arg(0).exec(&mut raw)?;
    let guard = client.mutex("job").lock()?;
    assert_eq!(names(&client, "*"), ["job"]);
    let steps = command_calls(&mut raw, "scan");
    assert!((4..=5).contains(&steps), "{steps} steps are not one pass");
    Ok(guard.unlock()?)
}

#[test]
fn inspects_no_finished_job_and_no_idle_lock_of_another_kind_than_a_mutex() -> TestResult {
    let server = ProxiedServer::start();
    let client = server.client();
    for name in ["a", "{b}"] {
        client.job(name).run(|run| run.check())?;
        client.rw_lock(name).write()?.unlock()?;
        client.semaphore(name, 2).acquire()?.release()?;
    }
    client.job("failed").begin(TIMEOUT)?.unwrap().fail(1)?;
    assert!(names(&client, "*").is_empty());
    assert_eq!(server.proxy.count(is_admin), 0);

    // These names end like the keys that are skipped.
    let _run = client.job("a:history").begin(TIMEOUT)?;
    let _guard = client.mutex("{b}:record").lock()?;
    assert_eq!(names(&client, "*"), ["a:history", "{b}:record"]);
    assert_eq!(client.jobs("*")?.len(), 4);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn covers_every_cluster_shard_or_fails() -> TestResult {
    let cluster = ClusterFixture::start(3, 0);
    let client = cluster.builder().build()?;
    let mut jobs = [0, 1, 2].map(|shard| cluster.name_on("job", shard));
    jobs.sort();
    let _guards = jobs.each_ref().map(|job| client.mutex(job).lock().unwrap());
    assert_eq!(names(&client, "job*"), jobs);
    cluster.nodes[1].server.kill()?;
    assert_eq!(error_kind(client.list("*")), Some(ErrorKind::Unavailable));
    Ok(())
}

/// A proxy may not support `HELLO`, and an ACL may deny `INFO`.
#[test]
fn standalone_client_does_not_list_one_shard_of_a_cluster() {
    let cluster = ClusterFixture::start(2, 0);
    let node = &cluster.nodes[0];
    let client = client_with_long_timeouts(node.builder());
    for command in ["HELLO", "INFO"] {
        let rejected = reply_with("-ERR wrong number of arguments");
        let rule = node.proxy.always(named(command), rejected);
        for result in [client.list("*").map(drop), client.jobs("*").map(drop)] {
            let error = assert_err(result, ErrorKind::Unsupported);
            assert_eq!(error.hint(), Some("connect with cluster()"));
        }
        rule.remove();
    }
}

#[test]
fn redlock_omits_locks_without_a_quorum() -> TestResult {
    let redlock = RedlockFixture::start(3);
    let _quorum = redlock.client().mutex("quorum").lock()?;
    let _minority = redlock.nodes[1].client().mutex("minority").lock()?;
    assert_eq!(names(&redlock.client(), "*"), ["quorum"]);
    let jobs = redlock.client().jobs("*");
    assert_eq!(error_kind(jobs), Some(ErrorKind::Unsupported));
    Ok(())
}

#[test]
#[ignore = "long level"]
fn redlock_needs_only_a_quorum() -> TestResult {
    let redlock = RedlockFixture::start(3);
    let holder = redlock.client();
    let _everywhere = holder.mutex("everywhere").lock()?;
    eventually("every node has voted", || {
        redlock.count_with_key(0..3, "everywhere") == 3
    });
    // The two nodes that survive disagree about this one.
    set_foreign_lock(&mut redlock.nodes[2].connection(), "narrow", secs(600));
    let _narrow = holder.mutex("narrow").lock()?;
    redlock.nodes[0].server.kill()?;
    assert_eq!(names(&redlock.client(), "*"), ["everywhere", "narrow"]);
    redlock.nodes[1].server.kill()?;
    assert_err(redlock.client().list("*"), ErrorKind::Unavailable);
    Ok(())
}

#[rstest]
#[case::standalone(Standalone::start())]
#[case::redlock(Redlock::start())]
#[ignore = "long level"]
fn inspections_do_not_wait_for_each_other(#[case] servers: impl Topology) -> TestResult {
    let direct = servers.direct_client();
    for i in 0..200 {
        direct.mutex(format!("order:{i}")).lock()?.unlock()?;
    }
    let _guard = direct.mutex("order:99").lock()?;
    let withheld = servers.proxy().always(is_admin, Action::WithholdReply);
    let client = client_with_long_timeouts(servers.builder());
    let listing = thread::spawn(move || names(&client, "*"));
    eventually("many are in flight", || {
        servers.proxy().count(is_admin) >= 64
    });
    withheld.remove();
    assert_eq!(join_thread(listing), ["order:99"]);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn pattern_means_what_it_means_to_the_server() -> TestResult {
    let server = Server::start()?;
    let client = server.client();
    let all = [
        "a", "b", "ab", "ba", "aab", "abab", "a*", "-", "]", "é", "{a}b", "b{a}",
    ];
    let _guard = client.multi_mutex(all).lock()?;
    let parts = [
        "a", "b", "*", "*", "?", "[ab]", "[^a]", "[b-a]", r"[\]]", r"\*", "{a}",
    ];
    let mut rng = fastrand::Rng::with_seed(1);
    let mut raw = server.connection();
    for _ in 0..200 {
        let length = rng.usize(1..5);
        let pattern: String = (0..length).filter_map(|_| rng.choice(parts)).collect();
        let mut expected: Vec<String> = query(&mut raw, &format!("KEYS {pattern}"));
        expected.retain(|key| !key.contains(":lh"));
        expected.sort();
        assert_eq!(names(&client, &pattern), expected, "{pattern}");
    }
    Ok(())
}

#[cfg(target_os = "linux")]
#[test]
fn process_that_cannot_spawn_threads_still_lists() {
    isolated(|| -> TestResult {
        let server = Server::start()?;
        let client = server.client();
        let _guard = client.mutex("job").lock()?;
        assert_eq!(without_new_threads(|| names(&client, "*")), ["job"]);
        Ok(())
    });
}
