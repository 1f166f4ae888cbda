//! Which replicas are in sync, on Sentinel and Cluster.
//!
//! A failover loses what the promoted replica has not received, while the old primary keeps
//! confirming writes. A grant, an `extend`, a commit or a completion therefore counts only once
//! every replica that is in sync has acknowledged it. `WAIT` does not say which replicas have, so
//! all of them count, even one that is never promoted. It could answer for the one that is.
//!
//! The `tally` keeps their number, which comes from two lists. Neither is enough alone. A promoted
//! replica disconnects at once, so the primary omits it during the very second that matters. The
//! sentinels and the slot map still announce that one, but can omit others, such as a new replica.
//!
//! A brief `WAIT` follows the write. If too few replicas acknowledge, that is a *shortfall*, and the
//! reply is held until the `prober` has found out whether a replica is at fault or has been promoted.

mod inquiry;
mod prober;
mod tally;

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use redis::{InfoDict, Value};

use self::prober::Prober;
use self::tally::Tally;
use super::direct;
use super::optional::query_if_allowed;
use super::pool::{Pool, Pooled};
use super::primacy::Primacy;
use super::replica_wait::{Acks, ReplicaWait};
use super::request::Request;
use crate::backend::budget::Budget;
use crate::backend::connection::{Capability, Connection, Term};
use crate::backend::failure::Failure;
use crate::error::Delivery;
use crate::protocol::{Keys, Scope};
use crate::timing::{MAX_IDLE, MAX_REPLICA_LAG, SUSPENSION};

/// How long a `WAIT` for optional replicas blocks its connection. It is brief for the sake of the
/// requests behind it, and a slower replica gets the rest of its time from the prober.
const OPTIONAL_WAIT: Duration = Duration::from_millis(250);

/// How long the primary's list of replicas is good for. A connection that has been idle for this
/// long needs a `PING` otherwise, so asking costs an occasional caller no round trip.
const SURVEY_INTERVAL: Duration = MAX_IDLE;

/// The replicas of one primary.
pub(crate) struct Replicas {
    pub(crate) primacy: Primacy,
    /// The prober's connection.
    pool: Pool,
    prober: Prober,
    announced: Mutex<Announcement>,
    /// Read it through [`Self::state`].
    state: Mutex<State>,
}

/// What the sentinels or the slot map say about the replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Announcement {
    /// The number of those that are not considered down.
    pub(crate) count: u32,
    /// Whether one of them has been chosen to replace the primary.
    pub(crate) is_promoting: bool,
}

/// What is known about the primary of one term.
#[derive(Default)]
struct State {
    term: Term,
    tally: Tally,
    /// The number of replicas that the primary lists as online.
    online: u32,
    /// When to ask for that again. `None` before the first answer.
    survey_due_at: Option<Instant>,
}

/// The result of [`Replicas::time`].
pub(crate) enum ReplicaTiming {
    /// All replicas have acknowledged a write this long after the primary.
    Acknowledged(Duration),
    /// There are replicas, but `WAIT` does not work.
    CannotWait,
    /// There are none to wait for, or one has not acknowledged.
    Unknown,
}

impl Replicas {
    /// `pool` must have one connection.
    pub(super) fn new(pool: Pool) -> Arc<Self> {
        Arc::new(Self {
            primacy: Primacy {
                endpoint: pool.endpoint().clone(),
                config: pool.config.clone(),
            },
            pool,
            prober: Prober::new(),
            announced: Mutex::default(),
            state: Mutex::default(),
        })
    }

    /// Returns the state of `term`, unless that term has ended.
    fn state(&self, term: Term) -> Option<MutexGuard<'_, State>> {
        let mut state = self.state.lock();
        if term != self.pool.endpoint().term() {
            return None;
        }
        if state.term != term {
            *state = State {
                term,
                ..State::default()
            };
        }
        Some(state)
    }

    pub(crate) fn announce(&self, announcement: Announcement) {
        *self.announced.lock() = announcement;
    }

    /// Returns how many replicas a write in `term` waits for, or `None` if that is not known.
    pub(crate) fn expected(&self, term: Term) -> Option<u32> {
        if !self.pool.config.awaits_all_replicas {
            return Some(0);
        }
        let state = self.state(term)?;
        state.survey_due_at?;
        let count = state.tally.expected();
        if count == 0 || self.pool.endpoint().has(Capability::Wait)? {
            Some(count)
        } else {
            Some(0)
        }
    }

    /// Whether a grant would wait for any replica now.
    pub(super) fn are_awaited(&self) -> bool {
        self.pool.config.min_replicas > 0 || self.expected(self.pool.endpoint().term()) > Some(0)
    }

    /// Returns the `WAIT` for `scope` to send behind a write in `term`, whose reply may take
    /// `timeout`.
    pub(super) fn wait(&self, scope: Scope, term: Term, timeout: Duration) -> Option<ReplicaWait> {
        let config = &self.pool.config;
        let required = config.min_replicas;
        let wanted = match scope {
            Scope::None => 0,
            Scope::Minimum => required,
            Scope::All => required.max(self.expected(term).unwrap_or(0)),
        };
        // The server should give up before the client does, because a timeout closes the socket.
        let mut duration = timeout - timeout.min(config.timeouts.io) / 2;
        if required == 0 {
            duration = duration.min(OPTIONAL_WAIT);
        }
        (wanted > 0).then(|| ReplicaWait {
            endpoint: self.pool.endpoint().clone(),
            wanted,
            required,
            duration,
        })
    }

    /// Brings the number up to date before a write. If that takes a question to the primary, it is
    /// asked on a connection from `pool`.
    pub(super) fn survey(&self, pool: &Pool, budget: Budget) -> Result<(), Failure> {
        if !pool.config.awaits_all_replicas {
            return Ok(());
        }
        let term = pool.endpoint().term();
        self.count_listed(term);
        let pooled = if self.expected(term).is_none() {
            Some(pool.checkout(budget)?)
        } else if self.is_survey_due(term) {
            // The last answer is better than waiting for a connection.
            pool.try_checkout(budget)?
        } else {
            None
        };
        let Some(mut pooled) = pooled else {
            return Ok(());
        };
        // Whatever becomes of the questions, the write has not been sent.
        self.ask_primary(pool, &mut pooled, budget)
            .map_err(|failure| failure.with_delivery(Delivery::NotApplied))
    }

    /// Measures how long the replicas take to acknowledge a write next to `keys`.
    pub(super) fn time(
        &self,
        pool: &Pool,
        keys: &Keys,
        budget: Budget,
    ) -> Result<ReplicaTiming, Failure> {
        self.survey(pool, budget)?;
        let mut pooled = pool.checkout(budget)?;
        let connection = pool.connect_verified(&mut pooled, budget)?;
        let listed = self.state(connection.term());
        let count = listed.map_or(0, |state| state.tally.expected());
        match pool.endpoint().has(Capability::Wait) {
            Some(true) if count > 0 => {}
            Some(false) if count > 0 => return Ok(ReplicaTiming::CannotWait),
            _ => return Ok(ReplicaTiming::Unknown),
        }
        let acks = self.probe(connection, &keys.probe(), count, budget)?;
        if acks.count < count {
            return Ok(ReplicaTiming::Unknown);
        }
        Ok(ReplicaTiming::Acknowledged(acks.written_at.elapsed()))
    }

    /// Returns how long a write next to `keys` waits for replicas, by the latest measurement.
    pub(super) fn delay(&self, pool: &Pool, keys: &Keys, budget: Budget) -> Duration {
        let health = &pool.endpoint().health;
        if health.replica_wait().is_none() && pool.config.awaits_all_replicas {
            // This client has not written yet. Without a result, the time is merely too short.
            let _ = self.time(
                pool,
                keys,
                budget.capped_at(Instant::now() + 2 * OPTIONAL_WAIT),
            );
        }
        health
            .replica_wait()
            .filter(|_| self.are_awaited())
            .unwrap_or_default()
    }

    /// Writes `key`, and waits until `count` replicas have it, for at most [`MAX_REPLICA_LAG`].
    fn probe(
        &self,
        connection: &mut Connection,
        key: &str,
        count: u32,
        budget: Budget,
    ) -> Result<Acks, Failure> {
        let mut request = Request::new(redis::pipe(), budget);
        request.commands.set(key, 1).arg("PX").arg(1);
        let wait = ReplicaWait {
            endpoint: connection.endpoint().clone(),
            wanted: count,
            required: 0,
            duration: MAX_REPLICA_LAG.min(budget.remaining() / 2),
        };
        direct::send_with(
            connection,
            &mut request,
            Some(wait),
            |connection, sent_at| match sent_at {
                Some(_) => connection.receive(sent_at, budget),
                None => connection.receive_slow(budget.remaining()),
            },
        );
        request.take_replies()?;
        request.acks.expect("a WAIT has followed")
    }

    fn count_listed(&self, term: Term) {
        let announced = self.announced.lock().count;
        if let Some(mut state) = self.state(term) {
            let listed = state.online.max(announced);
            state.tally.on_listed(listed, Instant::now());
        }
    }

    fn is_survey_due(&self, term: Term) -> bool {
        let is_due = |state: &State| state.survey_due_at.is_none_or(|at| Instant::now() >= at);
        self.state(term).is_some_and(|state| is_due(&state))
    }

    /// Asks for the online replicas if that is due, and whether `WAIT` works if that is needed.
    fn ask_primary(&self, pool: &Pool, pooled: &mut Pooled, budget: Budget) -> Result<(), Failure> {
        let term = pool.connect(pooled, budget)?.term();
        if self.is_survey_due(term) {
            let info =
                query_if_allowed(pool, pooled, redis::cmd("INFO").arg("replication"), budget)?;
            self.record_info(term, info);
            self.count_listed(term);
        }
        if self.expected(term).is_none() {
            // Some proxies hang up on `WAIT`, which behind a write would lose that write's reply.
            let reply = query_if_allowed(pool, pooled, redis::cmd("WAIT").arg(0).arg(1), budget)?;
            let works = matches!(reply, Some(Value::Int(_)));
            pooled.managed.connection()?.record(Capability::Wait, works);
        }
        Ok(())
    }

    fn record_info(&self, term: Term, info: Option<Value>) {
        let Some(mut state) = self.state(term) else {
            return;
        };
        let now = Instant::now();
        let info = info.and_then(|info| redis::from_redis_value::<InfoDict>(info).ok());
        state.online = info.as_ref().map_or(0, count_online);
        state.survey_due_at = Some(match info {
            Some(_) => now + SURVEY_INTERVAL,
            None => now + SUSPENSION,
        });
    }
}

/// Counts the replicas that have finished their initial sync.
fn count_online(info: &InfoDict) -> u32 {
    let replicas = (0..).map_while(|index: u32| info.get::<String>(&format!("slave{index}")));
    let online = replicas.filter(|replica| replica.contains("state=online"));
    online.count() as u32
}
