//! Commits, completions and grants, and a check that a primary has all that were confirmed.

use leasehold::{Error, MutexGuard, Result, Sendable};
use parking_lot::Mutex;
use test_support::prelude::*;

/// The hash tag of all names. It selects the first shard of a cluster.
pub(super) const TAG: &str = "{b}";
const INTERVAL: Duration = ms(50);

/// What the callers have been told.
#[derive(Default)]
pub(super) struct Traffic {
    commits: Mutex<Vec<String>>,
    completions: Mutex<Vec<String>>,
    guards: Mutex<Vec<Sendable<MutexGuard>>>,
    pub(super) errors: Mutex<Vec<Error>>,
    /// The duration of each round of calls, by the long-lived client only.
    pub(super) durations: Mutex<Vec<Duration>>,
}

impl Traffic {
    /// Makes each kind of call twenty times a second while `scenario` runs. With `has_newcomers`,
    /// another thread makes them with a new client each time, as commands of the CLI do.
    pub(super) fn during(
        builder: ClientBuilder,
        has_newcomers: bool,
        scenario: impl FnOnce(&Traffic) + Send,
    ) -> Traffic {
        let traffic = Traffic::default();
        let client = builder.clone().build().unwrap();
        let calls = [Self::commit, Self::complete, Self::take_and_keep];
        thread::scope(|scope| {
            let scenario = scope.spawn(|| {
                traffic.wait_for_progress();
                scenario(&traffic);
                traffic.wait_for_progress();
            });
            // Each kind has a thread, so that one that is held does not spare the others.
            for_each(0..calls.len() + usize::from(has_newcomers), |index| {
                while !scenario.is_finished() {
                    let (duration, result) = timed(|| match calls.get(index) {
                        Some(call) => call(&traffic, &client),
                        None => traffic.complete(&builder.clone().build()?),
                    });
                    if index < calls.len() {
                        traffic.durations.lock().push(duration);
                    }
                    traffic.errors.lock().extend(result.err());
                    thread::sleep(INTERVAL.saturating_sub(duration));
                }
            });
            scenario.join().unwrap();
        });
        traffic
    }

    fn commit(&self, client: &Client) -> Result<()> {
        let key = new_name();
        let guard = client.mutex(new_name()).lock()?;
        let () = guard.transaction(redis::pipe().set(&key, 1))?;
        self.commits.lock().push(key);
        Ok(())
    }

    fn complete(&self, client: &Client) -> Result<()> {
        let name = new_name();
        client.job(&name).run(|_| Ok::<_, Error>(()))?;
        self.completions.lock().push(name);
        Ok(())
    }

    fn take_and_keep(&self, client: &Client) -> Result<()> {
        let guard = client.mutex(new_name()).lock()?;
        self.guards.lock().push(guard.into_sendable());
        Ok(())
    }

    fn confirmed(&self) -> [usize; 3] {
        let commits = self.commits.lock().len();
        let completions = self.completions.lock().len();
        [commits, completions, self.guards.lock().len()]
    }

    /// Waits until ten more calls of each kind have succeeded.
    pub(super) fn wait_for_progress(&self) {
        let before = self.confirmed();
        eventually_within(STOCK_TIMEOUT, "calls succeed", || {
            let mut counts = self.confirmed().into_iter().zip(before);
            counts.all(|(now, before)| now >= before + 10)
        });
    }

    /// Returns how many of the confirmed commits, completions and grants `primary` lacks.
    pub(super) fn missing_on(&self, primary: &Server) -> [usize; 3] {
        let mut connection = primary.connection();
        let mut is_missing = |key: &str| !exists(&mut connection, key);
        let commits = self
            .commits
            .lock()
            .iter()
            .filter(|key| is_missing(key))
            .count();
        let guards = self.guards.lock();
        let grants = guards
            .iter()
            .filter(|guard| is_missing(guard.lease().name()))
            .count();
        let client = primary.client();
        // A job whose completion is lost may still be locked instead.
        let runs_again =
            |name: &&String| !matches!(client.job(name).begin(Wait::immediate()), Ok(None));
        let completions = self.completions.lock().iter().filter(runs_again).count();
        [commits, completions, grants]
    }

    #[track_caller]
    pub(super) fn assert_nothing_lost(&self, primary: &Server) {
        println!(
            "confirmed {:?}, with {} errors",
            self.confirmed(),
            self.errors.lock().len()
        );
        assert_eq!(self.missing_on(primary), [0; 3]);
        assert!(self.guards.lock().iter().all(|guard| guard.check().is_ok()));
    }
}

fn new_name() -> String {
    format!("{TAG}{}", uuid::Uuid::new_v4())
}
