//! Waiters and holders keep a server that has lost data from granting a lock that is still held.

mod first_to_arrive;
mod healthy;

use std::thread::JoinHandle;

use crate::conformance::fixture::*;

const HOUR: Duration = secs(3600);

/// A server that can be killed, with a holder and a waiter that are clients of their own.
struct Contest {
    server: Server,
    _directory: DataDirectory,
    kind: LockType,
    holder: BackgroundHolder,
}

impl Contest {
    fn start(kind: LockType, ttl: Duration) -> Self {
        let directory = DataDirectory::create();
        let server = Server::start_with(["--dir", directory.path().to_str().unwrap()]).unwrap();
        let lock = kind.of(&server.client(), "job").with_ttl(ttl);
        Self {
            holder: lock.hold_in_background(),
            server,
            _directory: directory,
            kind,
        }
    }

    fn rival(&self) -> AnyLock {
        self.kind.conflicting().of(&self.server.client(), "job")
    }

    /// Returns a thread that waits for the lock, and then returns its lease.
    fn wait(&self) -> JoinHandle<Lease> {
        let lock = self.rival();
        let waiter = thread::spawn(move || lock.lock().unwrap().lease());
        self.wait_for_two_polls();
        waiter
    }

    /// A waiter sends its second poll only once it has the reply to the first.
    fn wait_for_two_polls(&self) {
        let key = self.kind.key("job");
        let waiters = match self.kind {
            LockType::Mutex | LockType::Reentrant | LockType::Fair => "{job}:lh:waiters".into(),
            _ => format!("{key}:waiters"),
        };
        let polls = || {
            self.server
                .query::<Vec<String>>(&format!("HVALS {waiters}"))
        };
        for _ in 0..2 {
            let before = polls();
            eventually("the waiter polls", || polls() != before);
        }
    }

    fn wait_for_cooldown(&self) {
        let lock = self.rival();
        eventually("the cooldown starts", || {
            lock.inspect()
                .is_ok_and(|info| info.state == LockState::Cooldown)
        });
    }
}

#[template]
#[rstest]
#[case::mutex(LockType::Mutex)]
#[case::write(LockType::Write)]
#[ignore = "long level"]
#[case::fair(LockType::Fair)]
#[ignore = "long level"]
#[case::read(LockType::Read)]
#[ignore = "long level"]
#[case::job(LockType::Job)]
#[ignore = "long level"]
#[case::permit(LockType::Permit)]
#[ignore = "long level"]
#[case::permits(LockType::Permits)]
fn kinds(#[case] kind: LockType) {}

#[apply(kinds)]
fn exit_shortens_the_cooldown_of_a_forgotten_holder_that_was_alone(kind: LockType) -> TestResult {
    let server = Server::start()?;
    let client = server.client();
    let guard = kind
        .of(&client, "job")
        .with_options(fixed_lease(HOUR))
        .lock()?;
    server.restart()?;
    eventually("the holder notices", || {
        guard.extend(HOUR).is_err_and(|error| error.is_lost())
    });
    let rival = kind.conflicting().of(&server.client(), "job");
    assert_err(rival.try_lock(), WouldBlock);
    leasehold::testing::begin_exit(&client);
    if matches!(kind, LockType::Read | LockType::Permits) {
        // Another holder may not have noticed yet.
        assert!(rival.inspect()?.expires_in > Some(HOUR / 2));
    } else {
        roughly_within(secs(1), || rival.try_lock_for(TIMEOUT))?.unlock()?;
    }
    Ok(())
}

#[apply(kinds)]
fn restarted_server_is_protected_until_the_holder_releases(kind: LockType) -> TestResult {
    let contest = Contest::start(kind, HOUR);
    let waiter = contest.wait();
    contest.server.restart()?;
    contest.wait_for_cooldown();
    assert_err(contest.rival().try_lock(), WouldBlock);
    assert!(!waiter.is_finished());

    let token = contest.holder.lease.fencing_token();
    // The first request may find its connection closed, which leaves the release unconfirmed.
    let _ = contest.holder.unlock();
    let next = join_thread(waiter);
    assert!(next.fencing_token() > token);
    // A job reports every run that ends without a completion.
    assert_eq!(next.predecessor().is_clean(), kind != LockType::Job);
    Ok(())
}

#[apply(kinds)]
fn forgotten_holder_learns_of_the_loss_and_the_cooldown_ends_within_a_ttl(
    kind: LockType,
) -> TestResult {
    let contest = Contest::start(kind, SHORT_TTL);
    let waiter = contest.wait();
    contest.server.restart()?;
    let (elapsed, next) = timed(|| join_thread(waiter));
    assert!(contest.holder.lease.check().is_err());
    assert!(elapsed >= SHORT_TTL - ms(500), "{elapsed:?}");
    // It begins with the next poll, and the restart may have prolonged the pause before that.
    assert_within(elapsed, SHORT_TTL + secs(2), "the cooldown");
    assert_eq!(next.predecessor().is_clean(), kind.is_shared());
    Ok(())
}

#[apply(kinds)]
fn snapshot_from_before_a_renewal_is_protected_until_force_unlock(kind: LockType) -> TestResult {
    let contest = Contest::start(kind, HOUR);
    // Save the lease as it would be if it had been granted an hour ago.
    let key = kind.key("job");
    let original: Vec<u8> = contest.server.query(&format!("DUMP {key}"));
    if kind.is_counted() {
        let owner: Vec<String> = contest.server.query(&format!("ZRANGE {key} -1 -1"));
        let expire = format!("ZADD {key} 1000000000001 {}", owner[0]);
        contest.server.query::<()>(&expire);
    } else {
        contest.server.query::<()>(&format!("DEL {key}"));
    }
    contest.server.query::<()>("SAVE");
    redis::cmd("RESTORE")
        .arg((&key, HOUR.as_millis() as u64, original, "REPLACE"))
        .exec(&mut contest.server.connection())?;

    let waiter = contest.wait();
    contest.server.restart()?;
    contest.wait_for_cooldown();
    assert!(!waiter.is_finished());
    assert!(contest.rival().force_unlock()?);
    let next = join_thread(waiter);
    assert_eq!(next.predecessor().is_clean(), kind.is_shared());
    Ok(())
}

#[apply(kinds)]
fn restart_that_loses_nothing_delays_nobody(kind: LockType) -> TestResult {
    let contest = Contest::start(kind, HOUR);
    let waiter = contest.wait();
    contest.server.query::<()>("SAVE");
    contest.server.restart()?;
    contest.wait_for_two_polls();
    assert_eq!(contest.rival().inspect()?.state, LockState::Held);
    contest.holder.unlock()?;
    join_thread(waiter);
    Ok(())
}

#[apply(kinds)]
fn newcomer_gets_its_lock_from_a_new_server_at_once(kind: LockType) -> TestResult {
    let contest = Contest::start(kind, HOUR);
    contest.server.restart()?;
    Ok(contest.rival().try_lock()?.unlock()?)
}

#[apply(kinds)]
fn cooldown_that_is_deleted_does_not_come_back(kind: LockType) {
    let contest = Contest::start(kind, HOUR);
    let waiter = contest.wait();
    let delete = || {
        contest
            .server
            .query::<()>(&format!("DEL {}", kind.key("job")))
    };
    delete();
    contest.wait_for_cooldown();
    delete();
    let next = join_thread(waiter);
    assert_eq!(next.predecessor().is_clean(), kind.is_shared());
}

#[test]
fn lock_any_protects_every_member() -> TestResult {
    let redis = ProxiedServer::start();
    let holder = redis.direct_client_with_ttl(HOUR);
    let (a, b) = (holder.mutex("a").lock()?, holder.mutex("b").lock()?);
    let set = redis.client().multi_mutex(["a", "b"]);
    let waiter = thread::spawn(move || set.lock_any().unwrap().name().to_owned());
    let attempts = |name| {
        let is_attempt = |request: &_| LockType::Mutex.matches_script("acquire", name, request);
        redis.proxy.count(is_attempt)
    };
    eventually("both are tried", || attempts("a") > 2 && attempts("b") > 2);

    redis.query::<()>("FLUSHALL");
    eventually("both are protected", || {
        redis.exists("a") && redis.exists("b")
    });
    assert!(!waiter.is_finished());
    assert_lost(b.unlock(), LossReason::Revoked);
    assert_eq!(join_thread(waiter), "b");
    drop(a);
    Ok(())
}

#[test]
fn thread_inherits_what_the_head_of_its_local_queue_has_seen() -> TestResult {
    let contest = Contest::start(LockType::Mutex, HOUR);
    let client = contest.server.client();
    let token = CancellationToken::new();
    let spawn = |wait: Wait| {
        let mutex = client.mutex("job");
        thread::spawn(move || mutex.lock_with(wait).map(drop))
    };
    let head = spawn(Wait::forever().cancelled_by(&token));
    contest.wait_for_two_polls();
    let next = spawn(Wait::forever());
    eventually("a thread queues", || {
        leasehold::testing::queued(&client) == 1
    });

    contest.server.kill()?;
    token.cancel();
    assert_err(join_thread(head), Cancelled);
    contest.server.restart()?;
    contest.wait_for_cooldown();
    assert!(contest.rival().force_unlock()?);
    Ok(join_thread(next)?)
}

#[test]
fn shared_value_is_protected() -> TestResult {
    let redis = ProxiedServer::start();
    let holder = redis.direct_client_with_ttl(HOUR).shared_value::<u32>("n");
    let mut waiter = None;
    let result = holder.update(|n| {
        let value = redis.client().shared_value::<u32>("n");
        waiter = Some(thread::spawn(move || value.update(|n| *n += 1)));
        let info = || holder.inspect().unwrap();
        eventually("a client waits", || info().waiter_count == 1);
        redis.query::<()>("FLUSHALL");
        eventually("it is protected", || info().state == LockState::Cooldown);
        *n += 10;
    });
    assert_err(result, Lost);
    join_thread(waiter.unwrap())?;
    assert_eq!(holder.get()?, 1);
    Ok(())
}
