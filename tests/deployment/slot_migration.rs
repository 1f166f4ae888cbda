//! Locks whose cluster slot is migrating, and the late completions that this can cause.

use leasehold::inspect::AttemptOutcome;
use rstest::rstest;
use test_support::prelude::*;

use crate::deployment::cluster::nodes_with;
use crate::deployment::helpers::*;

/// The keys that have already moved to the target node.
#[derive(Clone, Copy, Debug)]
enum Moved {
    Nothing,
    Lock,
    Record,
    Both,
}

const STAGES: [Moved; 4] = [Moved::Nothing, Moved::Lock, Moved::Record, Moved::Both];

/// The slot of the lock `name`, which is about to migrate from node 0 to node 1.
struct Slot<'a> {
    cluster: &'a ClusterFixture,
    name: &'a str,
    moved: Moved,
}

impl Slot<'_> {
    /// Migrates the slot, and runs `f` partway through.
    fn migrate<R>(&self, kind: LockType, f: impl FnOnce() -> R) -> R {
        let (slot, lock) = (self.cluster.slot(self.name), kind.key(self.name));
        let move_keys = |filter: &dyn Fn(&str) -> bool| {
            let list = format!("CLUSTER GETKEYSINSLOT {slot} 100");
            let keys: Vec<String> = self.cluster.nodes[0].query(&list);
            for key in keys.iter().filter(|key| filter(key)) {
                self.cluster.migrate_key(key, 0, 1);
            }
        };
        self.cluster.begin_migration(slot, 0, 1);
        move_keys(&|key| match self.moved {
            Moved::Nothing => false,
            Moved::Lock => key == lock,
            Moved::Record => key != lock,
            Moved::Both => true,
        });
        let result = f();
        move_keys(&|_| true);
        self.cluster.finish_migration(slot, 1);
        result
    }
}

/// Runs `test` with a new client and slot for each stage.
fn at_stages(stages: &[Moved], test: impl Fn(Client, Slot<'_>) -> TestResult) -> TestResult {
    let cluster = &ClusterFixture::start(2, 0);
    stages.iter().try_for_each(|&moved| {
        println!("stage: {moved:?}");
        let name = &cluster.name_on(&format!("{moved:?}"), 0);
        test(
            cluster.builder().build()?,
            Slot {
                cluster,
                name,
                moved,
            },
        )
    })
}

#[test]
#[ignore = "long level"]
fn holders_and_waiters_follow_the_slot() -> TestResult {
    at_stages(&[Moved::Both], |other, slot| {
        try_each(LockType::ALL, |kind| {
            let holder = slot.cluster.builder().ttl(secs(6)).build()?;
            let name = &slot.cluster.name_on(&format!("{kind:?}"), 0);
            let guard = kind.conflicting().of(&holder, name).lock()?;
            let waiter = enqueue_waiter(kind.of(&other, name));
            Slot { name, ..slot }.migrate(kind, || ());
            wait_for_renewals(&holder, 2);
            // The lock was released on the new node, and did not merely expire there.
            let next = assert_handoff(guard, waiter)?;
            kind.of(&other, name).assert_released_before(&next);
            Ok(kind.of(&other, name).try_lock()?.unlock()?)
        })
    })
}

#[test]
#[ignore = "long level"]
fn split_keys_are_renewed_and_released() -> TestResult {
    at_stages(&[Moved::Lock, Moved::Record], |client, slot| {
        let names = [slot.name.to_owned(), format!("{{{}}}sibling", slot.name)];
        let multi = client.multi_mutex(names.clone()).with_ttl(secs(6));
        let guard = multi.lock()?;
        slot.migrate(LockType::Mutex, || {
            wait_for_renewals(&client, 4);
            guard.unlock().unwrap();
            assert!(names.iter().all(|n| nodes_with(slot.cluster, n).is_empty()));
            // An acquire needs all of its keys on one node.
            assert_fails(probe(&client, slot.name), ErrorKind::Unavailable);
        });
        Ok(multi.try_lock_for(TIMEOUT)?.unlock()?)
    })
}

/// Pruning deletes the queue, and the server aborts a script that reads a missing key.
#[rstest]
#[case::mutex(LockType::Mutex, "lh")]
#[ignore = "long level"]
#[case::rw_lock(LockType::Write, "lh:rw")]
fn release_survives_a_dead_waiter(#[case] kind: LockType, #[case] infix: &str) -> TestResult {
    at_stages(&[Moved::Nothing], |client, slot| {
        let (source, name) = (&slot.cluster.nodes[0], slot.name);
        let guard = kind.of(&client, name).lock()?;
        source.query::<()>(&format!("ZADD {{{name}}}:{infix}:queue 1 dead"));
        source.query::<()>(&format!("HSET {{{name}}}:{infix}:waiters dead 1"));
        slot.migrate(kind, || {
            guard.unlock()?;
            let is_free = || nodes_with(slot.cluster, &kind.key(name)).is_empty();
            eventually("the lock is released", is_free);
            Ok(())
        })
    })
}

#[test]
fn delayed_extend_does_not_shorten_the_lease() -> TestResult {
    at_stages(&[Moved::Record], |client, slot| {
        let source = &slot.cluster.nodes[0];
        let guard = client
            .mutex(slot.name)
            .with_options(fixed_lease(secs(30)))
            .lock()?;
        slot.migrate(LockType::Mutex, || {
            guard.lease().extend(secs(40))?;
            let delayed = source.last_request("renew");
            guard.lease().extend(secs(300))?;
            source.replay(&delayed);
            assert!(source.ttl(slot.name) > secs(200));
            guard.lease().extend(secs(20))?;
            assert!(source.ttl(slot.name) > secs(200));
            Ok(())
        })
    })
}

#[test]
fn clean_release_is_recorded() -> TestResult {
    at_stages(&STAGES, |client, slot| {
        let guard = client.mutex(slot.name).lock()?;
        slot.migrate(LockType::Mutex, || guard.unlock())?;
        let next = client.mutex(slot.name).try_lock_for(TIMEOUT)?;
        assert_eq!(*next.predecessor(), Predecessor::Clean);
        Ok(())
    })
}

#[test]
#[ignore = "long level"]
fn panic_is_recorded() -> TestResult {
    at_stages(&STAGES, |client, slot| {
        let guard = client.mutex(slot.name).lock()?;
        slot.migrate(LockType::Mutex, || drop_while_panicking(guard));
        assert_eq!(client.metrics().release_errors, 0);
        let next = client.mutex(slot.name).try_lock_for(TIMEOUT)?;
        assert!(
            panicked_token(next.lease()).is_some(),
            "{:?}",
            next.predecessor()
        );
        Ok(())
    })
}

#[test]
#[ignore = "long level"]
fn release_starts_the_cooldown() -> TestResult {
    at_stages(&STAGES, |client, slot| {
        let mutex = client
            .mutex(slot.name)
            .with_options(hold_at_least(secs(300)));
        let guard = mutex.lock()?;
        slot.migrate(LockType::Mutex, || guard.unlock())?;
        assert_fails(mutex.try_lock(), ErrorKind::WouldBlock);
        assert!(slot.cluster.nodes[1].ttl(slot.name) > secs(200));
        Ok(())
    })
}

#[test]
fn duplicate_release_does_not_restart_the_cooldown() -> TestResult {
    at_stages(&[Moved::Nothing], |client, slot| {
        let (source, name) = (&slot.cluster.nodes[0], slot.name);
        let guard = client
            .mutex(name)
            .with_options(hold_at_least(secs(300)))
            .lock()?;
        slot.migrate(LockType::Mutex, || {
            guard.unlock()?;
            source.query::<()>(&format!("EXPIRE {name} 100"));
            let duplicate = source.last_request("release_key");
            assert_eq!(
                source.replay(&duplicate),
                redis::Value::BulkString("held".into())
            );
            assert!(source.ttl(name) <= secs(100));
            Ok(())
        })
    })
}

/// The first attempt deletes the key, so the retry is redirected to the target node.
#[test]
fn interrupted_release_is_unconfirmed_after_a_redirect() -> TestResult {
    at_stages(&[Moved::Nothing], |client, slot| {
        let (source, guard) = (&slot.cluster.nodes[0], client.mutex(slot.name).lock()?);
        inject_once(source, "release_key", Action::DisconnectBeforeReply);
        assert_unconfirmed(&client, || slot.migrate(LockType::Mutex, || guard.unlock()));
        assert!(nodes_with(slot.cluster, slot.name).is_empty());
        Ok(())
    })
}

#[test]
#[ignore = "long level"]
fn completion_is_stored() -> TestResult {
    at_stages(&STAGES, |client, slot| {
        let job = client.job(slot.name);
        let run = job.begin(Wait::default())?.unwrap();
        slot.migrate(LockType::Job, || run.complete())?;
        assert!(job.begin(Wait::immediate())?.is_none());
        assert!(client.flush(TIMEOUT));
        assert_eq!(job.history()?[0].outcome, AttemptOutcome::Succeeded);
        assert_eq!(job.inspect()?.predecessor, Predecessor::Clean);
        Ok(())
    })
}

#[test]
#[ignore = "long level"]
fn failure_is_recorded_in_the_history() -> TestResult {
    at_stages(&STAGES, |client, slot| {
        let job = client.job(slot.name).every(secs(3600));
        let run = job.begin(Wait::default())?.unwrap();
        slot.migrate(LockType::Job, || run.fail("disk full"))?;
        let last = job.history()?.remove(0);
        assert_eq!(last.outcome, AttemptOutcome::Failed);
        assert_eq!(last.reason.as_deref(), Some("disk full"));
        assert!(job.begin(Wait::immediate())?.is_some());
        Ok(())
    })
}

/// The completion is stored, but the release is interrupted and retried after the migration.
#[test]
#[ignore = "long level"]
fn resumed_completion_is_not_stored_twice() -> TestResult {
    at_stages(&[Moved::Nothing], |client, slot| {
        let (source, target) = (&slot.cluster.nodes[0], &slot.cluster.nodes[1]);
        let run = client
            .job(slot.name)
            .with_ttl(secs(3))
            .begin(Wait::default())?
            .unwrap();
        inject(source, "release_history", Action::DropRequest);
        inject(target, "release_history", Action::DropRequest);
        slot.migrate(LockType::Job, || {
            run.complete().unwrap_err();
            // Holds back the client's own retry. This cannot come sooner, because on Redis 6, only
            // the target tells the client that the keys have to be released one by one.
            inject(target, "job/release", Action::DropRequest);
        });
        let job = slot.cluster.builder().build()?.job(slot.name);
        let read = format!("HGET {}:completion completed", LockType::Job.key(slot.name));
        let completed_at: u64 = target.query(&read);
        assert_eq!(job.history()?[0].outcome, AttemptOutcome::Running);
        let retry = source.last_request("job/release");
        assert_eq!(
            target.replay(&retry),
            redis::Value::BulkString("held".into())
        );
        assert_eq!(target.query::<u64>(&read), completed_at);
        Ok(())
    })
}

#[test]
#[ignore = "long level"]
fn late_completion_survives_a_migration() -> TestResult {
    at_stages(&[Moved::Nothing], |client, slot| {
        let job = client.job(slot.name).with_ttl(secs(3));
        let run = job.begin(Wait::default())?.unwrap();
        slot.cluster.nodes[0].query::<()>(&format!("PEXPIRE {} 0", LockType::Job.key(slot.name)));
        let result = slot.migrate(LockType::Job, || run.complete());
        assert_fails(result, ErrorKind::Unavailable);
        assert!(client.flush(TIMEOUT));
        assert_eq!(job.inspect()?.state, LockState::Completed);
        Ok(())
    })
}

#[test]
#[ignore = "long level"]
fn late_completion_is_accepted_only_if_nobody_intervened() -> TestResult {
    #[derive(Debug, PartialEq)]
    enum Rival {
        Absent,
        Holds,
        Released,
        Expired,
        ForceUnlocked,
    }
    use Rival::*;

    try_each([Absent, Holds, Released, Expired, ForceUnlocked], |rival| {
        let node = ProxiedServer::start();
        let (client, job) = (node.client(), node.direct_client().job("job"));
        let expire = || node.query::<()>("PEXPIRE {job}:lh:job 0");
        let run = client
            .job("job")
            .with_ttl(secs(3))
            .begin(Wait::default())?
            .unwrap();
        // The lease must outlast the retries in the foreground.
        node.query::<()>("PEXPIRE {job}:lh:job 60000");
        node.proxy.partition();
        run.complete().unwrap_err();
        if rival == ForceUnlocked {
            assert!(job.force_unlock()?);
        }
        expire();
        let acquires = matches!(rival, Holds | Released | Expired);
        let next = acquires.then(|| job.begin(Wait::immediate()).unwrap().unwrap());
        match rival {
            Released => drop(next),
            Expired => expire(),
            _ => {}
        }
        node.proxy.refuse(false);
        assert!(client.flush(TIMEOUT));
        let is_completed: bool = node.query("EXISTS {job}:lh:job:completion");
        assert_eq!(is_completed, rival == Absent);
        Ok(())
    })
}

/// `ASKING` applies only to the next command on its connection.
#[test]
#[ignore = "long level"]
fn redirected_requests_get_a_connection_to_themselves_when_the_pool_is_exhausted() -> TestResult {
    let cluster = ClusterFixture::start(2, 0);
    let client = client_with_long_timeouts(cluster.builder().pool_size(1));
    let tag = cluster.name_on("tag", 0);
    let lock = |i| client.mutex(format!("{{{tag}}}:{i}")).lock();
    let guards = (0..16).map(lock).collect::<leasehold::Result<Vec<_>>>()?;
    for node in &cluster.nodes {
        node.proxy.set_latency(ms(5));
    }
    let slot = Slot {
        cluster: &cluster,
        name: &tag,
        moved: Moved::Both,
    };
    slot.migrate(LockType::Mutex, || {
        let guards = guards.into_iter().map(leasehold::MutexGuard::into_sendable);
        for_each(guards, |guard| guard.unlock().unwrap());
    });
    assert!(cluster.nodes[1].proxy.count(named("ASKING")) >= 16);
    assert!((0..16).all(|i| nodes_with(&cluster, &format!("{{{tag}}}:{i}")).is_empty()));
    Ok(())
}

/// With replicas, a query also writes a probe, whose key is missing and so is redirected.
#[test]
#[ignore = "long level"]
fn query_waits_for_the_migration_and_is_applied_once() -> TestResult {
    let cluster = ClusterFixture::start(2, 1);
    let client = client_with_long_timeouts(cluster.builder());
    let name = &cluster.name_on("count", 0);
    let mut increment = redis::pipe();
    increment.incr(name, 1);
    assert_eq!(client.query::<(u32,)>(&increment)?, (1,));
    let source = &cluster.nodes[0];
    source.query::<()>("CONFIG RESETSTAT");
    let slot = Slot {
        cluster: &cluster,
        name,
        moved: Moved::Nothing,
    };
    let query = slot.migrate(LockType::Mutex, || {
        let query = thread::spawn(move || client.query::<(u32,)>(&increment));
        eventually("the query has been sent", || {
            let stats: String = source.query("INFO commandstats");
            stats.contains("cmdstat_multi")
        });
        query
    });
    assert_eq!(join_thread(query)?, (2,));
    Ok(())
}
