//! A primary that is discovered through a majority of its sentinels.
//!
//! The Sentinel client of redis-rs 1.8 has no timeouts or majority check. An unresponsive sentinel
//! could stall a renewal past its deadline, and a partitioned one could keep naming an old primary.
//!
//! A primary does not know that the sentinels have replaced it. After a freeze, a partition or a
//! restart, it accepts writes until one of them demotes it. The client therefore runs a *discovery*
//! before it sends a request: it asks all sentinels, and points its one [`Node`] at the address
//! that a majority names. The request's [`PrimaryCheck`] says whether an earlier discovery will do:
//!
//! | Check | Accepts a discovery that began | Without a majority, the request |
//! |---|---|---|
//! | `Always` | No earlier than the check | Fails |
//! | `Recent` | Within [`MAX_DISCOVERY_AGE`] | Fails |
//! | `BestEffort` | Within [`MAX_DISCOVERY_AGE`] | Goes to the last known primary |
//!
//! Once a request has had a transient failure, no check accepts a
//! discovery that began before it.
//!
//! Releases use `BestEffort`. After one of them has found no majority, the others skip the
//! discovery for as long as the primary answers, so that dropping many guards costs only one
//! timeout.
//!
//! Each discovery also asks for the replicas, in the same round trip, and announces them to the node.

mod replicas;

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, unbounded};
use parking_lot::{FairMutex, Mutex};
use redis::Value;

use self::replicas::ListedReplica;
use crate::error::{Delivery, Error, ErrorKind, Remedy, Result};
use crate::timing::{RETRY_DELAY, SUSPENSION};
use crate::transport::authority::Authority;
use crate::transport::config::Access;
use crate::transport::connection::{Endpoint, invalid_url, join_addresses, parse_voters};
use crate::transport::failure::Limit;
use crate::transport::node::send_all;
use crate::transport::replication::Announcement;
use crate::transport::{Budget, Cause, Config, Failure, Node, PrimaryCheck};
use crate::util::clock::{BootTime, Clock};
use crate::util::signal::Signal;
use crate::util::worker::{Worker, recv_parked};

/// How long the sentinels' answer counts as [`PrimaryCheck::Recent`].
const MAX_DISCOVERY_AGE: Duration = Duration::from_millis(500);

/// How long the first discovery waits for the last sentinels.
const MAX_LEADER_DELAY: Duration = Duration::from_millis(250);

pub(crate) struct Sentinel {
    pub(super) primary: Arc<Node>,
    pub(super) description: Arc<str>,
    service: String,
    access: Arc<Access>,
    clock: Clock,
    sentinels: Vec<SentinelNode>,
    /// Admits one thread at a time to [`Self::discover`]. Those that wait here can usually share
    /// the result of the thread ahead of them, so a crowd of callers sends few queries. It is fair
    /// because it is held during I/O, so a caller that kept being overtaken would time out.
    discovering: FairMutex<()>,
    /// When the last successful discovery began.
    confirmed_at: Mutex<Option<BootTime>>,
    /// When a request last had a transient failure.
    failed_at: Mutex<Option<BootTime>>,
    /// When a `BestEffort` check last gave up on the sentinels.
    gave_up_at: Mutex<Option<BootTime>>,
}

/// One sentinel, and the thread that queries it. Every renewal asks the sentinels, so a `Task` for
/// each query would spawn too many threads.
struct SentinelNode {
    node: Arc<Node>,
    worker: Worker<Query>,
    /// The replicas in its latest answer. A discovery does not wait for every sentinel, but only
    /// the one that leads a failover knows of it at first, so a late answer counts for the next.
    replicas: Arc<Mutex<Option<Vec<ListedReplica>>>>,
}

type Query = Box<dyn FnOnce() + Send>;

/// The host and port of the primary, according to one sentinel.
type Answer = Result<(String, u16)>;

impl Sentinel {
    pub(crate) fn new(service: &str, sentinels: &[String], config: &Config) -> Result<Arc<Self>> {
        let tls = &config.access.tls;
        // If any address uses TLS, one without a scheme must not get credentials in plaintext.
        let has_tls = |url: &str| url.starts_with("rediss://") || url.starts_with("valkeys://");
        let any_has_tls = has_tls(service) || sentinels.iter().any(|url| has_tls(url));
        let scheme = if tls.is_configured() || any_has_tls {
            "rediss"
        } else {
            "redis"
        };
        let with_scheme = |text: &str| {
            if text.contains("://") {
                text.to_owned()
            } else {
                format!("{scheme}://{text}")
            }
        };
        // This is the tail of a URL that was split at a comma in its password, so the other
        // addresses may be parts of that password.
        if sentinels
            .iter()
            .any(|url| url.contains('@') && !url.contains("://"))
        {
            return Err(invalid_url(
                "a sentinel address with credentials must be a URL",
            ));
        }
        let primary = Endpoint::parse(&with_scheme(service), tls)?;
        let service = primary.host();
        let db = primary.db();
        let urls: Vec<_> = sentinels
            .iter()
            .map(|url| with_port(with_scheme(url)))
            .collect();
        let endpoints = parse_voters(&urls, tls)?;
        if endpoints.is_empty() || service.is_empty() {
            return Err(
                Error::invalid("the service name or the sentinel addresses are missing")
                    .with_hint("in a flag or variable, write SERVICE,ADDRESS with a comma"),
            );
        }
        if let Some(sentinel) = endpoints.iter().find(|sentinel| sentinel.db() != 0) {
            return Err(Error::invalid(format!(
                "the sentinel {} selects a database; write {scheme}://SERVICE/DB as the service \
                 name",
                sentinel.address()
            )));
        }
        let description = format!("primary {service}/{db} of {}", join_addresses(&endpoints));
        // The credentials provider is for the primary. A sentinel's credentials are in its URL.
        let mut sentinel_config = config.clone();
        Arc::make_mut(&mut sentinel_config.access).credentials = None;
        let monitor = |endpoint| SentinelNode {
            node: Arc::new(Node::new(endpoint, &sentinel_config)),
            worker: Worker::new("leasehold-query"),
            replicas: Arc::default(),
        };
        let primary = primary.undiscovered();
        Ok(Arc::new_cyclic(|this: &Weak<Self>| Self {
            primary: Arc::new(Node::new(primary, &config.with_authority(this.clone()))),
            access: config.access.clone(),
            description: description.into(),
            service,
            clock: Clock::default(),
            sentinels: endpoints.into_iter().map(monitor).collect(),
            discovering: FairMutex::default(),
            confirmed_at: Mutex::default(),
            failed_at: Mutex::default(),
            gave_up_at: Mutex::default(),
        }))
    }

    pub(super) fn sentinels(&self) -> (&str, Vec<&Node>) {
        let nodes = self.sentinels.iter().map(|one| &*one.node);
        (&self.service, nodes.collect())
    }

    /// Records the `failure` of a request, if any. Returns whether the primary has changed, or may
    /// have and has not applied the request.
    pub(super) fn record(&self, failure: Option<&Failure>) -> bool {
        let Some(failure) = failure else {
            return false;
        };
        if failure.is_transient() {
            *self.failed_at.lock() = Some(self.clock.now());
        }
        let is_unsent =
            failure.cause == Cause::Disconnected && failure.delivery == Delivery::NotApplied;
        is_unsent || failure.cause == Cause::Replaced
    }

    pub(crate) fn check_primary(&self, check: PrimaryCheck, budget: Budget) -> Result<(), Failure> {
        self.check_unless_withdrawn(check, Duration::ZERO, budget, None)
    }

    /// A guard withdraws its renewal before it joins the watchdog. If the renewal kept waiting for
    /// the sentinels, so would the release.
    ///
    /// `age` is the time since the request's bundle began. An answer that was recent then will
    /// do, or a distant client would ask again for each request.
    pub(super) fn check_unless_withdrawn(
        &self,
        check: PrimaryCheck,
        age: Duration,
        budget: Budget,
        withdrawn: Option<&Signal>,
    ) -> Result<(), Failure> {
        let max_age = MAX_DISCOVERY_AGE + age;
        match check {
            PrimaryCheck::Always => self.discover(Duration::ZERO, budget, withdrawn)?,
            PrimaryCheck::Recent => self.discover(max_age, budget, withdrawn)?,
            PrimaryCheck::BestEffort if self.has_given_up() => {}
            PrimaryCheck::BestEffort => {
                // Unresponsive sentinels must leave time for the request itself.
                let result = self.discover(max_age, budget.half(), withdrawn);
                if result.is_err() {
                    *self.gave_up_at.lock() = Some(self.clock.now());
                }
            }
        }
        Ok(())
    }

    /// Whether a `BestEffort` check has recently found no majority, and since then no discovery has
    /// succeeded and no request has failed.
    fn has_given_up(&self) -> bool {
        let gave_up_at = *self.gave_up_at.lock();
        gave_up_at.is_some_and(|at| self.clock.now().since(at) < SUSPENSION)
            && gave_up_at > *self.confirmed_at.lock()
            && gave_up_at > *self.failed_at.lock()
    }

    /// Finds the primary, unless a majority of the sentinels has agreed on it within `max_age`.
    fn discover(
        &self,
        max_age: Duration,
        budget: Budget,
        withdrawn: Option<&Signal>,
    ) -> Result<()> {
        let called_at = self.clock.now();
        let timeout = budget.io_timeout();
        let turn = budget.capped_at(Instant::now() + timeout);
        let _discovering = loop {
            let pause = turn.remaining().min(RETRY_DELAY);
            if let Some(discovering) = self.discovering.try_lock_for(pause) {
                break discovering;
            }
            if !may_wait(turn, withdrawn) {
                return Err(self.discovery_timed_out(Limit::Io(timeout)));
            }
        };
        let began_at = self.clock.now();
        if self.is_confirmed(called_at, began_at, max_age) {
            return Ok(());
        }
        let (primary, have_all_answered) = self.find_majority(budget, withdrawn)?;
        let (host, port) = self.access.map_address(&primary.0, primary.1)?;
        // This goes first, so that no write to a new primary expects too few replicas.
        let lists = self.sentinels.iter();
        let lists: Vec<_> = lists
            .filter_map(|one| one.replicas.lock().clone())
            .collect();
        let is_complete = have_all_answered && lists.len() == self.sentinels.len();
        self.primary.replicas.announce(Announcement {
            is_complete,
            ..replicas::summarize(lists.into_iter(), &primary)
        });
        self.primary.endpoint.move_to(&host, port);
        // The answers are only known to be as recent as the questions. A failure or a check that
        // came while they were on their way must not take them for later news.
        *self.confirmed_at.lock() = Some(began_at);
        Ok(())
    }

    /// Whether the last discovery is good enough for a caller that arrived at `called_at`.
    fn is_confirmed(&self, called_at: BootTime, now: BootTime, max_age: Duration) -> bool {
        let Some(confirmed_at) = *self.confirmed_at.lock() else {
            return false;
        };
        // A failure may be the first sign of a failover, however recent the answer is:
        //
        // 1. The sentinels name A, and the client remembers that.
        // 2. A goes down, and a request fails. B is promoted, and another client locks there.
        // 3. A restarts as a primary, and would grant the same lock.
        //
        // Discarding the answer in step 2 makes the next request ask the sentinels again.
        let failed_at = *self.failed_at.lock();
        if failed_at.is_some_and(|failed_at| failed_at >= confirmed_at) {
            return false;
        }
        // A discovery that began while the caller was waiting for its turn is as good as its own.
        confirmed_at >= called_at || now.since(confirmed_at) < max_age
    }

    /// Returns the error of a caller that has waited too long for the discovery of another thread.
    fn discovery_timed_out(&self, limit: Limit) -> Error {
        let stalled = |sentinel: &SentinelNode| sentinel.node.endpoint.stalled_lookup();
        match self.sentinels.iter().find_map(stalled) {
            Some(failure) => failure.with_limit(limit).error,
            None => Error::unavailable(format!("timed out waiting for the sentinels{limit}")),
        }
    }

    /// Asks all sentinels at once, and returns as soon as a majority agree. Also returns whether
    /// all have answered.
    fn find_majority(
        &self,
        budget: Budget,
        withdrawn: Option<&Signal>,
    ) -> Result<((String, u16), bool)> {
        // Each discovery has a channel of its own, so a late answer to an earlier one cannot count.
        let (sender, replies) = unbounded();
        let ask = |index: usize| {
            let sender = sender.clone();
            let service = self.service.clone();
            let node = self.sentinels[index].node.clone();
            let replicas = self.sentinels[index].replicas.clone();
            self.sentinels[index].submit(Box::new(move || {
                let (answer, listed) = query(&node, &service, budget);
                *replicas.lock() = listed;
                let _ = sender.send((index, answer));
            }));
        };
        for index in 0..self.sentinels.len() {
            ask(index);
        }

        // The latest answer of each sentinel, so that one that is asked twice still has one vote.
        let mut answers: Vec<Option<Answer>> = vec![None; self.sentinels.len()];
        while answers.iter().any(Option::is_none) && may_wait(budget, withdrawn) {
            let pause = budget.capped_at(Instant::now() + RETRY_DELAY);
            let Some((index, answer)) = recv_parked(&replies, Some(pause.deadline())) else {
                // The sentinels learn of a failover one after another. If two of three disagree and
                // the third is frozen, waiting for it would use up the budget, although the two may
                // agree a moment later. Ask those that have named a primary again.
                for (index, answer) in answers.iter().enumerate() {
                    if matches!(answer, Some(Ok(_))) {
                        ask(index);
                    }
                }
                continue;
            };
            answers[index] = Some(answer);
            if let Some(Ok(primary)) = &answers[index]
                && has_majority(primary, &answers)
            {
                let primary = primary.clone();
                self.await_leader(&mut answers, &replies, budget);
                let have_all_answered = answers.iter().all(|it| matches!(it, Some(Ok(_))));
                return Ok((primary, have_all_answered));
            }
        }
        Err(self.no_majority(answers))
    }

    /// Gives the sentinels that are missing from `answers` a moment, in a client's first discovery
    /// and during an inquiry.
    ///
    /// Only the one that leads a failover flags its replica as promoted. A client that has just
    /// started has no other sign of that, if a replica that is not announced keeps the count up.
    /// The leader may also be the only one that knows of a new replica.
    fn await_leader(
        &self,
        answers: &mut [Option<Answer>],
        replies: &Receiver<(usize, Answer)>,
        budget: Budget,
    ) {
        let replicas = &self.primary.replicas;
        let is_first = self.confirmed_at.lock().is_none();
        if !replicas.are_all_awaited() || !(is_first || replicas.is_inquiring()) {
            return;
        }
        let until = budget
            .half()
            .capped_at(Instant::now() + MAX_LEADER_DELAY)
            .deadline();
        while answers.iter().any(Option::is_none)
            && let Some((index, answer)) = recv_parked(replies, Some(until))
        {
            answers[index] = Some(answer);
        }
    }

    /// Returns an error that lists each sentinel's answer. A missing one counts as a timeout.
    fn no_majority(&self, answers: Vec<Option<Answer>>) -> Error {
        let mut summary = Error::unavailable("no majority of the sentinels agrees on a primary");
        let mut errors = Vec::new();
        for (sentinel, answer) in self.sentinels.iter().zip(answers) {
            let address = sentinel.node.address();
            let timed_out = || Err(sentinel.node.endpoint.timed_out(Delivery::NotApplied).error);
            match answer.unwrap_or_else(timed_out) {
                Ok((host, port)) => {
                    summary = summary.with_node(&address, format!("names {host}:{port}"))
                }
                Err(error) => {
                    summary = summary.with_node(&address, error.message().to_owned());
                    errors.push(error);
                }
            }
        }
        // Retrying does not fix a wrong service name or password. But a name that has worked is not
        // wrong: the sentinels forget it between `SENTINEL REMOVE` and `SENTINEL MONITOR`.
        let name_has_worked = self.confirmed_at.lock().is_some();
        let is_permanent = |error: &&Error| match error.kind() {
            ErrorKind::InvalidOptions => !name_has_worked,
            _ => !error.is_retryable(),
        };
        let permanent: Vec<_> = errors.iter().filter(is_permanent).collect();
        if permanent.len() > self.sentinels.len() / 2 {
            return permanent[0].clone();
        }
        match errors.first() {
            Some(error) => summary.with_suffix(&format!(": {}", error.message())),
            None => summary,
        }
    }
}

impl Authority for Sentinel {
    fn refresh(&self, budget: Budget) -> Result<(), Failure> {
        self.check_primary(PrimaryCheck::Always, budget)
    }

    /// The one node follows the primary.
    fn is_primary(&self, _: &Endpoint) -> bool {
        true
    }
}

impl SentinelNode {
    /// Runs `query` on this sentinel's thread, unless a later one replaces it while it waits.
    fn submit(&self, query: Query) {
        let started = self.worker.start(|inbox| {
            while let Some(mut query) = recv_parked(&inbox.messages, None) {
                // Queries pile up while this sentinel is slow, and only the latest one is awaited.
                while let Ok(later) = inbox.messages.try_recv() {
                    query = later;
                }
                query();
            }
        });
        match started {
            Ok(()) => drop(self.worker.sender().send(query)),
            // A process that has run out of threads must still renew its leases.
            Err(_) => query(),
        }
    }
}

fn may_wait(budget: Budget, withdrawn: Option<&Signal>) -> bool {
    !budget.remaining().is_zero() && !withdrawn.is_some_and(Signal::is_sent)
}

/// Whether most of the `answers`, of which there is one per sentinel, name `primary`.
fn has_majority(primary: &(String, u16), answers: &[Option<Answer>]) -> bool {
    let agrees = |answer: &&Option<Answer>| matches!(answer, Some(Ok(other)) if other == primary);
    answers.iter().filter(agrees).count() > answers.len() / 2
}

/// Asks for the primary, and for its replicas if the sentinel lists those.
fn query(sentinel: &Node, service: &str, budget: Budget) -> (Answer, Option<Vec<ListedReplica>>) {
    let mut commands = redis::pipe();
    for subcommand in ["GET-MASTER-ADDR-BY-NAME", "REPLICAS"] {
        commands.cmd("SENTINEL").arg(subcommand).arg(service);
    }
    let replies = sentinel.run_idempotent(budget, |connection| {
        let mut replies = send_all(connection, commands.clone(), budget);
        let replicas = replies.remove(1).ok();
        Ok((replies.remove(0)?, replicas))
    });
    match replies {
        Ok((primary, replicas)) => (
            parse_primary(sentinel, service, primary),
            replicas.map(replicas::parse),
        ),
        Err(failure) => (Err(advise_on_password(failure.error)), None),
    }
}

/// The client's own credentials are never sent to a sentinel, so the usual advice would not help.
fn advise_on_password(error: Error) -> Error {
    if error.remedy() != Some(Remedy::Password) {
        return error;
    }
    let hint = "put the sentinels' password in each of their URLs, as in \
                redis://:PASSWORD@HOST:26379";
    error.suggesting(Remedy::SentinelPassword, hint)
}

fn parse_primary(sentinel: &Node, service: &str, reply: Value) -> Answer {
    redis::from_redis_value(reply).map_err(|_| {
        let address = sentinel.address();
        Error::invalid(format!(
            "{address} does not monitor a service named {service:?}"
        ))
        .on_node(&address)
        .with_hint("use the name from the sentinels' configuration")
    })
}

/// Adds the default Sentinel port if `url` has none.
fn with_port(mut url: String) -> String {
    let start = url.find("://").map_or(0, |at| at + 3);
    let end = url[start..]
        .find(['/', '?', '#'])
        .map_or(url.len(), |at| start + at);
    // Skip the colons in credentials and IPv6 addresses.
    let host = url[start..end].rsplit(['@', ']']).next();
    if host.is_some_and(|host| !host.contains(':')) {
        url.insert_str(end, ":26379");
    }
    url
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::Reporter;
    use crate::transport::Timeouts;

    const TIMEOUTS: Timeouts = Timeouts {
        connect: Duration::from_millis(50),
        io: Duration::from_millis(50),
    };

    /// Separates two events, even on a coarse clock.
    const TICK: Duration = Duration::from_millis(1);

    fn config() -> Config {
        Config::new(
            TIMEOUTS,
            Access::default(),
            Reporter::new(&Default::default()),
        )
        .unwrap()
    }

    /// Returns a backend with a confirmed primary, whose next discovery fails.
    fn confirmed() -> Arc<Sentinel> {
        let closed = ["127.0.0.1:1".to_owned()];
        let sentinel = Sentinel::new("service", &closed, &config()).unwrap();
        *sentinel.confirmed_at.lock() = Some(sentinel.clock.now());
        sentinel
    }

    /// Records a request whose connection has broken, and returns whether to resend it.
    fn fail_request(sentinel: &Sentinel, delivery: Delivery) -> bool {
        sentinel.record(Some(&Failure::closed("primary").with_delivery(delivery)))
    }

    /// Returns a backend on which a release has just found no majority.
    fn given_up() -> Arc<Sentinel> {
        let sentinel = confirmed();
        sentinel.clock.advance(MAX_DISCOVERY_AGE);
        let result = sentinel.check_primary(PrimaryCheck::BestEffort, TIMEOUTS.budget());
        assert!(result.is_ok() && sentinel.has_given_up());
        sentinel
    }

    #[test]
    fn sentinels_have_a_default_port() {
        for host in [
            "redis://a",
            "rediss://a",
            "rediss://user:secret@a",
            "redis://[::1]",
        ] {
            assert_eq!(with_port(host.to_owned()), format!("{host}:26379"));
            assert_eq!(with_port(format!("{host}/")), format!("{host}:26379/"));
            let with_query = with_port(format!("{host}?password=a"));
            assert_eq!(with_query, format!("{host}:26379?password=a"));
            let url = format!("{host}:5000/");
            assert_eq!(with_port(url.clone()), url);
        }
    }

    #[test]
    #[cfg(feature = "tls-no-provider")]
    fn primary_uses_tls_like_its_sentinels_unless_it_has_a_scheme() {
        let sentinels = ["rediss://a".to_owned()];
        let config = config();
        for (service, has_tls) in [("main", true), ("redis://main", false)] {
            let sentinel = Sentinel::new(service, &sentinels, &config).unwrap();
            assert_eq!(sentinel.primary.endpoint.has_tls(), has_tls);
        }
    }

    #[test]
    fn failure_of_the_primary_invalidates_its_confirmation() {
        let sentinel = confirmed();
        assert!(
            sentinel
                .discover(Duration::MAX, TIMEOUTS.budget(), None)
                .is_ok()
        );
        fail_request(&sentinel, Delivery::MaybeApplied);
        assert!(
            sentinel
                .discover(Duration::MAX, TIMEOUTS.budget(), None)
                .is_err()
        );
    }

    #[test]
    fn half_of_the_sentinels_are_not_a_majority() {
        let primary = ("primary".to_owned(), 6379);
        let vote = || Some(Ok(primary.clone()));
        assert!(!has_majority(&primary, &[vote(), vote(), None, None]));
        assert!(has_majority(&primary, &[vote(), vote(), vote(), None]));
    }

    #[test]
    fn request_gets_a_second_attempt_only_if_it_was_not_applied() {
        assert!(fail_request(&confirmed(), Delivery::NotApplied));
        assert!(!fail_request(&confirmed(), Delivery::MaybeApplied));
    }

    #[test]
    fn releases_ask_again_after_a_suspension() {
        let sentinel = given_up();
        sentinel.clock.advance(SUSPENSION);
        assert!(!sentinel.has_given_up());
    }

    #[test]
    fn releases_ask_again_after_a_successful_discovery() {
        let sentinel = given_up();
        *sentinel.confirmed_at.lock() = Some(sentinel.clock.now());
        assert!(!sentinel.has_given_up());
    }

    #[test]
    fn releases_ask_again_after_a_failure_of_the_primary() {
        let sentinel = given_up();
        fail_request(&sentinel, Delivery::MaybeApplied);
        assert!(!sentinel.has_given_up());
    }

    #[test]
    fn suspect_reply_is_not_judged_by_an_earlier_discovery() {
        let sentinel = confirmed();
        sentinel.clock.advance(TICK);
        let result = sentinel.primary.replicas.primacy.refresh(TIMEOUTS.budget());
        assert!(result.is_err_and(|failure| failure.delivery == Delivery::MaybeApplied));
    }

    #[test]
    fn wait_for_a_concurrent_discovery_times_out() {
        let sentinel = confirmed();
        let _in_progress = sentinel.discovering.lock();
        assert!(
            sentinel
                .discover(Duration::MAX, TIMEOUTS.budget(), None)
                .is_err()
        );
    }
}
