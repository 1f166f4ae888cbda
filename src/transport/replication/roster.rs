//! The latest survey of the primary, and when the next one is due.

use std::time::{Duration, Instant};

use super::Conditions;
use super::survey::{List, Survey};
use super::tally::Census;

/// At this age of the latest survey, one request takes the next along. Counts are as frequent.
const SURVEY_INTERVAL: Duration = Duration::from_secs(1);

/// At this age, every write does, because none may rely on another thread's survey being quicker.
/// Only a client that has been idle gets there.
const MAX_SURVEY_AGE: Duration = Duration::from_millis(1500);

#[derive(Default)]
pub(super) struct Roster {
    /// The latest survey, and when it was answered.
    latest: Option<(Survey, Instant)>,
    /// The count of invalidations at that time. `None` if the survey has expired early.
    surveyed_in: Option<u64>,
    /// Whether a request has taken the next one along.
    is_asked: bool,
    /// Whether that has failed.
    has_failed: bool,
    /// Whether the list is not real, so that the replicas have to be counted.
    is_hidden: bool,
    /// The count of invalidations when they last were.
    counted_in: Option<u64>,
    /// When they last were, or when the prober was last asked for that.
    recounted_at: Option<Instant>,
    /// The server's history, once a real list has shown that its `INFO` can be believed.
    history: Option<String>,
}

impl Roster {
    pub(super) fn latest(&self) -> Option<(&Survey, Instant)> {
        let (survey, answered_at) = self.latest.as_ref()?;
        Some((survey, *answered_at))
    }

    pub(super) fn is_hidden(&self) -> bool {
        self.is_hidden
    }

    /// Whether a survey cannot tell this server from another.
    pub(super) fn is_anonymous(&self) -> bool {
        self.is_hidden && self.history.is_none()
    }

    /// Whether a survey shows nothing at all.
    pub(super) fn is_opaque(&self) -> bool {
        let has_counters = self.latest().is_some_and(|(it, _)| it.departures.is_some());
        self.is_anonymous() && !has_counters
    }

    /// Returns what the list shows, if it is real.
    pub(super) fn census(&self) -> Option<Census> {
        let (survey, _) = self.latest().filter(|_| !self.is_hidden)?;
        Some(Census {
            connected: survey.links.len() as u32,
            online: survey.links.iter().filter(|link| link.is_online()).count() as u32,
        })
    }

    /// Whether `survey` is from another server, or from the same one after a restart, in another
    /// role, or with its first replica.
    pub(super) fn is_of_another_history(&self, survey: &Survey) -> bool {
        let tells = survey.list == List::Real || survey.history.is_some();
        tells && self.history.is_some() && survey.history != self.history
    }

    /// Whether `survey` is from a promoted replica of this server.
    pub(super) fn is_succeeded_by(&self, survey: &Survey) -> bool {
        self.history.is_some() && survey.previous_history == self.history
    }

    pub(super) fn record(&mut self, survey: Survey, now: Instant, conditions: Conditions) {
        let is_hidden = match survey.list {
            List::Real => false,
            List::Placeholder => true,
            // A server that has just lost a replica can count it without listing it.
            List::Absent => self.history.is_none() || survey.history != self.history,
        };
        if !is_hidden || self.history.is_some() {
            self.history.clone_from(&survey.history);
        }
        if !is_hidden {
            self.counted_in = None;
        }
        self.is_hidden = is_hidden;
        self.latest = Some((survey, now));
        self.surveyed_in = Some(conditions.invalidations);
        self.is_asked = false;
        self.has_failed = false;
    }

    pub(super) fn record_failure(&mut self) {
        self.has_failed = true;
    }

    pub(super) fn record_count(&mut self, now: Instant, conditions: Conditions) {
        self.counted_in = Some(conditions.invalidations);
        // The time of a request stays, or a busy client's counts would drift apart.
        self.recounted_at.get_or_insert(now);
    }

    /// Makes the latest survey stale.
    pub(super) fn expire(&mut self) {
        self.surveyed_in = None;
    }

    /// Whether the next survey needs a round trip of its own.
    pub(super) fn lacks_survey(&self) -> bool {
        self.latest.is_none() || self.has_failed
    }

    /// Whether a survey can go along with a request, and is worth that.
    pub(super) fn can_survey(&self) -> bool {
        !self.lacks_survey() && !self.is_opaque()
    }

    pub(super) fn lacks_count(&self, conditions: Conditions) -> bool {
        self.counted_in != Some(conditions.invalidations)
    }

    pub(super) fn is_due(&self, now: Instant, conditions: Conditions) -> bool {
        self.is_older_than(SURVEY_INTERVAL, now, conditions)
    }

    pub(super) fn is_stale(&self, now: Instant, conditions: Conditions) -> bool {
        self.is_older_than(MAX_SURVEY_AGE, now, conditions)
    }

    fn is_older_than(&self, age: Duration, now: Instant, conditions: Conditions) -> bool {
        // After a connection has failed, the next one may lead to another server.
        self.surveyed_in != Some(conditions.invalidations)
            || self.latest().is_none_or(|(_, at)| now >= at + age)
    }

    /// Returns whether a request has to take a survey along.
    pub(super) fn take_survey(&mut self, now: Instant, conditions: Conditions) -> bool {
        let is_first = self.is_due(now, conditions) && !self.is_asked;
        let is_needed = self.can_survey() && (is_first || self.is_stale(now, conditions));
        self.is_asked |= is_needed;
        is_needed
    }

    /// Returns whether it is time to ask the prober for another count.
    pub(super) fn take_recount(&mut self, now: Instant) -> bool {
        let is_due = self
            .recounted_at
            .is_none_or(|at| now >= at + SURVEY_INTERVAL);
        if is_due {
            self.recounted_at = Some(now);
        }
        is_due
    }
}
