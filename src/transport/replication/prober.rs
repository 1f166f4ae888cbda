//! What the prober does next.
//!
//! To the primary, a replica that has been promoted looks like one that has died. In the first case
//! a write is lost, and in the second it must not fail. An *inquiry* tells them apart for all
//! callers:
//!
//! 1. It writes a key and waits for the replicas for a whole second, which is a *probe*. They apply
//!    writes in order, so if that write counts, the callers' writes do too.
//! 2. Otherwise, it *holds* the writes until a failover would be known. If there has been none, and
//!    the primary still answers, they count. The replicas that have not caught up by then are left
//!    behind. If all of them catch up sooner, and no departure is unsettled, the hold ends early.
//!
//! Between inquiries, the prober *watches* for the replicas that it has left behind. Its `WAIT`
//! ends as soon as one more acknowledges, because an operator may promote a replica the moment that
//! it has caught up. Behind one address, it also keeps looking for a late switch.
//!
//! | State | Step | Next |
//! |---|---|---|
//! | Idle | `Recount`, `Rest` or `Stop` | Idle, Connecting or Watching |
//! | Connecting | `Connect` | Surveying, Probing or a verdict |
//! | Surveying | `Survey` | Probing, Holding or a verdict |
//! | Probing | `Probe` | Holding or a verdict |
//! | Holding | Rounds of `Search`, `Ping`, `Probe` and `Pause` | A verdict |
//! | Watching | `Connect`, `Search` and `Probe` | Idle |
//!
//! A failed step fails the inquiry, except a search that has time for another attempt.

use std::mem;
use std::time::{Duration, Instant};

use super::{Acks, Event, Monitor, Trailer, Warning};
use crate::timing::{FAILOVER_DELAY, MAX_REPLICA_LAG};

/// How often a hold searches for the primary, so that a failover ends it early.
const SEARCH_INTERVAL: Duration = Duration::from_millis(250);

/// How often a watch asks whether the replicas that it is looking for are still announced.
const ANNOUNCEMENT_INTERVAL: Duration = Duration::from_secs(10);

/// How long inquiries may keep the prober from watching.
const MAX_WATCH_DELAY: Duration = Duration::from_secs(2);

/// What the prober has to do. A handle names the inquiry whose key it may write.
#[derive(Clone)]
pub(crate) enum Step<H> {
    /// Get a working connection, and ask each [`Question`](super::Question) that is needed.
    ///
    /// The steps below use this one socket, which rules out a restart in between.
    Connect,
    Survey,
    /// Write a key, with a trailer whose `WAIT` takes at most this long.
    Probe(H, Trailer, Duration),
    Search(H, Search),
    /// Check that the server still answers, and is not known to have been replaced.
    Ping,
    Pause(Instant),

    /// Get a connection, ask the questions that are needed, and count the replicas again.
    Recount,
    /// Give the connection back, and wait until then or for [`Event::WakeProber`].
    Rest(Instant),
    /// The same, without a time.
    Stop,
}

/// How to find out whether the primary has been replaced.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Search {
    /// Ask the sentinels or the cluster, and end the term if they name another server.
    Authority,
    /// Make a survey on a new connection. Open ones stay with the old primary.
    Survey,
    /// Write a random key on the prober's connection, and delete it on a new one.
    Marker,
}

/// The result of a [`Step`] that has not failed.
#[derive(Clone, Copy)]
pub(crate) enum Outcome {
    Done,
    Connected { opened_at: Instant },
    Probed(Acks),
    Marker { is_found: bool },
}

pub(super) struct Prober<H, E> {
    state: State<H, E>,
    /// When the current step began.
    stepped_at: Instant,
    /// The inquiry that has not begun.
    next: Option<Inquiry<H>>,
    /// The latest one that has, and when.
    latest: Option<(H, Instant)>,
    wants_recount: bool,
    /// When the next watch may begin.
    watch_at: Instant,
    searched_at: Instant,
}

enum State<H, E> {
    Idle,
    Connecting(Inquiry<H>),
    Surveying(Inquiry<H>),
    Probing(Inquiry<H>, u32),
    Holding(Hold<H>, Round<E>),
    Watching(H, Watch),
}

struct Inquiry<H> {
    handle: H,
    /// When the primary had applied the first write that this is about.
    written_at: Instant,
}

struct Hold<H> {
    handle: H,
    /// When a promotion would be known, if one has caused the shortfall.
    until: Instant,
    /// How many replicas the first probe has waited for.
    wanted: u32,
    /// The most that have acknowledged any probe.
    count: u32,
    /// Whether all of them have the writes, so that only a departure holds those.
    has_all: bool,
    has_warned: bool,
}

/// The step of a hold that is under way.
enum Round<E> {
    Search,
    /// With the start and the result of the search.
    Ping(Instant, Result<(), E>),
    /// With the start of the next round.
    Probe(Instant),
    Pause,
}

/// The step of a watch that is under way.
enum Watch {
    Connect,
    Search,
    Probe,
}

impl<H, E> Prober<H, E> {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            state: State::Idle,
            stepped_at: now,
            next: None,
            latest: None,
            wants_recount: false,
            watch_at: now,
            searched_at: now,
        }
    }
}

impl<H, E> State<H, E> {
    fn inquiry(&self) -> Option<&H> {
        match self {
            Self::Connecting(inquiry) | Self::Surveying(inquiry) | Self::Probing(inquiry, _) => {
                Some(&inquiry.handle)
            }
            Self::Holding(hold, _) => Some(&hold.handle),
            Self::Idle | Self::Watching(..) => None,
        }
    }
}

impl<H: Clone, E: Clone> Monitor<H, E> {
    /// Returns the inquiry into a write that the primary had applied by `written_at`. Writes share
    /// one if its probe follows them, and otherwise this calls `new`.
    pub(crate) fn inquire(&mut self, written_at: Instant, new: impl FnOnce() -> H) -> H {
        if let Some((handle, began_at)) = &self.prober.latest
            && written_at < *began_at
        {
            return handle.clone();
        }
        self.events.push(Event::WakeProber);
        let inquiry = self.prober.next.get_or_insert_with(|| Inquiry {
            handle: new(),
            written_at,
        });
        inquiry.handle.clone()
    }

    /// Whether a replica may have been promoted, so that the primary's latest grants are void.
    pub(crate) fn is_inquiring(&self) -> bool {
        self.prober.next.is_some() || self.prober.state.inquiry().is_some()
    }

    /// Fails the inquiries that have no verdict, because the prober cannot make them.
    pub(crate) fn fail_inquiries(&mut self, error: &E) {
        let state = mem::replace(&mut self.prober.state, State::Idle);
        let next = self.prober.next.take().map(|inquiry| inquiry.handle);
        for handle in state.inquiry().cloned().into_iter().chain(next) {
            self.events.push(Event::Verdict(handle, Err(error.clone())));
        }
    }

    pub(super) fn request_recount(&mut self) {
        self.prober.wants_recount = true;
        self.events.push(Event::WakeProber);
    }

    /// Takes the `result` of the prober's last step, and returns the next. A new term ignores the
    /// result of a step from the old one, because it is idle until this is called.
    pub(crate) fn step(&mut self, result: Result<Outcome, E>) -> Step<H> {
        let began_at = mem::replace(&mut self.prober.stepped_at, self.now);
        let state = mem::replace(&mut self.prober.state, State::Idle);
        if matches!(result, Ok(Outcome::Marker { is_found: false }))
            && !matches!(state, State::Idle)
        {
            return self.end_term(state);
        }
        match (state, result) {
            (State::Idle, _) => self.begin_next(),
            (State::Watching(handle, watch), result) => self.watch(handle, watch, result, began_at),
            (State::Holding(hold, Round::Search), result) => {
                let round = Round::Ping(began_at, result.map(drop));
                // The sentinels keep naming a dead primary for a long time, and the failover that
                // then follows would lose the writes.
                self.enter(State::Holding(hold, round), Step::Ping)
            }
            (state, Err(error)) => {
                let verdict = |handle: &H| Event::Verdict(handle.clone(), Err(error));
                self.events.extend(state.inquiry().map(verdict));
                self.begin_next()
            }
            (State::Connecting(inquiry), Ok(Outcome::Connected { opened_at })) => {
                self.on_connected(inquiry, opened_at)
            }
            (State::Surveying(inquiry), Ok(_)) => self.probe(inquiry, Some(true)),
            (State::Probing(inquiry, wanted), Ok(Outcome::Probed(acks))) => {
                self.events.push(Event::Warning(Warning::Probed {
                    taken: self.now - began_at,
                    waited: self.now - inquiry.written_at,
                }));
                self.on_first_probe(inquiry, wanted, acks, began_at)
            }
            (State::Holding(hold, Round::Ping(searched_at, result)), Ok(_)) => {
                self.on_search(searched_at, result.is_ok());
                self.continue_hold(hold, searched_at, result)
            }
            (State::Holding(mut hold, Round::Probe(until)), Ok(Outcome::Probed(acks))) => {
                hold.count = hold.count.max(acks.count);
                hold.has_all = acks.count >= self.present() && self.has_evidence(acks);
                if hold.has_all && !self.departures.is_unsettled() {
                    return self.end_hold(hold);
                }
                if hold.has_all {
                    // They may account for the departure.
                    return self.begin_round(hold);
                }
                self.enter(State::Holding(hold, Round::Pause), Step::Pause(until))
            }
            (State::Holding(hold, Round::Pause), Ok(_)) => self.begin_round(hold),
            (_, Ok(_)) => unreachable!("the outcome does not belong to the step"),
        }
    }

    fn enter(&mut self, state: State<H, E>, step: Step<H>) -> Step<H> {
        self.prober.state = state;
        step
    }

    /// Leaves `state` to the next term, which fails its inquiry.
    fn end_term(&mut self, state: State<H, E>) -> Step<H> {
        self.events.push(Event::Replaced);
        self.enter(state, Step::Rest(self.now))
    }

    fn begin_next(&mut self) -> Step<H> {
        if mem::take(&mut self.prober.wants_recount) {
            return Step::Recount;
        }
        if !self.is_watch_overdue()
            && let Some(inquiry) = self.prober.next.take()
        {
            self.prober.latest = Some((inquiry.handle.clone(), self.now));
            return self.enter(State::Connecting(inquiry), Step::Connect);
        }
        match &self.prober.latest {
            Some((handle, _)) if self.tally.is_probing() || self.expects_late_switch() => {
                if self.now < self.prober.watch_at {
                    return Step::Rest(self.prober.watch_at);
                }
                // A proxy may answer without waiting, and so does a replica during a backoff.
                self.prober.watch_at = self.now + MAX_REPLICA_LAG;
                let state = State::Watching(handle.clone(), Watch::Connect);
                self.enter(state, Step::Connect)
            }
            _ => Step::Stop,
        }
    }

    fn on_connected(&mut self, inquiry: Inquiry<H>, opened_at: Instant) -> Step<H> {
        if self.admits(Acks::none(self.now)) {
            return self.confirm(inquiry.handle);
        }
        if !self.is_anchored(opened_at, inquiry.written_at) {
            return self.end_term(State::Connecting(inquiry));
        }
        // Without a replica to wait for, a survey takes the place of the probe.
        let is_needed = self.expected() == Some(0) || self.roster.is_due(self.now, self.conditions);
        if is_needed && self.roster.can_survey() {
            return self.enter(State::Surveying(inquiry), Step::Survey);
        }
        self.probe(inquiry, None)
    }

    /// `is_surveyed` is about the step before this one.
    fn probe(&mut self, inquiry: Inquiry<H>, is_surveyed: Option<bool>) -> Step<H> {
        let wanted = self.expected().unwrap_or_else(|| self.tally.expected());
        if wanted == 0 {
            let acks = Acks {
                is_surveyed,
                ..Acks::none(self.now)
            };
            return self.on_first_probe(inquiry, wanted, acks, self.now);
        }
        let step = self.probe_for(&inquiry.handle, wanted, MAX_REPLICA_LAG);
        self.enter(State::Probing(inquiry, wanted), step)
    }

    /// Behind one address, the survey also shows if the connection leads to a new primary, whose
    /// replicas prove nothing.
    fn probe_for(&self, handle: &H, replicas: u32, timeout: Duration) -> Step<H> {
        let trailer = Trailer {
            replicas,
            has_survey: self.roster.can_survey(),
        };
        Step::Probe(handle.clone(), trailer, timeout)
    }

    fn on_first_probe(
        &mut self,
        inquiry: Inquiry<H>,
        wanted: u32,
        acks: Acks,
        probed_at: Instant,
    ) -> Step<H> {
        if self.admits(acks) {
            return self.confirm(inquiry.handle);
        }
        // A replica that is in sync can be promoted without a write until a second after that. If
        // the probe is even later, a promotion just before it explains the shortfall too.
        let promoted_by = probed_at.max(inquiry.written_at + MAX_REPLICA_LAG);
        self.begin_round(Hold {
            handle: inquiry.handle,
            until: promoted_by + FAILOVER_DELAY,
            wanted,
            count: acks.count,
            has_all: self.expected().is_some_and(|count| acks.count >= count)
                && self.has_evidence(acks),
            has_warned: false,
        })
    }

    fn begin_round(&mut self, hold: Hold<H>) -> Step<H> {
        let step = Step::Search(hold.handle.clone(), self.search());
        self.enter(State::Holding(hold, Round::Search), step)
    }

    /// Takes a search that `began_at` that time, and has not ended the term.
    fn on_search(&mut self, began_at: Instant, has_succeeded: bool) {
        self.prober.searched_at = began_at;
        if self.announced.is_promoting {
            return;
        }
        self.departures.on_search(began_at, has_succeeded);
        // Only an announced replica can be promoted. If this search has failed, the last
        // announcement has to do, or a blip would fail writes for as long as the sentinels are
        // down. But without a replica, there can have been no blip.
        let is_usable = if has_succeeded {
            self.announced.is_complete
        } else {
            self.announced.count > 0
        };
        if let Some((survey, _)) = self.roster.latest()
            && is_usable
            && survey.accounts_for(&self.announced)
        {
            self.departures.settle_until(began_at);
        }
    }

    /// Ends `hold` after a search that began at `searched_at`, or continues its round.
    ///
    /// It keeps probing because of a rolling restart:
    ///
    /// 1. A replica restarts, and misses the first probe.
    /// 2. It catches up, and is promoted too shortly before the hold ends for anybody to know.
    /// 3. A probe at the end would miss it again, and it would be left behind.
    fn continue_hold(
        &mut self,
        mut hold: Hold<H>,
        searched_at: Instant,
        search: Result<(), E>,
    ) -> Step<H> {
        if hold.has_all && !self.departures.is_unsettled() {
            return self.end_hold(hold);
        }
        if searched_at >= hold.until {
            if let Err(error) = search {
                self.events.push(Event::Verdict(hold.handle, Err(error)));
                return self.begin_next();
            }
            if !self.announced.is_promoting {
                return self.end_hold(hold);
            }
        }
        let deadlines = [Some(hold.until), self.departures.known_at()].into_iter();
        let ahead = deadlines.flatten().filter(|&at| at > searched_at);
        let next_round = ahead.fold(self.now + SEARCH_INTERVAL, Ord::min);
        let timeout = next_round.saturating_duration_since(self.now);
        if hold.has_all && !mem::replace(&mut hold.has_warned, true) {
            self.events.push(Event::Warning(Warning::Departure));
        }
        let has_question = self.present() > 0 || self.roster.can_survey();
        if hold.has_all || timeout.is_zero() || !has_question {
            return self.enter(State::Holding(hold, Round::Pause), Step::Pause(next_round));
        }
        let step = self.probe_for(&hold.handle, self.present(), timeout);
        self.enter(State::Holding(hold, Round::Probe(next_round)), step)
    }

    /// Returns how many replicas must acknowledge for a hold to end early. If that were only the
    /// expected ones, one that has just returned could be answering for a promoted one.
    fn present(&self) -> u32 {
        let listed = if self.roster.is_hidden() {
            self.known()
        } else {
            self.tally.online()
        };
        listed.max(self.in_sync().unwrap_or(0))
    }

    fn end_hold(&mut self, hold: Hold<H>) -> Step<H> {
        if self.tally.on_verdict(hold.wanted, hold.count, self.now) {
            if self.roster.is_hidden() {
                self.tally.on_count(hold.count);
            }
            self.prober.watch_at = self.now;
            self.events.push(Event::Warning(Warning::LeftBehind {
                acknowledged: hold.count,
                expected: hold.wanted,
            }));
        }
        self.confirm(hold.handle)
    }

    fn confirm(&mut self, handle: H) -> Step<H> {
        self.events.push(Event::Verdict(handle, Ok(())));
        self.begin_next()
    }

    /// Whether inquiries, as a slow replica causes, keep a replica that may have returned from
    /// being awaited. A watch delays them by up to a second, so one that is known to be absent is
    /// no reason.
    fn is_watch_overdue(&self) -> bool {
        let may_be_back = self.roster.is_hidden() || self.tally.online() > self.tally.expected();
        self.tally.is_probing() && may_be_back && self.now >= self.prober.watch_at + MAX_WATCH_DELAY
    }

    /// Whether a replica has recently gone, so that the address may yet move to it.
    fn expects_late_switch(&self) -> bool {
        self.has_one_address
            && self.tally.has_just_lowered(self.now)
            && self.tally.online() < self.tally.known()
    }

    /// Takes the `result` of a step of a watch, which `began_at` that time.
    fn watch(
        &mut self,
        handle: H,
        finished: Watch,
        result: Result<Outcome, E>,
        began_at: Instant,
    ) -> Step<H> {
        // Nothing else tells an idle client that a replica has been removed for good.
        let needs_announcement =
            !self.has_one_address && self.now >= self.prober.searched_at + ANNOUNCEMENT_INTERVAL;
        // However long this watch takes, the inquiries get their turn after it.
        self.prober.watch_at = self.prober.watch_at.max(self.now);
        match (finished, result) {
            (Watch::Connect, Ok(_)) if needs_announcement || self.expects_late_switch() => {
                let step = Step::Search(handle.clone(), self.search());
                self.enter(State::Watching(handle, Watch::Search), step)
            }
            (Watch::Connect, Ok(_)) => self.probe_for_return(handle),
            // An address can be unreachable while it moves, so a failure is no reason to stop.
            (Watch::Search, result) => {
                self.on_search(began_at, result.is_ok());
                self.probe_for_return(handle)
            }
            (Watch::Probe, Ok(Outcome::Probed(acks))) if self.may_wait() => {
                let before = self.tally.expected();
                self.tally.raise(acks.count, self.now);
                if self.tally.expected() > before {
                    self.prober.watch_at = self.now;
                }
                self.begin_next()
            }
            _ => self.on_failed_watch(),
        }
    }

    fn probe_for_return(&mut self, handle: H) -> Step<H> {
        if !self.tally.is_probing() {
            return self.begin_next();
        }
        if !self.may_wait() {
            return self.on_failed_watch();
        }
        let step = self.probe_for(&handle, self.tally.expected() + 1, MAX_REPLICA_LAG);
        self.enter(State::Watching(handle, Watch::Probe), step)
    }

    /// Goes back to the lists, because a probe that fails could not notice a replica's return.
    fn on_failed_watch(&mut self) -> Step<H> {
        self.tally.raise(self.listed(), self.now);
        self.begin_next()
    }
}
