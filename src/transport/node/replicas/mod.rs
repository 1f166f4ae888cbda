//! Which replicas are in sync.
//!
//! A failover loses what the promoted replica has not received, while the old primary keeps
//! confirming writes. A grant, an `extend`, a commit or a completion therefore counts only once
//! every replica that is in sync has acknowledged it. `WAIT` does not say which replicas have, so
//! all of them count, even one that is never promoted. It could answer for the one that is.
//!
//! The `tally` keeps their number, which comes from two lists. Neither is enough alone. A promoted
//! replica disconnects at once, so the `survey` of the primary misses it during the very second that
//! matters. The sentinels and the slot map still announce that one, but can omit others, such as a
//! new replica. Behind one address, nothing is announced, and the tally remembers an earlier survey.
//! `switch` notices when that address moves.
//!
//! A brief `WAIT` follows the write. If too few replicas acknowledge, that is a *shortfall*, and the
//! reply is held until an `inquiry` of the `prober` has found out whether a replica is at fault or
//! has been promoted.

mod inquiry;
mod listing;
mod prober;
mod survey;
mod switch;
mod tally;

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

pub(super) use self::inquiry::Inquiry;
use self::listing::Listing;
use self::prober::Prober;
pub(super) use self::survey::{count, question};
use self::tally::Tally;
use super::direct;
use super::hold::Outlook;
use super::pool::Pool;
use super::primacy::Primacy;
use super::replica_wait::{Acks, ReplicaWait};
use super::replica_warnings::Warnings;
use super::request::Request;
use crate::timing::MAX_REPLICA_LAG;
use crate::transport::budget::Budget;
use crate::transport::command::{KeyGroup, Scope, Source};
use crate::transport::connection::{Capability, Connection, Term};
use crate::transport::failure::Failure;
use crate::util::clock::BootTime;
use crate::util::counter::Counter;

/// How long a `WAIT` for optional replicas blocks its connection. It is brief for the sake of the
/// requests behind it, and a slower replica gets the rest of its time from the prober.
const OPTIONAL_WAIT: Duration = Duration::from_millis(250);

/// Returns a write to `key` that gives a `WAIT` something to cover, and leaves nothing behind.
pub(super) fn probe_write(key: &str) -> redis::Cmd {
    // A full server accepts the writes of a script that has deleted first.
    let script =
        "redis.call('DEL', KEYS[1]) redis.call('SET', KEYS[1], 1) redis.call('DEL', KEYS[1])";
    redis::cmd("EVAL").arg(script).arg(1).arg(key).take()
}

/// The replicas of one primary.
pub(crate) struct Replicas {
    pub(crate) primacy: Arc<Primacy>,
    /// The prober's connection.
    pool: Pool,
    prober: Prober,
    warnings: Arc<Warnings>,
    /// The scripts that are taking a survey along.
    surveys: Counter,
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
    /// `None` before the first survey.
    listing: Option<Listing>,
    /// When the latest survey was answered, and the endpoint's count of invalidations at that time.
    /// `None` if the next question has to go by itself.
    surveyed: Option<(Instant, u64)>,
    /// The same count as of when hidden replicas were last counted, if they have been.
    counted_in: Option<u64>,
    /// When hidden replicas were first counted, or when a count last missed none of them.
    complete_at: Option<BootTime>,
    /// When that first happened on the prober's current connection.
    anchored_at: Option<Instant>,
    /// Every replica has the writes that the primary had confirmed before then.
    acknowledged_until: Option<Instant>,
}

impl State {
    fn online(&self) -> u32 {
        self.listing.as_ref().map_or(0, |listing| listing.online)
    }
}

/// The result of [`Replicas::time`].
pub(crate) enum ReplicaTiming {
    /// All replicas have acknowledged a write this long after the primary.
    Acknowledged(Duration),
    /// There are replicas, but `WAIT` does not work.
    CannotWait,
    /// One of them has not acknowledged in time.
    Unacknowledged,
    /// There are none to wait for.
    Unknown,
}

impl Replicas {
    /// `pool` must have one connection.
    pub(super) fn new(pool: Pool) -> Arc<Self> {
        let warnings = Warnings::new(pool.endpoint().clone(), pool.config.reporter.clone());
        Arc::new(Self {
            primacy: Arc::new(Primacy {
                endpoint: pool.endpoint().clone(),
                config: pool.config.clone(),
            }),
            pool,
            prober: Prober::new(),
            warnings: Arc::new(warnings),
            surveys: Counter::default(),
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
            let known = state.tally.known();
            // After a late switch, the calls have already paused for the promoted replica.
            let has_paused = state.tally.expected() < known;
            *state = State {
                term,
                ..State::default()
            };
            // Nothing announces the old primary as a future replica, but it must be probed for too.
            // It may be in sync for only a moment before it is promoted, which a survey would miss.
            if self.has_one_address() && !has_paused {
                state.tally.raise(known, Instant::now());
            }
        }
        Some(state)
    }

    pub(crate) fn announce(&self, announcement: Announcement) {
        *self.announced.lock() = announcement;
    }

    /// Whether writes wait for every replica that is in sync, if there are any.
    pub(crate) fn are_all_awaited(&self) -> bool {
        self.pool.config.awaits_all_replicas
    }

    /// Returns how many replicas are in sync in `term`, or `None` if that takes a survey.
    fn in_sync(&self, term: Term) -> Option<u32> {
        let announced = *self.announced.lock();
        let mut state = self.state(term)?;
        let online = state.listing.as_ref()?.online;
        if self.lacks_count_in(&state) {
            return None;
        }
        state
            .tally
            .on_listed(online.max(announced.count), Instant::now());
        // The primary has lost the promoted replica, and may list one that is not announced instead.
        let during_promotion = if announced.is_promoting {
            online + 1
        } else {
            0
        };
        Some(state.tally.expected().max(during_promotion))
    }

    /// Returns how many replicas a write in `term` waits for, or `None` if that takes a survey.
    pub(crate) fn expected(&self, term: Term) -> Option<u32> {
        if !self.are_all_awaited() {
            return Some(0);
        }
        let count = self.in_sync(term)?;
        let can_wait = count > 0 && self.pool.endpoint().has(Capability::Wait)?;
        Some(if can_wait { count } else { 0 })
    }

    /// Whether `acks` are all that a write in `term` needs.
    pub(super) fn suffice(&self, term: Term, acks: Acks) -> bool {
        self.expected(term)
            .is_some_and(|expected| acks.count >= expected)
    }

    /// Records that every replica has a write in `term` that was sent after `sent_at`. They apply
    /// writes in order, so they also have all those that were confirmed before.
    pub(super) fn record_acknowledged(&self, term: Term, sent_at: Instant) {
        if let Some(mut state) = self.state(term) {
            state.acknowledged_until = state.acknowledged_until.max(Some(sent_at));
        }
    }

    /// Returns the outlook of a write that the primary of `term` had applied by
    /// `written_at`. A busy client needs no inquiry, because a later write has been acknowledged.
    pub(super) fn outlook(self: &Arc<Self>, term: Term, written_at: Instant) -> Outlook {
        let replicas = self.clone();
        let mut inquiry = None;
        Box::new(move |keys| {
            let acknowledged_until = replicas.state(term).and_then(|it| it.acknowledged_until);
            if acknowledged_until > Some(written_at) {
                return Some(true);
            }
            let inquiry = inquiry.get_or_insert_with(|| replicas.inquire(term, keys, written_at));
            inquiry.verdict.get().map(Result::is_ok)
        })
    }

    /// Returns how far the primary can be believed about the holder of a lock.
    pub(super) fn source(&self) -> Source {
        if self.prober.is_in_doubt() {
            Source::Doubted
        } else if self.are_awaited() {
            Source::TrustedUntil(self.pool.endpoint().replaced_at())
        } else {
            Source::Trusted
        }
    }

    /// Whether a grant would wait for any replica now.
    pub(crate) fn are_awaited(&self) -> bool {
        self.pool.config.min_replicas > 0 || self.expected(self.pool.endpoint().term()) > Some(0)
    }

    /// Returns the `WAIT` for `scope` to send behind a write in `term`, whose reply may take
    /// `timeout`.
    pub(super) fn wait(&self, scope: Scope, term: Term, timeout: Duration) -> Option<ReplicaWait> {
        let config = &self.pool.config;
        let required = if scope == Scope::Optional {
            0
        } else {
            config.min_replicas
        };
        let wanted = match scope {
            Scope::None => 0,
            Scope::Minimum => required,
            Scope::All | Scope::Optional => required.max(self.expected(term).unwrap_or(0)),
        };
        // The server should give up before the client does, because a timeout closes the socket.
        let mut duration = timeout - timeout.min(config.timeouts.io) / 2;
        if required == 0 {
            duration = duration.min(OPTIONAL_WAIT);
        }
        (wanted > 0).then(|| ReplicaWait {
            primacy: self.primacy.clone(),
            warnings: self.warnings.clone(),
            wanted,
            required,
            duration,
            sent_at: Instant::now(),
        })
    }

    /// Measures how long the replicas take to acknowledge a write next to `keys`.
    pub(super) fn time(
        &self,
        pool: &Pool,
        keys: &dyn KeyGroup,
        budget: Budget,
    ) -> Result<ReplicaTiming, Failure> {
        if !self.are_all_awaited() {
            return Ok(ReplicaTiming::Unknown);
        }
        let budget = self.survey(|| Ok((pool, pool.checkout(budget)?)), budget)?;
        let term = pool.endpoint().term();
        let count = self.in_sync(term).unwrap_or(0);
        if count == 0 {
            return Ok(ReplicaTiming::Unknown);
        }
        if self.expected(term) == Some(0) {
            return Ok(ReplicaTiming::CannotWait);
        }
        let mut pooled = pool.checkout(budget)?;
        let connection = pool.connect_verified(&mut pooled, budget)?;
        let duration = MAX_REPLICA_LAG.min(budget.remaining() / 2);
        let acks = self.probe(connection, &keys.probe(), count, duration, budget)?;
        if acks.count < count {
            return Ok(ReplicaTiming::Unacknowledged);
        }
        Ok(ReplicaTiming::Acknowledged(acks.written_at.elapsed()))
    }

    /// Returns how long a write next to `keys` waits for replicas, by the latest measurement.
    pub(super) fn delay(&self, pool: &Pool, keys: &dyn KeyGroup, budget: Budget) -> Duration {
        let health = &pool.endpoint().health;
        if health.replica_wait().is_none() {
            // This client has not written yet. Without a result, the time is merely too short.
            let briefly = budget.capped_at(Instant::now() + 2 * OPTIONAL_WAIT);
            let _ = self.time(pool, keys, briefly);
        }
        let delay = health.replica_wait().filter(|_| self.are_awaited());
        delay.unwrap_or_default()
    }

    /// Writes `key`, and waits until `count` replicas have it, for at most `duration`.
    fn probe(
        &self,
        connection: &mut Connection,
        key: &str,
        count: u32,
        duration: Duration,
        budget: Budget,
    ) -> Result<Acks, Failure> {
        let mut request = Request::new(redis::pipe(), budget);
        request.commands.add_command(probe_write(key));
        let wait = ReplicaWait {
            primacy: self.primacy.clone(),
            warnings: self.warnings.clone(),
            wanted: count,
            required: 0,
            duration,
            sent_at: Instant::now(),
        };
        let read = |connection: &mut Connection, sent_at| match sent_at {
            Some(_) => connection.receive(sent_at, budget),
            None => connection.receive_slow(budget.remaining()),
        };
        direct::send_with(connection, &mut request, Some(wait), read);
        request.take_replies()?;
        request.acks.expect("a WAIT has followed")
    }
}
