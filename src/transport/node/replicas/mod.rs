//! Carries out what [`replication`](crate::transport::replication) decides about the replicas.
//!
//! | File | Responsibility |
//! |---|---|
//! | `survey` | Asks the primary what a write has to know, and reports the answers |
//! | `info` | The `INFO` command for that |
//! | `prober` | The thread that takes the steps of inquiries and watches |
//! | `search` | Its search for a new primary |
//! | `inquiry` | What callers wait on for a verdict |

mod info;
mod inquiry;
mod prober;
mod search;
mod survey;

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

pub(super) use self::info::question;
pub(super) use self::inquiry::Inquiry;
pub(super) use self::survey::count;
use super::direct;
use super::hold::Outlook;
use super::pool::Pool;
use super::primacy::Primacy;
use super::replica_wait::ReplicaWait;
use super::replica_warnings::Warnings;
use super::request::Request;
use crate::timing::MAX_REPLICA_LAG;
use crate::transport::budget::Budget;
use crate::transport::command::{KeyGroup, Scope, Source};
use crate::transport::connection::{Capability, Connection, Term};
use crate::transport::failure::Failure;
use crate::transport::replication::{
    self, Acks, Announcement, BRIEF_WAIT, Conditions, Event, Trailer,
};
use crate::util::worker::Worker;

type Monitor = replication::Monitor<Arc<Inquiry>, Failure>;

/// Returns a write to `key` that gives a `WAIT` something to cover, and leaves nothing behind.
pub(super) fn probe_write(key: &str) -> redis::Cmd {
    // A full server accepts the writes of a script that has deleted first.
    let script =
        "redis.call('DEL', KEYS[1]) redis.call('SET', KEYS[1], 1) redis.call('DEL', KEYS[1])";
    redis::cmd("EVAL").arg(script).arg(1).arg(key).take()
}

/// The replicas of one primary.
pub(crate) struct Replicas {
    this: Weak<Self>,
    pub(crate) primacy: Primacy,
    pub(super) warnings: Warnings,
    /// The prober's connection.
    pool: Pool,
    /// Each message says that the prober may have work.
    prober: Worker<()>,
    /// The monitor, and the term that it is about. Use it through [`Self::with_current`].
    monitor: Mutex<(Monitor, Term)>,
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
        let monitor = Monitor::new(pool.config.authority.is_none(), Instant::now());
        Arc::new_cyclic(|this| Self {
            this: this.clone(),
            primacy: Primacy {
                endpoint: pool.endpoint().clone(),
                config: pool.config.clone(),
            },
            warnings: Warnings::new(pool.endpoint().clone(), pool.config.reporter.clone()),
            pool,
            prober: Worker::new("leasehold-sync").with_capacity(1),
            monitor: Mutex::new((monitor, Term::default())),
        })
    }

    /// Calls `f` with the monitor of the current term, and then handles its events.
    fn with_current<T>(&self, f: impl FnOnce(&mut Monitor, Term) -> T) -> T {
        let endpoint = self.pool.endpoint();
        let mut locked = self.monitor.lock();
        let (monitor, term) = &mut *locked;
        let current = endpoint.term();
        if *term != current {
            *term = current;
            monitor.begin_term(&self.replaced());
        }
        let conditions = Conditions {
            can_wait: endpoint.has(Capability::Wait),
            invalidations: endpoint.invalidations(),
        };
        monitor.advance(Instant::now(), conditions);
        let result = f(monitor, current);

        let events = monitor.take_events();
        if events.iter().any(|event| matches!(event, Event::Replaced)) {
            endpoint.begin_term();
        }
        drop(locked);
        for event in events {
            match event {
                Event::Replaced => {}
                Event::WakeProber => self.wake_prober(),
                Event::Verdict(inquiry, verdict) => inquiry.end(verdict),
                Event::Warning(warning) => self.warnings.report(warning),
            }
        }
        result
    }

    /// Calls `f` with the monitor of `term`, unless that term has ended.
    fn with<T>(&self, term: Term, f: impl FnOnce(&mut Monitor) -> T) -> Option<T> {
        self.with_current(|monitor, current| (current == term).then(|| f(monitor)))
    }

    fn shared(&self) -> Arc<Self> {
        self.this.upgrade().expect("the caller has a reference")
    }

    fn replaced(&self) -> Failure {
        Failure::replaced(&self.pool.endpoint().address())
    }

    pub(crate) fn announce(&self, announcement: Announcement) {
        self.with_current(|monitor, _| monitor.on_announcement(announcement));
    }

    /// Whether writes wait for every replica that is in sync, if there are any.
    pub(crate) fn are_all_awaited(&self) -> bool {
        self.pool.config.awaits_all_replicas
    }

    /// Whether a grant would need a [`wait`](Self::wait) now.
    pub(crate) fn are_awaited(&self) -> bool {
        let is_awaiting = || self.with_current(|monitor, _| monitor.is_awaiting());
        self.pool.config.min_replicas > 0 || (self.are_all_awaited() && is_awaiting())
    }

    /// Whether a write in `term` counts with these `acks`.
    pub(super) fn admit(&self, term: Term, acks: Acks) -> bool {
        !self.are_all_awaited() || self.with(term, |monitor| monitor.admits(acks)) == Some(true)
    }

    /// Records that a write in `term` has been admitted that was sent after `sent_at`.
    pub(super) fn record_admitted(&self, term: Term, sent_at: Instant) {
        self.with(term, |monitor| monitor.on_admitted(sent_at));
    }

    /// Returns the inquiry into a write to `keys` in `term`, unless that counts with these `acks`.
    pub(super) fn judge(
        &self,
        term: Term,
        keys: &dyn KeyGroup,
        acks: Acks,
    ) -> Option<Arc<Inquiry>> {
        if self.admit(term, acks) {
            return None;
        }
        self.with(term, |monitor| monitor.on_shortfall(acks));
        Some(self.inquire(term, keys, acks.written_at))
    }

    /// Returns the inquiry into a write to `keys`, which the primary of `term` had applied by
    /// `written_at`. The writes of a set share one, even if they are reported one after another.
    fn inquire(&self, term: Term, keys: &dyn KeyGroup, written_at: Instant) -> Arc<Inquiry> {
        let new = || Inquiry::new(keys.probe(), self.pool.endpoint().address());
        let inquiry = self.with(term, |monitor| monitor.inquire(written_at, new));
        inquiry.unwrap_or_else(|| {
            let void = new();
            void.end(Err(self.replaced()));
            void
        })
    }

    /// Returns the outlook of a write that the primary of `term` had applied by
    /// `written_at`. A busy client needs no inquiry, because a later write has been acknowledged.
    pub(super) fn outlook(&self, term: Term, written_at: Instant) -> Outlook {
        let replicas = self.shared();
        let mut inquiry = None;
        Box::new(move |keys| {
            if replicas.with(term, |monitor| monitor.is_acknowledged(written_at)) == Some(true) {
                return Some(true);
            }
            let inquiry = inquiry.get_or_insert_with(|| replicas.inquire(term, keys, written_at));
            inquiry.verdict().map(Result::is_ok)
        })
    }

    /// Whether a replica may have been promoted.
    pub(crate) fn is_inquiring(&self) -> bool {
        self.with_current(|monitor, _| monitor.is_inquiring())
    }

    /// Returns how far the primary can be believed about the holder of a lock.
    pub(super) fn source(&self) -> Source {
        if self.is_inquiring() {
            Source::Doubted
        } else if self.are_awaited() {
            Source::TrustedUntil(self.pool.endpoint().replaced_at())
        } else {
            Source::Trusted
        }
    }

    /// Returns what to send for `scope` behind a write in `term`, whose reply may take `timeout`.
    /// `has_survey` is whether a survey goes ahead of it.
    pub(super) fn wait(
        &self,
        scope: Scope,
        has_survey: bool,
        term: Term,
        timeout: Duration,
    ) -> Option<ReplicaWait> {
        let config = &self.pool.config;
        let required = match scope {
            Scope::None | Scope::Optional => 0,
            Scope::Minimum | Scope::All => config.min_replicas,
        };
        let mut trailer = Trailer::default();
        if matches!(scope, Scope::All | Scope::Optional) && self.are_all_awaited() {
            let needs_survey = scope == Scope::All && !has_survey;
            let taken = self.with(term, |monitor| monitor.take_trailer(needs_survey));
            trailer = taken.unwrap_or_default();
        }
        trailer.replicas = trailer.replicas.max(required);
        if trailer.replicas == 0 && !trailer.has_survey {
            return None;
        }
        // The server should give up before the client does, because a timeout closes the socket.
        let mut duration = timeout - timeout.min(config.timeouts.io) / 2;
        if required == 0 {
            duration = duration.min(BRIEF_WAIT);
        }
        Some(ReplicaWait::new(
            self.shared(),
            term,
            trailer,
            required,
            duration,
        ))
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
        let replicas = match self.with_current(|it, _| (it.in_sync(), it.expected())) {
            (None | Some(0), _) => return Ok(ReplicaTiming::Unknown),
            (_, Some(0)) => return Ok(ReplicaTiming::CannotWait),
            (Some(count), _) => count,
        };
        let mut pooled = pool.checkout(budget)?;
        let connection = pool.connect_verified(&mut pooled, budget)?;
        let trailer = Trailer {
            replicas,
            has_survey: false,
        };
        let duration = MAX_REPLICA_LAG.min(budget.remaining() / 2);
        let acks = self.probe(connection, &keys.probe(), trailer, duration, budget)?;
        if acks.count < replicas {
            return Ok(ReplicaTiming::Unacknowledged);
        }
        Ok(ReplicaTiming::Acknowledged(acks.written_at.elapsed()))
    }

    /// Returns how long a write next to `keys` waits for replicas, by the latest measurement.
    pub(super) fn delay(&self, pool: &Pool, keys: &dyn KeyGroup, budget: Budget) -> Duration {
        let health = &pool.endpoint().health;
        if health.replica_wait().is_none() {
            // This client has not written yet. Without a result, the time is merely too short.
            let briefly = budget.capped_at(Instant::now() + 2 * BRIEF_WAIT);
            let _ = self.time(pool, keys, briefly);
        }
        let delay = health.replica_wait().filter(|_| self.are_awaited());
        delay.unwrap_or_default()
    }

    /// Writes `key`, with a `trailer` whose `WAIT` takes at most `duration`.
    fn probe(
        &self,
        connection: &mut Connection,
        key: &str,
        trailer: Trailer,
        duration: Duration,
        budget: Budget,
    ) -> Result<Acks, Failure> {
        let mut request = Request::new(redis::pipe(), budget);
        request.commands.add_command(probe_write(key));
        let wait = ReplicaWait::new(self.shared(), connection.term(), trailer, 0, duration);
        let read = |connection: &mut Connection, sent_at| match sent_at {
            Some(_) => connection.receive(sent_at, budget),
            None => connection.receive_slow(budget.remaining()),
        };
        direct::send_with(connection, &mut request, Some(wait), read);
        request.take_replies()?;
        request.acks.expect("a WAIT has followed")
    }
}
