//! What happens after a server has restarted empty, depending on who reaches it first.
//!
//! A proxy holds the waiter back until its turn. The holder's lease is fixed, so it sends nothing
//! by itself.

use std::sync::mpsc;

use super::HOUR;
use crate::conformance::fixture::*;

#[derive(Clone, Copy, Debug, PartialEq)]
enum First {
    Renewal,
    Release,
    Failure,
    Waiter,
    Newcomer,
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    Single(LockType),
    /// The mutexes `job` and `other`.
    Set,
}

/// The guard of any [`Kind`].
enum Held {
    Single(AnyGuard),
    Set(leasehold::MultiMutexGuard),
}

impl Kind {
    fn acquire(self, client: &Client, wait: Wait) -> leasehold::Result<Held> {
        // Nothing expires or is renewed unless the test asks for it.
        let options = fixed_lease(HOUR);
        match self {
            Self::Single(kind) => {
                let lock = kind.of(client, "job").with_options(options);
                lock.acquire(AcquireMethod::With(wait)).map(Held::Single)
            }
            Self::Set => {
                let set = client.multi_mutex(["job", "other"]).with_options(options);
                set.lock_with(wait).map(Held::Set)
            }
        }
    }

    fn rival(self) -> Self {
        match self {
            Self::Single(kind) => Self::Single(kind.conflicting()),
            Self::Set => Self::Set,
        }
    }

    /// Returns the type of the lock `job`.
    fn lock_type(self) -> LockType {
        match self {
            Self::Single(kind) => kind,
            Self::Set => LockType::Mutex,
        }
    }

    /// Whether the next holder should see a clean predecessor.
    fn is_clean(self, has_failed: bool) -> bool {
        // A job reports every run that ends without a completion.
        let kind = self.lock_type();
        kind.is_shared() || (!has_failed && kind != LockType::Job)
    }
}

impl Held {
    fn leases(&self) -> Vec<Lease> {
        match self {
            Self::Single(guard) => vec![guard.lease()],
            Self::Set(guard) => guard.leases().to_vec(),
        }
    }

    fn predecessors_are_clean(&self) -> Vec<bool> {
        let leases = self.leases().into_iter();
        leases.map(|lease| lease.predecessor().is_clean()).collect()
    }
}

fn run(kind: Kind, first: First, has_waiter: bool) -> TestResult {
    let server = Server::start()?;
    // At the newcomer's address, deadlock detection would refuse it without asking the server.
    let holder_proxy = Proxy::to(&server);
    let holder_client = &client_with_long_timeouts(Client::builder().url(holder_proxy.url()));
    let held = kind.acquire(holder_client, Wait::immediate())?;
    let leases = held.leases();

    let proxy = Proxy::to(&server);
    let client = client_with_long_timeouts(Client::builder().url(proxy.url()));
    let (sender, granted) = mpsc::channel();
    let is_attempt = |request: &Request| {
        let script = request.script();
        script.is_some_and(|script| script.ends_with("/acquire"))
    };
    if has_waiter {
        thread::spawn(move || {
            let held = kind.rival().acquire(&client, Wait::from(3 * TIMEOUT));
            sender.send(held.map(|held| held.predecessors_are_clean()))
        });
        // The second poll proves that the waiter has the reply to the first.
        let is_poll = |request: &_| kind.lock_type().matches_script("acquire", "job", request);
        eventually("the waiter polls", || proxy.count(is_poll) >= 3);
    }
    let barrier = proxy.always(is_attempt, Action::Reject);
    server.restart()?;
    eventually("the holder reconnects", || holder_client.ping().is_ok());

    let newcomer = server.client();
    let try_lock = || kind.rival().acquire(&newcomer, Wait::immediate());
    match first {
        First::Renewal => {
            for lease in &leases {
                assert_lost(lease.extend(HOUR), LossReason::Revoked);
            }
            assert_err(try_lock(), WouldBlock);
        }
        First::Release => {}
        First::Failure => leases.iter().for_each(Lease::abandon),
        First::Waiter => {
            barrier.remove();
            let lock = kind.lock_type().of(&newcomer, "job");
            let state = || lock.inspect().map(|info| info.state).ok();
            eventually("the cooldown starts", || {
                state() == Some(LockState::Cooldown)
            });
            assert_err(try_lock(), WouldBlock);
        }
        First::Newcomer => {
            // Nothing has told the server of the holder, so the two overlap. The holder must not
            // make that worse.
            let overlapping = try_lock()?;
            for lease in &leases {
                assert_lost(lease.extend(HOUR), LossReason::Revoked);
            }
            drop(held);
            overlapping.leases().iter().try_for_each(Lease::verify)?;
            drop(overlapping);
            barrier.remove();
            if has_waiter {
                granted.recv()??;
            }
            return Ok(());
        }
    }
    assert!(granted.try_recv().is_err(), "the waiter overlaps");

    drop(held);
    barrier.remove();
    let are_clean = if has_waiter {
        granted.recv()??
    } else {
        try_lock()?.predecessors_are_clean()
    };
    // A holder that knows of its loss reports its work as unfinished.
    let has_failed = matches!(first, First::Renewal | First::Failure);
    assert_eq!(are_clean, vec![kind.is_clean(has_failed); leases.len()]);
    Ok(())
}

#[rstest]
#[case::mutex(Kind::Single(LockType::Mutex))]
#[ignore = "long level"]
#[case::write(Kind::Single(LockType::Write))]
#[ignore = "long level"]
#[case::read(Kind::Single(LockType::Read))]
#[ignore = "long level"]
#[case::job(Kind::Single(LockType::Job))]
#[ignore = "long level"]
#[case::set(Kind::Set)]
#[ignore = "long level"]
#[case::reentrant(Kind::Single(LockType::Reentrant))]
#[ignore = "long level"]
#[case::fair(Kind::Single(LockType::Fair))]
#[ignore = "long level"]
#[case::permit(Kind::Single(LockType::Permit))]
#[ignore = "long level"]
#[case::permits(Kind::Single(LockType::Permits))]
fn only_a_newcomer_overlaps_and_nobody_is_misreported_or_delayed(#[case] kind: Kind) {
    let rows = [
        (First::Renewal, false),
        (First::Renewal, true),
        (First::Release, false),
        (First::Release, true),
        (First::Failure, false),
        (First::Failure, true),
        (First::Waiter, true),
        (First::Newcomer, false),
        (First::Newcomer, true),
    ];
    for_each(rows, |(first, has_waiter)| {
        run(kind, first, has_waiter).unwrap()
    });
}

/// Newcomers that share the lock leave a later token than the one that the waiter has seen.
#[rstest]
#[case::reader(LockType::Read, false)]
#[ignore = "long level"]
#[case::reader_after_a_snapshot(LockType::Read, true)]
#[ignore = "long level"]
#[case::permit(LockType::Permit, false)]
#[ignore = "long level"]
#[case::permit_after_a_snapshot(LockType::Permit, true)]
fn newcomer_does_not_hide_the_loss(
    #[case] kind: LockType,
    #[case] has_snapshot: bool,
    #[values(First::Waiter, First::Renewal, First::Release)] next: First,
) -> TestResult {
    let directory = DataDirectory::create();
    let server = Server::start_with(["--dir", directory.path().to_str().unwrap()])?;
    let kind = Kind::Single(kind);
    let come_and_go = || kind.acquire(&server.client(), Wait::immediate()).map(drop);
    if has_snapshot {
        come_and_go()?;
        server.query::<()>("SAVE");
    }
    let holder_proxy = Proxy::to(&server);
    let holder = client_with_long_timeouts(Client::builder().url(holder_proxy.url()));
    let held = kind.acquire(&holder, Wait::immediate())?;
    let proxy = Proxy::to(&server);
    let client = client_with_long_timeouts(Client::builder().url(proxy.url()));
    let waiter = thread::spawn(move || {
        kind.rival()
            .acquire(&client, (3 * TIMEOUT).into())
            .map(drop)
    });
    let lock_type = kind.lock_type();
    let is_poll = move |request: &Request| lock_type.matches_script("acquire", "job", request);
    eventually("the waiter polls", || proxy.count(is_poll) >= 3);
    let barrier = proxy.always(is_poll, Action::Reject);
    server.restart()?;
    eventually("the holder reconnects", || holder.ping().is_ok());
    // Those polls have taken over a second, which is the least that a record notes as a gap.
    come_and_go()?;

    let lock = lock_type.of(&server.client(), "job");
    match next {
        First::Waiter => barrier.remove(),
        First::Renewal => _ = assert_lost(held.leases()[0].extend(HOUR), LossReason::Revoked),
        _ => {}
    }
    if next != First::Release {
        eventually("the cooldown starts", || {
            waiter.is_finished()
                || lock
                    .inspect()
                    .is_ok_and(|it| it.state == LockState::Cooldown)
        });
        assert!(!waiter.is_finished(), "the waiter overlaps");
    }
    drop(held);
    barrier.remove();
    Ok(join_thread(waiter)?)
}

#[test]
fn watchdog_protects_its_holder() -> TestResult {
    let server = Server::start()?;
    let guard = server.client().mutex("job").with_ttl(secs(9)).lock()?;
    server.restart()?;
    wait_until_ended(guard.lease());
    let rival = server.client().mutex("job");
    assert_eq!(rival.inspect()?.state, LockState::Cooldown);
    let token = guard.lease().fencing_token().get();
    assert_lost(guard.unlock(), LossReason::Revoked);
    assert_eq!(abandoned_token(rival.try_lock()?.lease()), Some(token));
    Ok(())
}

#[test]
fn job_that_completes_first_is_not_repeated() -> TestResult {
    let server = Server::start()?;
    let job = server.client().job("job");
    job.run(|_| {
        server.query::<()>("FLUSHALL");
        Ok::<_, leasehold::Error>(())
    })?;
    assert!(job.begin(Wait::immediate())?.is_none());
    Ok(())
}
