//! Renewals and releases while a cluster slot is migrating, and completions that arrive late.

use std::panic::{AssertUnwindSafe, catch_unwind};

use leasehold::{AttemptOutcome, Client, ErrorKind, Predecessor};
use test_support::prelude::*;

/// The keys that have already moved to the target node.
#[derive(Clone, Copy, Debug)]
enum Moved {
    Nothing,
    Lock,
    Record,
    Both,
}

const STAGES: [Moved; 4] = [Moved::Nothing, Moved::Lock, Moved::Record, Moved::Both];

/// A cluster in which the slot of the lock `name` migrates from node 0 to node 1.
struct Migration {
    client: Client,
    name: String,
    cluster: ClusterFixture,
}

impl Migration {
    fn new() -> Migration {
        let cluster = ClusterFixture::start(2, 0);
        Migration {
            client: cluster.builder().build().unwrap(),
            name: cluster.name_on("job", 0),
            cluster,
        }
    }

    /// Runs `f` in the middle of the migration.
    fn during<R>(&self, kind: LockType, moved: Moved, f: impl FnOnce() -> R) -> R {
        let (slot, lock) = (self.cluster.slot(&self.name), kind.key(&self.name));
        self.cluster.begin_migration(slot, 0, 1);
        self.move_keys(|key| match moved {
            Moved::Nothing => false,
            Moved::Lock => key == lock,
            Moved::Record => key != lock,
            Moved::Both => true,
        });
        let result = f();
        self.move_keys(|_| true);
        self.cluster.finish_migration(slot, 1);
        result
    }

    fn move_keys(&self, filter: impl Fn(&str) -> bool) {
        let keys: Vec<String> = self.cluster.nodes[0].query("KEYS *");
        for key in keys.iter().filter(|key| filter(key)) {
            self.cluster.migrate_key(key, 0, 1);
        }
    }
}

#[test]
fn delayed_extend_does_not_shorten_the_lease() {
    let it = Migration::new();
    let guard = it
        .client
        .mutex(&it.name)
        .with_fixed_lease(secs(30))
        .lock()
        .unwrap();
    let node = &it.cluster.nodes[0];
    it.during(LockType::Mutex, Moved::Record, || {
        guard.extend(secs(40)).unwrap();
        let delayed = node.proxy.commands().into_iter().rfind(|c| is_renewal(c));
        guard.extend(secs(300)).unwrap();
        node.replay(&delayed.unwrap());
        assert!(node.ttl(&it.name) > secs(200));
        guard.extend(secs(20)).unwrap();
        assert!(node.ttl(&it.name) <= secs(20));
    });
}

#[test]
fn clean_release_is_not_reported_as_abandoned() {
    for_each(STAGES, |moved| {
        let it = Migration::new();
        let mutex = it.client.mutex(&it.name);
        let guard = mutex.lock().unwrap();
        it.during(LockType::Mutex, moved, || guard.unlock())
            .unwrap();
        let next = mutex.try_lock_for(TIMEOUT).unwrap();
        assert_eq!(*next.predecessor(), Predecessor::Clean);
    });
}

#[test]
fn panic_releases_the_lock_and_is_reported() {
    for_each(STAGES, |moved| {
        let it = Migration::new();
        let mutex = it.client.mutex(&it.name);
        let guard = mutex.lock().unwrap();
        let work = AssertUnwindSafe(move || {
            let _guard = guard;
            std::panic::resume_unwind(Box::new(()))
        });
        let _ = it.during(LockType::Mutex, moved, || catch_unwind(work));
        assert_eq!(it.client.metrics().release_errors, 0);
        let next = mutex.try_lock_for(TIMEOUT).unwrap();
        let predecessor = next.predecessor();
        assert!(
            matches!(predecessor, Predecessor::Panicked { .. }),
            "{predecessor:?}"
        );
    });
}

#[test]
fn release_starts_the_cooldown() {
    for_each(STAGES, |moved| {
        let it = Migration::new();
        let mutex = it.client.mutex(&it.name).with_hold_at_least(secs(300));
        let guard = mutex.lock().unwrap();
        it.during(LockType::Mutex, moved, || guard.unlock())
            .unwrap();
        assert_eq!(error_kind(mutex.try_lock()), Some(ErrorKind::WouldBlock));
        assert!(it.cluster.nodes[1].ttl(&it.name) > secs(200));
    });
}

#[test]
fn completion_is_stored_with_its_result() {
    for_each(STAGES, |moved| {
        let it = Migration::new();
        let once = it.client.once(&it.name);
        let run = once.begin().unwrap().unwrap();
        it.during(LockType::Once, moved, || run.complete_with("42"))
            .unwrap();
        assert!(once.try_begin().unwrap().is_none());
        assert!(it.client.flush(TIMEOUT));
        assert_eq!(once.get().unwrap().unwrap().value(), b"42");
        assert_eq!(
            once.history().unwrap()[0].outcome,
            AttemptOutcome::Succeeded
        );
    });
}

#[test]
fn failure_is_recorded_in_the_history() {
    for_each(STAGES, |moved| {
        let it = Migration::new();
        let once = it.client.once(&it.name).every(secs(3600));
        let run = once.begin().unwrap().unwrap();
        it.during(LockType::Once, moved, || run.fail(3)).unwrap();
        assert_eq!(
            once.history().unwrap()[0].outcome,
            AttemptOutcome::Failed { exit_code: Some(3) }
        );
        assert!(once.try_begin().unwrap().is_some());
    });
}

/// The completion is stored, but the release is interrupted and retried after the migration.
#[test]
fn resumed_completion_does_not_restore_an_invalidated_value() {
    let it = Migration::new();
    let run = it.client.once(&it.name).begin().unwrap().unwrap();
    let (source, target) = (&it.cluster.nodes[0], &it.cluster.nodes[1]);
    source.proxy.rule(
        |c| c.runs("once_record_attempt"),
        Action::DropRequest,
        Times::Always,
    );
    target.proxy.rule(
        |c| c.runs("once_release") || c.runs("once_record_attempt"),
        Action::DropRequest,
        Times::Always,
    );
    it.during(LockType::Once, Moved::Nothing, || run.complete_with("42"))
        .unwrap_err();
    let once = it.cluster.builder().build().unwrap().once(&it.name);
    assert!(once.invalidate(&once.get().unwrap().unwrap()).unwrap());
    assert_eq!(once.history().unwrap()[0].outcome, AttemptOutcome::Running);
    let retry = source
        .proxy
        .commands()
        .into_iter()
        .rfind(|c| c.runs("once_release"));
    assert_eq!(target.replay(&retry.unwrap()), redis::Value::Int(1));
    assert!(once.get().unwrap().is_none());
}

#[test]
fn late_completion_is_accepted_only_if_nobody_intervened() {
    #[derive(Debug, PartialEq)]
    enum Rival {
        Absent,
        Holds,
        Released,
        Expired,
        ForceUnlocked,
    }
    use Rival::*;

    for_each([Absent, Holds, Released, Expired, ForceUnlocked], |rival| {
        let scene = ProxiedServer::start();
        let (client, once) = (scene.client(), scene.direct_client().once("job"));
        let expire = || {
            let key = LockType::Once.key("job");
            query::<()>(&mut scene.connection(), &format!("PEXPIRE {key} 1"));
            eventually("the lease expires", || !scene.exists(&key));
        };
        let run = client.once("job").begin().unwrap().unwrap();
        scene.proxy.refuse(true);
        scene.proxy.disconnect_all();
        run.complete_with("42").unwrap_err();
        if rival == ForceUnlocked {
            assert!(once.force_unlock().unwrap());
        }
        expire();
        let acquires = matches!(rival, Holds | Released | Expired);
        let next = acquires.then(|| once.try_begin().unwrap().unwrap());
        match rival {
            Released => drop(next),
            Expired => expire(),
            _ => {}
        }
        scene.proxy.refuse(false);
        assert!(client.flush(TIMEOUT));
        assert_eq!(
            once.get().unwrap().map(|done| done.value().to_vec()),
            (rival == Absent).then(|| b"42".to_vec())
        );
    });
}

#[test]
fn late_completion_survives_a_migration() {
    let it = Migration::new();
    let once = it.client.once(&it.name);
    let run = once.begin().unwrap().unwrap();
    it.cluster.nodes[0].query::<()>(&format!("PEXPIRE {} 0", LockType::Once.key(&it.name)));
    let result = it.during(LockType::Once, Moved::Nothing, || run.complete_with("42"));
    assert!(it.client.flush(TIMEOUT));
    assert_eq!(once.get().unwrap().unwrap().value(), b"42");
    assert_eq!(error_kind(result), Some(ErrorKind::Unavailable));
}

/// The first attempt deletes the key, so the retry is redirected to the target node.
#[test]
fn interrupted_release_is_indeterminate_after_a_redirect() {
    let it = Migration::new();
    let guard = it.client.mutex(&it.name).lock().unwrap();
    let node = &it.cluster.nodes[0];
    let source = include_str!("../../src/protocol/lua/release_key.lua");
    load_scripts(&mut node.connection(), [source].into_iter());
    let lock_only = [it.name.clone().into_bytes()];
    node.proxy.rule(
        move |c| c.keys() == lock_only,
        Action::DisconnectBeforeReply,
        Times::Once,
    );
    let result = it.during(LockType::Mutex, Moved::Nothing, || guard.unlock());
    assert_eq!(error_kind(result), Some(ErrorKind::Indeterminate));
}

#[test]
fn duplicate_release_does_not_restart_the_cooldown() {
    let it = Migration::new();
    let guard = it
        .client
        .mutex(&it.name)
        .with_hold_at_least(secs(300))
        .lock()
        .unwrap();
    let node = &it.cluster.nodes[0];
    it.during(LockType::Mutex, Moved::Nothing, || {
        guard.unlock().unwrap();
        node.query::<()>(&format!("EXPIRE {} 100", it.name));
        let reply = node.replay(node.proxy.commands().last().unwrap());
        assert_eq!(reply, redis::Value::Int(1));
        assert!(node.ttl(&it.name) <= secs(100));
    });
}
