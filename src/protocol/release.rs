//! The commands that free a lock.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::entry::{escape, millis};
use super::keys::{Keys, LockKind};
use super::lease::Testimony;
use super::lua::{self, Script};
use super::record::{Crash, Holder, Owner};
use super::reply::Ownership;
use super::script::removing;
use crate::fencing::FencingToken;
use crate::transport::{Command, Invocation, KeyGroup, Policy, PrimaryCheck, Scope};

/// A command that frees a lock.
#[derive(Clone, Debug)]
pub(crate) enum Cleanup {
    Release(Release),
    Rollback(Rollback),
}

impl Cleanup {
    pub(crate) fn keys(&self) -> &Arc<Keys> {
        let (Self::Release(Release { keys, .. }) | Self::Rollback(Rollback { keys, .. })) = self;
        keys
    }

    pub(crate) fn owner(&self) -> Owner {
        let (Self::Release(Release { owner, .. }) | Self::Rollback(Rollback { owner, .. })) = self;
        *owner
    }
}

/// Releases a lock and hands it off to the head of the queue.
#[derive(Clone, Debug)]
pub(crate) struct Release {
    pub(crate) keys: Arc<Keys>,
    pub(crate) owner: Owner,
    pub(crate) outcome: Outcome,
    /// The lock stays unavailable until then.
    pub(crate) cooldown_until: Option<Instant>,
    pub(crate) fencing_token: FencingToken,
    /// Lets the script record the outcome although the server has forgotten the holder.
    pub(crate) testimony: Option<Box<Testimony>>,
    /// Set once the background worker has taken over.
    pub(crate) is_deferred: bool,
    /// Whether the client has no other guard, so that the program may end right afterward.
    pub(crate) is_last: bool,
    pub(super) part: Part,
}

/// The keys that a release touches. A cluster that is migrating the slot accepts one at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    All,
    Completion,
    History,
    Record,
    Lock,
}

/// How a critical section ended.
#[derive(Clone, Debug)]
pub(crate) enum Outcome {
    /// The holder released the lock without completing a job.
    Released {
        reason: Option<Reason>,
        /// A crash that remains unrepaired, and that the next holder must learn of.
        crash: Option<Crash>,
    },
    Crashed(Crash),
    Completed(Arc<NewCompletion>),
}

/// Why the run of a job failed.
#[derive(Clone, Debug)]
pub(crate) struct Reason {
    pub(crate) text: Box<str>,
    /// Whether the run has done its work all the same, so that it must not be retried.
    pub(crate) has_done_work: bool,
}

/// A completion on its way to the server.
#[derive(Clone, Debug)]
pub(crate) struct NewCompletion {
    pub(crate) holder: Holder,
    pub(crate) occurrence: Option<Occurrence>,
    /// Identifies a cron schedule, whatever its time zone.
    pub(crate) crontab: Option<Arc<str>>,
    /// Applies only to the history if the completion `is_permanent`.
    pub(crate) retention: Duration,
    pub(crate) is_permanent: bool,
}

/// A scheduled time and its successor, in Unix milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Occurrence {
    pub(crate) time: u64,
    pub(crate) next: u64,
}

/// Undoes an acquire, whether it was queued, granted, or never arrived. Unlike a [`Release`],
/// it preserves the record of an earlier crash.
#[derive(Clone, Debug)]
pub(crate) struct Rollback {
    pub(crate) keys: Arc<Keys>,
    pub(crate) owner: Owner,
}

impl Outcome {
    pub(crate) fn crash(&self) -> Option<&Crash> {
        match self {
            Self::Released { crash, .. } => crash.as_ref(),
            Self::Crashed(crash) => Some(crash),
            Self::Completed(_) => None,
        }
    }

    /// Returns the fields that end an attempt in a job's history.
    fn encode_attempt(&self) -> String {
        match self {
            Self::Completed(_) => "outcome=succeeded".into(),
            Self::Released {
                reason: Some(reason),
                ..
            } => {
                let text = escape(&reason.text);
                let work_done = u8::from(reason.has_done_work);
                format!("outcome=failed reason={text} work_done={work_done}")
            }
            Self::Released { .. } => "outcome=failed".into(),
            Self::Crashed(Crash::Panicked(_)) => "outcome=failed panicked=1".into(),
            Self::Crashed(Crash::Expired(_)) => "outcome=abandoned".into(),
        }
    }
}

impl Release {
    pub(crate) fn new(
        keys: Arc<Keys>,
        holder: &Holder,
        outcome: Outcome,
        cooldown: Duration,
    ) -> Self {
        let cooldown_until = if cooldown.is_zero() {
            None
        } else {
            Some(Instant::now() + cooldown)
        };
        Self {
            keys,
            owner: holder.owner,
            outcome,
            cooldown_until,
            fencing_token: holder.fencing_token,
            testimony: None,
            is_deferred: false,
            is_last: false,
            part: Part::All,
        }
    }

    pub(crate) fn is_completion(&self) -> bool {
        matches!(self.outcome, Outcome::Completed(_))
    }

    /// Returns what is left of the cooldown, so that a retry does not start it over.
    fn cooldown(&self) -> Duration {
        match self.cooldown_until {
            Some(until) => until.saturating_duration_since(Instant::now()),
            None => Duration::ZERO,
        }
    }

    /// Calls `script` with the arguments of a release. Every part gets all of them, so each has the
    /// same position in all scripts.
    pub(super) fn invoke(&self, script: &'static Script, keys: &[&str]) -> Invocation {
        let cooldown_ms = millis(self.cooldown());
        let call = script
            .with_keys(keys)
            .arg(self.owner.without_attempt())
            .optional_arg(self.outcome.crash().map(Crash::encode))
            .optional_arg(NonZeroU64::new(cooldown_ms));
        if self.keys.kind != LockKind::Job {
            return call;
        }
        let call = call.arg(self.outcome.encode_attempt());
        let Outcome::Completed(completion) = &self.outcome else {
            return call.omit(6);
        };
        call.arg(completion.holder.encode())
            .optional_arg(completion.occurrence.map(|occurrence| occurrence.time))
            .arg(millis(completion.retention))
            .flag(completion.is_permanent)
            .optional_arg(completion.occurrence.map(|occurrence| occurrence.next))
            .optional_arg(completion.crontab.as_deref())
    }

    /// Calls a `script` that has all the keys, and can therefore use the testimony.
    fn invoke_whole(&self, script: &'static Script) -> Invocation {
        self.invoke(script, &self.keys.all())
            .optional_arg(self.testimony.as_deref())
    }

    /// Returns the steps that precede [`lock_key_only`](Self::lock_key_only), in order.
    ///
    /// The steps are not atomic, so the lock is freed last. A waiter that acquired it in between
    /// would find no completion and run the job again, or would report this holder as crashed.
    pub(crate) fn other_keys(&self) -> Vec<Self> {
        let mut steps = Vec::new();
        if self.is_completion() {
            steps.push(self.only(Part::Completion));
        }
        if self.keys.kind == LockKind::Job {
            steps.push(self.only(Part::History));
        }
        steps.push(self.only(Part::Record));
        steps
    }

    /// Returns what to send if a failover undoes this release, or one of its steps.
    pub(crate) fn repetition(&self) -> Self {
        Self {
            // If the new primary has this release after all, it has not forgotten the holder.
            testimony: None,
            ..self.clone()
        }
    }

    pub(crate) fn lock_key_only(&self) -> Self {
        self.only(Part::Lock)
    }

    fn only(&self, part: Part) -> Self {
        Self {
            part,
            ..self.clone()
        }
    }
}

impl Command for Release {
    type Reply = Ownership;

    fn keys(&self) -> &dyn KeyGroup {
        &*self.keys
    }

    fn invocation(&self) -> Invocation {
        let keys = &self.keys;
        match (self.part, keys.kind) {
            (Part::All, LockKind::Mutex | LockKind::MutexSet | LockKind::SharedValue) => {
                self.invoke_whole(&lua::MUTEX_RELEASE)
            }
            (Part::All, LockKind::Job) => self.invoke_whole(&lua::JOB_RELEASE),
            (Part::All, LockKind::RwLock | LockKind::Semaphore) => {
                self.invoke_whole(&lua::PERMITS_RELEASE)
            }
            (Part::Completion, _) => {
                self.invoke(&lua::JOB_RELEASE_COMPLETION, &[keys.completion()])
            }
            (Part::History, _) => self.invoke(&lua::JOB_RELEASE_HISTORY, &[keys.history()]),
            (Part::Record, _) => self.invoke(&lua::MUTEX_RELEASE_RECORD, &[&keys.record]),
            (Part::Lock, _) => self.invoke(&lua::MUTEX_RELEASE_KEY, &[&keys.lock]),
        }
    }

    fn policy(&self) -> Policy {
        let policy = removing(self.owner, self.is_deferred);
        if self.is_completion() {
            return Policy {
                primary_check: PrimaryCheck::Always,
                replicas: Scope::All,
                is_durable: true,
                ..policy
            };
        }
        Policy {
            replicas: if self.is_last {
                Scope::Optional
            } else {
                Scope::None
            },
            // The worker repeats its own releases anyway.
            is_tracked: !self.is_deferred,
            ..policy
        }
    }

    fn has_succeeded(&self, reply: &Ownership) -> bool {
        *reply == Ownership::Held
    }

    /// If the first attempt freed the lock and its reply was lost, the retry gets `NotHeld`, as
    /// if the lease had expired. Only a cooldown leaves evidence of the first attempt.
    fn is_ambiguous_after_retry(&self, reply: &Ownership) -> bool {
        *reply == Ownership::NotHeld && self.cooldown().is_zero()
    }

    fn on_key_conflict(&self) -> Option<Ownership> {
        Some(Ownership::NotHeld)
    }
}

impl Command for Rollback {
    type Reply = Ownership;

    fn keys(&self) -> &dyn KeyGroup {
        &*self.keys
    }

    fn invocation(&self) -> Invocation {
        let script = match self.keys.kind {
            LockKind::Mutex | LockKind::MutexSet | LockKind::SharedValue => &lua::MUTEX_ROLLBACK,
            LockKind::Job => &lua::JOB_ROLLBACK,
            LockKind::RwLock | LockKind::Semaphore => &lua::PERMITS_ROLLBACK,
        };
        script.with_keys(&self.keys.all()).arg(self.owner)
    }

    fn policy(&self) -> Policy {
        Policy {
            is_tracked: true,
            ..removing(self.owner, true)
        }
    }

    fn has_succeeded(&self, reply: &Ownership) -> bool {
        *reply == Ownership::Held
    }

    fn on_key_conflict(&self) -> Option<Ownership> {
        Some(Ownership::NotHeld)
    }
}

#[cfg(test)]
mod tests {
    use super::Ownership::{Held, NotHeld};
    use super::*;
    use crate::protocol::NewCompletion;

    fn keys() -> Arc<Keys> {
        Arc::new(Keys::new("", "a".into(), LockKind::Mutex).unwrap())
    }

    #[test]
    fn release_needs_replication_only_for_an_accepted_completion() {
        let holder = Holder::parse("");
        let outcome = Outcome::Crashed(Crash::Expired(holder.clone()));
        let mut release = Release::new(keys(), &holder, outcome, Duration::ZERO);
        assert_eq!(release.policy().replicas, Scope::None);
        release.outcome = Outcome::Completed(Arc::new(NewCompletion {
            holder: Holder::parse(""),
            occurrence: None,
            crontab: None,
            retention: Duration::ZERO,
            is_permanent: false,
        }));
        assert_eq!(release.policy().replicas, Scope::All);
        assert!(release.has_succeeded(&Held) && !release.has_succeeded(&NotHeld));
    }

    #[test]
    fn rollback_needs_no_replication_and_tolerates_a_key_conflict() {
        let rollback = Rollback {
            keys: keys(),
            owner: Holder::parse("").owner,
        };
        assert_eq!(rollback.policy().replicas, Scope::None);
        assert_eq!(rollback.on_key_conflict(), Some(NotHeld));
    }
}
