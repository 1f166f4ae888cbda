//! Every decision about the replicas of one primary. This performs no I/O and never reads a clock.
//!
//! `node/replicas` carries the decisions out on real servers, and `tests/models/replicas` in a
//! simulation. Either one calls [`Monitor::advance`], then reports what has happened or asks what
//! to do, and then handles the [`Event`]s.
//!
//! A failover loses what the promoted replica has not received, while the old primary keeps
//! confirming writes. A write therefore counts only once every replica that is in sync has
//! acknowledged it. `WAIT` does not say which replicas have, so all of them count, even one that is
//! never promoted. It could answer for the one that is.
//!
//! No write may count merely because another thread has yet to notice something. So the evidence
//! travels with the write, as a *survey*: an `INFO` in the same round trip. These rules follow:
//!
//! 1. A promoted replica ends its link. After any such *departure*, no write counts until a
//!    failover would be known. See `departures`.
//! 2. While a replica could be promoted without being awaited, the client is *watchful*. A write
//!    then counts only with a survey behind its `WAIT`, which shows a departure at once.
//! 3. The client probes for as long as it expects fewer replicas than it has had. See `tally`.
//! 4. Only a verdict lowers that number, and not if it has risen during that hold.
//! 5. Behind one address, a search for the primary uses a marker if `INFO` hides the history.
//!
//! A *term* is a period with one primary. Within it, the client is in one of these states:
//!
//! | State | Begins | A write counts with | Ends |
//! |---|---|---|---|
//! | Unknown | With the term. Without a list, also when a connection fails | A verdict. Callers answer each [`Question`] first | With those answers |
//! | Steady | When nothing below applies | The acknowledgment of each expected replica. About one write a second takes a survey along, and each one during an inquiry | When something below applies |
//! | Watchful | While a known replica is not expected, and for a minute after one is left behind | That, and a survey behind its `WAIT` | When neither holds |
//! | In doubt | With a departure | A verdict | With a search that begins 2 s later, or once every announced replica is seen online |
//! | Replaced | With a survey of another history, a missing marker, or a lost `anchor` | Nothing | With the next term |
//!
//! A write that does not count is *held* for the verdict of an *inquiry*, which the `prober` makes.

mod anchor;
mod departures;
mod prober;
mod roster;
mod survey;
mod tally;

use std::mem;
use std::time::{Duration, Instant};

use self::anchor::Anchor;
use self::departures::Departures;
use self::prober::Prober;
pub(crate) use self::prober::{Outcome, Search, Step};
use self::roster::Roster;
pub(crate) use self::survey::{Announcement, Link, List, Survey};
use self::tally::Tally;

/// How long a write's own `WAIT` blocks its connection. It is brief for the sake of the requests
/// behind it, and a slower replica gets the rest of its time from the prober.
pub(crate) const BRIEF_WAIT: Duration = Duration::from_millis(250);

/// How long the client remembers a departure, or a replica that it has left behind.
const MEMORY: Duration = Duration::from_secs(60);

/// What is known about the replicas of one node. Callers wait for a verdict on a handle `H`, and
/// `E` is why a verdict has failed.
pub(crate) struct Monitor<H, E> {
    /// Whether nobody announces a failover, so that the primary is wherever a new connection leads.
    has_one_address: bool,
    now: Instant,
    conditions: Conditions,
    announced: Announcement,
    events: Vec<Event<H, E>>,

    // The remaining fields describe the current term.
    roster: Roster,
    tally: Tally,
    departures: Departures,
    anchor: Anchor,
    prober: Prober<H, E>,
    /// Every replica has the writes that the primary had confirmed before then.
    acknowledged_until: Option<Instant>,
}

/// What the node's connections have found out.
#[derive(Clone, Copy, Default)]
pub(crate) struct Conditions {
    /// Whether `WAIT` works, if that is known.
    pub(crate) can_wait: Option<bool>,
    /// Counts the failures after which a new connection may lead to another server.
    pub(crate) invalidations: u64,
}

/// What the caller of a [`Monitor`] has to do.
pub(crate) enum Event<H, E> {
    /// End the term, before anybody else can use the monitor.
    Replaced,
    /// Make the prober take its next [`step`](Monitor::step), unless it is busy with one.
    WakeProber,
    /// Tell the callers of an inquiry whether their writes count.
    Verdict(H, Result<(), E>),
    Warning(Warning),
}

pub(crate) enum Warning {
    /// The first probe of an inquiry has `taken` this long, and the write has `waited` this long.
    Probed {
        taken: Duration,
        waited: Duration,
    },
    /// Only a departure holds the writes.
    Departure,
    LeftBehind {
        acknowledged: u32,
        expected: u32,
    },
}

/// What a client has to find out before it writes, each in a round trip of its own.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Question {
    /// The first survey. A proxy may hang up on it, which would lose the reply to a write.
    Survey,
    /// Whether `WAIT` works.
    Wait,
    /// How many replicas answer a `WAIT`, if the survey has no real list.
    Count,
}

/// What to send behind a write.
#[derive(Clone, Copy, Default)]
pub(crate) struct Trailer {
    /// A `WAIT` for this many replicas, unless it is zero.
    pub(crate) replicas: u32,
    /// A survey behind that.
    pub(crate) has_survey: bool,
}

/// What a [`Trailer`] has shown.
#[derive(Clone, Copy)]
pub(crate) struct Acks {
    /// How many replicas have acknowledged the write.
    pub(crate) count: u32,
    /// Whether its survey has been answered, if it had one. The answer has been recorded.
    pub(crate) is_surveyed: Option<bool>,
    /// When the write was sent, and when the primary had applied it at the latest.
    pub(crate) sent_at: Instant,
    pub(crate) written_at: Instant,
}

impl Acks {
    /// For a write without a trailer, whose reply has arrived just `now`.
    pub(crate) fn none(now: Instant) -> Self {
        Self {
            count: 0,
            is_surveyed: None,
            sent_at: now,
            written_at: now,
        }
    }
}

impl<H: Clone, E: Clone> Monitor<H, E> {
    pub(crate) fn new(has_one_address: bool, now: Instant) -> Self {
        Self {
            has_one_address,
            now,
            conditions: Conditions::default(),
            announced: Announcement::default(),
            events: Vec::new(),
            roster: Roster::default(),
            tally: Tally::default(),
            departures: Departures::default(),
            anchor: Anchor::default(),
            prober: Prober::new(now),
            acknowledged_until: None,
        }
    }

    /// Forgets the primary, and fails the inquiries about it with `error`.
    pub(crate) fn begin_term(&mut self, error: &E) {
        self.fail_inquiries(error);
        let old = mem::replace(self, Self::new(self.has_one_address, self.now));
        self.announced = old.announced;
        self.events = old.events;
        // Nothing announces the old primary as a future replica, but it must be probed for too. It
        // may be in sync for only a moment before it is promoted, which a survey would miss. After
        // a late switch, though, the calls have already paused for the promoted replica.
        let has_paused = old.tally.expected() < old.tally.known();
        if self.has_one_address && !has_paused {
            self.tally.raise(old.tally.known(), self.now);
        }
    }

    /// Sets the time and the conditions for the calls that follow.
    pub(crate) fn advance(&mut self, now: Instant, conditions: Conditions) {
        self.now = now;
        self.conditions = conditions;
        self.follow_lists();
    }

    pub(crate) fn take_events(&mut self) -> Vec<Event<H, E>> {
        mem::take(&mut self.events)
    }

    pub(crate) fn on_announcement(&mut self, announcement: Announcement) {
        self.announced = announcement;
    }

    /// Takes a `survey` that was `asked_at` that time. A server that refuses it has an empty one.
    pub(crate) fn on_survey(&mut self, survey: Survey, asked_at: Instant) {
        // Behind one address, nothing else reveals a failover. The replicas that we expect are not
        // this server's own, and if we expect none, it may be one that we have left behind.
        if self.roster.is_of_another_history(&survey)
            && (self.tally.expected() > 0 || self.roster.is_succeeded_by(&survey))
        {
            self.events.push(Event::Replaced);
            return;
        }
        if let Some((latest, answered_at)) = self.roster.latest() {
            if self.departures.has_seen_one_since(asked_at) && survey.precedes(latest) {
                // Another connection has been quicker with a later survey.
                return;
            }
            if survey.shows_departure_since(latest, self.now - answered_at) {
                self.departures.record(self.now);
            }
        }
        let was_hidden = self.roster.is_hidden();
        self.roster.record(survey, self.now, self.conditions);
        match self.roster.census() {
            Some(census) => self.tally.on_census(census),
            None if !was_hidden => self.anchor = Anchor::default(),
            None => {}
        }
        self.follow_lists();
    }

    /// Notes that a survey has failed. It may have been the cause, so the next one goes by itself.
    pub(crate) fn on_failed_survey(&mut self) {
        self.roster.record_failure();
    }

    /// Takes the answer to [`Question::Count`] from the prober's connection, which was `opened_at`
    /// that time.
    pub(crate) fn on_count(&mut self, count: u32, opened_at: Instant) {
        if !self.roster.is_hidden() {
            return;
        }
        let is_complete = count >= self.tally.expected();
        self.anchor.on_count(is_complete, opened_at, self.now);
        self.roster.record_count(self.now, self.conditions);
        self.tally.on_count(count);
        self.follow_lists();
        // A write that finds the count done must also find the term ended, if it is going to be.
        if !self.is_anchored(opened_at, self.now) {
            self.events.push(Event::Replaced);
        }
    }

    /// Whether the client has yet to find out what a write needs to count.
    pub(crate) fn is_unknown(&self) -> bool {
        self.needs(Question::Survey) || self.expected().is_none()
    }

    /// Whether the client has to ask `question`, once it has asked the earlier ones.
    pub(crate) fn needs(&self, question: Question) -> bool {
        match question {
            Question::Survey => self.roster.lacks_survey(),
            Question::Wait => {
                let may_have_replicas = self.roster.is_hidden() || self.known() > 0;
                may_have_replicas && self.conditions.can_wait.is_none()
            }
            Question::Count => self.can_count() && self.roster.lacks_count(self.conditions),
        }
    }

    /// Whether a `WAIT` has to count the replicas, and may be able to.
    pub(crate) fn can_count(&self) -> bool {
        self.roster.is_hidden() && self.may_wait()
    }

    /// Returns how many replicas are in sync, unless that takes a [`Question`].
    pub(crate) fn in_sync(&self) -> Option<u32> {
        if self.roster.latest().is_none() || self.needs(Question::Count) {
            return None;
        }
        if self.announced.is_promoting {
            // The primary has lost the promoted replica, and may list an unannounced one instead.
            return Some(self.tally.expected().max(self.tally.online() + 1));
        }
        Some(self.tally.expected())
    }

    /// Returns how many replicas a write waits for, unless that takes a [`Question`].
    pub(crate) fn expected(&self) -> Option<u32> {
        let count = self.in_sync()?;
        let can_wait = count > 0 && self.conditions.can_wait?;
        Some(if can_wait { count } else { 0 })
    }

    /// Whether every write needs a [`Trailer`].
    pub(crate) fn is_awaiting(&self) -> bool {
        self.expected() > Some(0) || self.is_watchful()
    }

    /// Returns whether the caller has to send a survey ahead of its request, and report the result.
    pub(crate) fn take_survey(&mut self) -> bool {
        // These two cannot go along with a request.
        if (self.can_count() || self.roster.lacks_survey()) && self.roster.take_recount(self.now) {
            self.request_recount();
        }
        self.roster.take_survey(self.now, self.conditions)
    }

    /// Like [`take_survey`](Self::take_survey), for a write whose trailer may do instead.
    pub(crate) fn take_survey_for_write(&mut self) -> bool {
        !self.is_awaiting() && self.take_survey()
    }

    /// Returns what to send behind a write. It `needs_survey` if the caller is going to rely on it,
    /// and no survey goes ahead of it.
    pub(crate) fn take_trailer(&mut self, needs_survey: bool) -> Trailer {
        let is_due = if self.is_awaiting() {
            // Without a survey during an inquiry, this could happen:
            //
            // 1. The write is sent.
            // 2. The verdict leaves a replica behind, which makes the client watchful.
            // 3. The write's reply arrives, and lacks the survey that it now needs.
            // 4. Its own inquiry waits for the first watch, while the caller holds the lock.
            self.take_survey() || self.is_watchful() || self.is_inquiring()
        } else {
            needs_survey && self.roster.is_stale(self.now, self.conditions)
        };
        Trailer {
            replicas: self.expected().unwrap_or(0),
            has_survey: is_due && self.roster.can_survey(),
        }
    }

    /// Whether a write with these `acks` counts without a verdict.
    pub(crate) fn admits(&self, acks: Acks) -> bool {
        let Some(expected) = self.expected() else {
            return false;
        };
        if !self.may_wait() {
            return true;
        }
        acks.count >= expected && self.has_evidence(acks) && !self.departures.is_unsettled()
    }

    /// Whether a write with these `acks` has the survey that it needs, if any.
    fn has_evidence(&self, acks: Acks) -> bool {
        // The write may have omitted its survey only because that of another one has failed.
        let needs_none = || !self.is_watchful() || self.roster.is_opaque();
        acks.is_surveyed
            .unwrap_or_else(|| needs_none() && !self.roster.lacks_survey())
    }

    /// Notes that a write with these `acks` is not [admitted](Self::admits).
    pub(crate) fn on_shortfall(&mut self, acks: Acks) {
        // The sooner a departure is seen, the sooner it is settled.
        if acks.is_surveyed.is_none() {
            self.roster.expire();
        }
        if self.relies_on_anchor() && self.anchor.is_younger_than(acks.sent_at) {
            self.events.push(Event::Replaced);
        }
    }

    /// Notes that a write has been admitted that was sent after `sent_at`. The replicas apply
    /// writes in order, so they also have all those that were confirmed before.
    pub(crate) fn on_admitted(&mut self, sent_at: Instant) {
        self.acknowledged_until = self.acknowledged_until.max(Some(sent_at));
    }

    /// Whether a later write has shown that the replicas have one that was applied by `written_at`.
    pub(crate) fn is_acknowledged(&self, written_at: Instant) -> bool {
        self.acknowledged_until > Some(written_at)
    }

    /// Whether a renewal has to look for a new primary, and then [inquire](Self::inquire). No
    /// `WAIT` follows it, so a holder that only renews would otherwise never notice that the
    /// address moves.
    pub(crate) fn doubts_renewal(&self) -> bool {
        let is_missing_one = self.in_sync() > Some(self.tally.online());
        self.has_one_address
            && self.may_wait()
            && (is_missing_one || self.departures.is_unsettled())
    }

    /// Returns how to find out whether the primary has been replaced.
    pub(crate) fn search(&self) -> Search {
        if !self.has_one_address {
            Search::Authority
        } else if self.roster.is_anonymous() {
            Search::Marker
        } else {
            Search::Survey
        }
    }

    fn may_wait(&self) -> bool {
        self.conditions.can_wait != Some(false)
    }

    fn is_watchful(&self) -> bool {
        self.may_wait() && (self.departures.is_unsettled() || self.tally.may_miss_one(self.now))
    }

    /// Returns how many replicas could acknowledge a probe, once they have all returned.
    fn known(&self) -> u32 {
        self.tally.known().max(self.announced.count)
    }

    /// Returns how many replicas either list has. Neither is enough alone. A promoted replica
    /// disconnects at once, so the primary omits it during the very second that matters. The
    /// sentinels and the slot map still announce that one, but can omit others, such as a new one.
    fn listed(&self) -> u32 {
        self.tally.online().max(self.announced.count)
    }

    fn follow_lists(&mut self) {
        // Until then, the announcement may still be about the previous primary.
        if self.roster.latest().is_some() {
            self.tally.on_listed(self.listed(), self.now);
        }
    }

    fn relies_on_anchor(&self) -> bool {
        self.has_one_address && self.roster.is_anonymous()
    }

    /// Whether the prober's connection, which was `opened_at` that time, is known to lead to the
    /// server that had applied a write by `written_at`.
    fn is_anchored(&self, opened_at: Instant, written_at: Instant) -> bool {
        !self.relies_on_anchor() || self.anchor.holds(opened_at, written_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_that_a_verdict_may_overtake_takes_a_survey_along() {
        let now = Instant::now();
        let mut monitor = Monitor::<(), ()>::new(true, now);
        let replica = Link {
            address: ("replica".into(), 6379),
            silence: Some(Duration::ZERO),
        };
        let survey = Survey {
            list: List::Real,
            links: vec![replica],
            ..Survey::default()
        };
        monitor.on_survey(survey, now);
        let conditions = Conditions {
            can_wait: Some(true),
            invalidations: 0,
        };
        monitor.advance(now, conditions);
        let trailer = monitor.take_trailer(true);
        assert_eq!((trailer.replicas, trailer.has_survey), (1, false));

        monitor.inquire(now, || ());
        assert!(monitor.take_trailer(true).has_survey);
    }
}
