//! The procedure under "Planned failover" in the guide, against real sentinels.

use std::thread;
use std::time::Duration;

use leasehold::ErrorKind;
use test_support::prelude::*;

/// Longer than all waits together, so that a lock that reappears fails the test.
const TTL: Duration = Duration::from_secs(600);

/// Follows the guide. Calls `during_split_brain` while both servers are primaries.
fn fail_over(watched: &SentinelFixture, during_split_brain: impl FnOnce()) {
    let (mut old, new) = (watched.connection(), &watched.servers[1]);
    query::<()>(&mut old, "CLIENT PAUSE 60000 WRITE");
    eventually("the replica catches up", || {
        let info: String = query(&mut old, "INFO replication");
        let offset = info
            .lines()
            .find_map(|line| line.strip_prefix("master_repl_offset:"));
        info.contains(&format!(",offset={},", offset.unwrap()))
    });
    let mut sentinel = connect(&watched.sentinels[0].url());
    query::<()>(&mut sentinel, &format!("SENTINEL FAILOVER {SERVICE_NAME}"));
    wait_for_promotion(new);
    during_split_brain();
    wait_for_agreement(&watched.sentinels, new);
    query::<()>(&mut old, &format!("REPLICAOF 127.0.0.1 {}", new.port()));
    query::<()>(&mut old, "CLIENT UNPAUSE");
}

/// A release that reaches the old primary fails and is retried in the background.
fn check_release(result: leasehold::Result<()>) {
    if let Err(error) = result {
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    }
}

fn assert_no_write_is_lost(watched: &SentinelFixture) {
    for sentinel in &watched.sentinels {
        // Restores Sentinel's default, because the procedure must finish within this time.
        let command = format!("SENTINEL SET {SERVICE_NAME} down-after-milliseconds 30000");
        query::<()>(&mut connect(&sentinel.url()), &command);
    }
    let client = || watched.builder().ttl(TTL).build().unwrap();
    let holder = client();
    let held = holder.mutex("held").lock().unwrap();
    let (releaser, runner, acquirer) = (client(), client(), client());
    let (ready, is_ready) = crossbeam_channel::unbounded();

    let acquired = thread::scope(|scope| {
        let (start, started) = crossbeam_channel::unbounded::<()>();
        let await_split_brain = move || {
            ready.send(()).unwrap();
            let _ = started.recv(); // Returns when `start` is dropped.
        };
        let (wait, mutex) = (await_split_brain.clone(), releaser.mutex("released"));
        scope.spawn(move || {
            let guard = mutex.lock().unwrap();
            wait();
            check_release(guard.unlock());
        });
        let (wait, job) = (await_split_brain.clone(), runner.once("job"));
        scope.spawn(move || {
            let run = job.begin().unwrap().unwrap();
            wait();
            check_release(run.complete());
        });
        let mutex = acquirer.mutex("acquired");
        let acquired = scope.spawn(move || {
            await_split_brain();
            mutex.try_lock_for(secs(60)).unwrap().into_owned()
        });
        for _ in 0..3 {
            is_ready.recv_timeout(TIMEOUT).unwrap();
        }
        fail_over(watched, || drop(start));
        acquired.join().unwrap()
    });

    let other = client();
    on_other_thread(|| {
        let lock = |name| {
            other
                .mutex(name)
                .try_lock_for(TIMEOUT)
                .map(drop)
                .map_err(|e| e.kind())
        };
        let try_lock = |name| other.mutex(name).try_lock().map(drop).map_err(|e| e.kind());
        let released = lock("released");
        let job = other.once("job").try_begin_for(TIMEOUT);
        let is_completed = job.map(|run| run.is_none()).map_err(|e| e.kind());
        let busy = Err(ErrorKind::WouldBlock);
        assert_eq!(
            (
                released,
                is_completed,
                try_lock("acquired"),
                try_lock("held")
            ),
            (Ok(()), Ok(true), busy, busy)
        );
    });
    // The holder has been idle, so it may still have the old primary's address cached.
    check_release(held.unlock());
    other
        .mutex("held")
        .try_lock_for(TIMEOUT)
        .unwrap()
        .unlock()
        .unwrap();
    acquired.unlock().unwrap();
}

#[test]
fn pausing_writes_preserves_locks_releases_and_completions() {
    assert_no_write_is_lost(&SentinelFixture::start());
}

#[test]
fn procedure_works_with_min_replicas_to_write() {
    let watched = SentinelFixture::start();
    for server in &watched.servers {
        query::<()>(
            &mut connect(&server.url()),
            "CONFIG SET min-replicas-to-write 1",
        );
    }
    assert_no_write_is_lost(&watched);
}
