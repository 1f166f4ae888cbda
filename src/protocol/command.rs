//! Typed commands. Each runs one script and states the rules for delivering it safely.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use redis::FromRedisValue;

use super::job::{AttemptOutcome, HistoryEntry, Job, NewCompletion, StoredCompletion};
use super::keys::{Keys, LockKind};
use super::record::{Crash, Holder, Identity, Owner};
use super::reply::{AcquireReply, Ownership, Snapshot};
use super::script::{self, Invocation, Script};
use crate::fencing::FencingToken;

/// The key of `restart_quarantine.lua`. It is not a valid lock name.
const QUARANTINE_KEY: &str = "leasehold:lh:boot";

/// One atomic operation on one lock.
pub(crate) trait Command: Clone + Send + 'static {
    type Reply: FromRedisValue + Send;

    /// Whether the command only checks, maintains or gives up a lease, and so may use an aged
    /// connection while new ones cannot be opened.
    const IS_FROM_HOLDER: bool = false;

    /// Whether the command frees a lock. If it times out, the next ones are deferred for a moment.
    const IS_CLEANUP: bool = false;

    fn keys(&self) -> &Keys;

    fn invocation(&self) -> Invocation;

    /// Whether the command may be resent although the first copy may still arrive later.
    fn is_retry_safe(&self) -> bool {
        true
    }

    /// Whether `reply` to a retry could equally be the result of a successful first attempt.
    fn is_ambiguous_after_retry(&self, _reply: &Self::Reply) -> bool {
        false
    }

    /// Whether `reply` counts only once `min_replicas` replicas have acknowledged the write.
    fn needs_replication(&self, _reply: &Self::Reply) -> bool {
        false
    }

    /// Returns the reply to assume if a key holds unrelated data. `None` makes that an error.
    fn on_key_conflict(&self) -> Option<Self::Reply> {
        None
    }

    fn primary_check(&self) -> PrimaryCheck {
        PrimaryCheck::Recent
    }

    /// Returns a flag that withdraws the command while it is waiting for a connection.
    fn withdrawn(&self) -> Option<Arc<AtomicBool>> {
        None
    }
}

/// How sure a Sentinel client must be that it is talking to the current primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PrimaryCheck {
    /// Ask the sentinels first, so that a holder partitioned with an old primary loses its lock.
    Always,
    /// A recent answer is enough.
    Recent,
    /// Fall back to the last known primary.
    BestEffort,
}

/// Acquires a lock, or joins its queue if there is a `channel` to be notified on.
#[derive(Clone, Debug)]
pub(crate) struct Acquire {
    pub(crate) keys: Arc<Keys>,
    pub(crate) owner: Owner,
    pub(crate) identity: Identity,
    pub(crate) ttl: Duration,
    pub(crate) channel: Option<Arc<str>>,
    pub(crate) limit: Option<u32>,
    pub(crate) job: Option<Job>,
    /// How long a restarted node must refuse to grant locks.
    pub(crate) quarantine: Option<Duration>,
}

impl Command for Acquire {
    type Reply = AcquireReply;

    fn keys(&self) -> &Keys {
        &self.keys
    }

    fn invocation(&self) -> Invocation {
        let mut keys = self.keys.all();
        keys.extend(self.quarantine.map(|_| QUARANTINE_KEY));
        let script = match self.keys.kind {
            LockKind::Mutex => &script::ACQUIRE,
            LockKind::Job => &script::ONCE_ACQUIRE,
            LockKind::RwLock | LockKind::Semaphore => &script::PERMITS_ACQUIRE,
        };
        let mut call = script
            .with_keys(&keys)
            .arg(self.owner)
            .arg(millis(self.ttl))
            .arg(self.identity.to_string())
            .arg_or_empty(self.channel.as_deref())
            .arg(self.limit);
        if let Some(job) = self.job {
            call = call
                .arg_or_empty(job.occurrence.map(|occurrence| occurrence.time))
                .arg_or_empty(job.occurrence.map(|occurrence| occurrence.next))
                .arg_or_empty(job.queued_at)
                .arg(millis(job.history_retention));
        }
        call.arg(self.quarantine.map(millis))
    }

    /// A late copy would take the lock again after its release.
    fn is_retry_safe(&self) -> bool {
        false
    }

    fn needs_replication(&self, reply: &AcquireReply) -> bool {
        matches!(reply, AcquireReply::Granted(_))
    }
}

/// Changes the expiry of a lease.
#[derive(Clone, Debug)]
pub(crate) struct Renew {
    pub(crate) keys: Arc<Keys>,
    pub(crate) owner: Owner,
    pub(crate) expiry: Expiry,
    pub(crate) withdrawn: Option<Arc<AtomicBool>>,
}

/// A new expiry, relative to the arrival of the command.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Expiry {
    AtLeast(Duration),
    /// May shorten the lease, so a late copy could undercut a later extension.
    Exactly(Duration),
}

impl Expiry {
    pub(crate) fn ttl(self) -> Duration {
        let (Self::AtLeast(ttl) | Self::Exactly(ttl)) = self;
        ttl
    }
}

impl Renew {
    fn invoke(&self, keys: &[&str]) -> Invocation {
        by_kind(&self.keys, &script::RENEW, &script::PERMITS_RENEW)
            .with_keys(keys)
            .arg(self.owner)
            .arg(millis(self.expiry.ttl()))
            .arg(matches!(self.expiry, Expiry::Exactly(_)))
    }

    pub(crate) fn lock_key_only(&self) -> SingleKey<Self> {
        SingleKey {
            whole: self.clone(),
            invocation: |this| this.invoke(&[&this.keys.lock]),
        }
    }
}

impl Command for Renew {
    type Reply = Ownership;

    const IS_FROM_HOLDER: bool = true;

    fn keys(&self) -> &Keys {
        &self.keys
    }

    fn invocation(&self) -> Invocation {
        self.invoke(&[&self.keys.lock, &self.keys.record])
    }

    fn is_retry_safe(&self) -> bool {
        matches!(self.expiry, Expiry::AtLeast(_))
    }

    fn needs_replication(&self, reply: &Ownership) -> bool {
        *reply == Ownership::Held
    }

    fn on_key_conflict(&self) -> Option<Ownership> {
        Some(Ownership::NotHeld)
    }

    fn primary_check(&self) -> PrimaryCheck {
        PrimaryCheck::Always
    }

    fn withdrawn(&self) -> Option<Arc<AtomicBool>> {
        self.withdrawn.clone()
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
    /// Recorded on Redlock, where it refutes a crash reported by a node that missed the release.
    pub(crate) fencing_token: Option<FencingToken>,
}

/// How a critical section ended.
#[derive(Clone, Debug)]
pub(crate) enum Outcome {
    Clean,
    Crashed(Crash),
    /// A run of a `Job` failed, perhaps with an exit code, leaving any earlier crash unrepaired.
    Failed(Option<i32>, Option<Crash>),
    Completed(Arc<NewCompletion>),
}

impl Outcome {
    fn of_attempt(&self) -> AttemptOutcome {
        match self {
            Self::Completed(_) => AttemptOutcome::Succeeded,
            Self::Failed(code, _) => AttemptOutcome::Failed { exit_code: *code },
            Self::Clean | Self::Crashed(Crash::Panicked(_)) => {
                AttemptOutcome::Failed { exit_code: None }
            }
            Self::Crashed(Crash::Expired(_)) => AttemptOutcome::Abandoned,
        }
    }
}

impl Release {
    pub(crate) fn is_completion(&self) -> bool {
        matches!(self.outcome, Outcome::Completed(_))
    }

    fn cooldown(&self) -> Duration {
        self.cooldown_until.map_or(Duration::ZERO, |until| {
            until.saturating_duration_since(Instant::now())
        })
    }

    fn invoke(&self, script: &'static Script, keys: &[&str]) -> Invocation {
        let call = script.with_keys(keys).arg(self.owner);
        let call = match &self.outcome {
            Outcome::Crashed(crash) | Outcome::Failed(_, Some(crash)) => call.arg(crash),
            _ if self.keys.kind.is_exclusive() => call.arg(""),
            _ => call.arg("done"),
        };
        let call = call
            .arg(millis(self.cooldown()))
            .arg_or_empty(self.fencing_token.map(FencingToken::get));
        if self.keys.kind != LockKind::Job {
            return call;
        }
        let call = call.arg(self.outcome.of_attempt().encode());
        let Outcome::Completed(completion) = &self.outcome else {
            return call;
        };
        call.arg(completion.holder.to_string())
            .arg_or_empty(completion.occurrence)
            .arg(millis(completion.retention))
    }

    /// Returns the steps that precede [`lock_key_only`](Self::lock_key_only), in order.
    pub(crate) fn other_keys(&self) -> Vec<SingleKey<Self>> {
        let step = |invocation| SingleKey {
            whole: self.clone(),
            invocation,
        };
        let mut steps = Vec::new();
        if self.is_completion() {
            steps.push(step(|this: &Self| {
                this.invoke(&script::ONCE_STORE_COMPLETION, &[this.keys.completion()])
            }));
        }
        if self.keys.kind == LockKind::Job {
            steps.push(step(|this| {
                this.invoke(&script::ONCE_RECORD_ATTEMPT, &[this.keys.history()])
            }));
        }
        steps.push(step(|this| {
            this.invoke(&script::RELEASE_RECORD, &[&this.keys.record])
        }));
        steps
    }

    pub(crate) fn lock_key_only(&self) -> SingleKey<Self> {
        SingleKey {
            whole: self.clone(),
            invocation: |this| this.invoke(&script::RELEASE_KEY, &[&this.keys.lock]),
        }
    }
}

impl Command for Release {
    type Reply = Ownership;

    const IS_FROM_HOLDER: bool = true;
    const IS_CLEANUP: bool = true;

    fn keys(&self) -> &Keys {
        &self.keys
    }

    fn invocation(&self) -> Invocation {
        let script = match self.keys.kind {
            LockKind::Mutex => &script::RELEASE,
            LockKind::Job => &script::ONCE_RELEASE,
            LockKind::RwLock | LockKind::Semaphore => &script::PERMITS_RELEASE,
        };
        self.invoke(script, &self.keys.all())
    }

    /// Only a cooldown leaves evidence of the first attempt.
    fn is_ambiguous_after_retry(&self, reply: &Ownership) -> bool {
        *reply == Ownership::NotHeld && self.cooldown().is_zero()
    }

    fn needs_replication(&self, reply: &Ownership) -> bool {
        *reply == Ownership::Held && self.is_completion()
    }

    fn on_key_conflict(&self) -> Option<Ownership> {
        Some(Ownership::NotHeld)
    }

    fn primary_check(&self) -> PrimaryCheck {
        if self.is_completion() {
            PrimaryCheck::Always
        } else {
            PrimaryCheck::BestEffort
        }
    }
}

/// Undoes an [`Acquire`], whether it was queued, granted, or never arrived. Unlike a [`Release`],
/// it preserves the record of an earlier crash.
#[derive(Clone, Debug)]
pub(crate) struct Rollback {
    pub(crate) keys: Arc<Keys>,
    pub(crate) owner: Owner,
}

impl Command for Rollback {
    type Reply = Ownership;

    const IS_FROM_HOLDER: bool = true;
    const IS_CLEANUP: bool = true;

    fn keys(&self) -> &Keys {
        &self.keys
    }

    fn invocation(&self) -> Invocation {
        let script = match self.keys.kind {
            LockKind::Mutex => &script::LEAVE,
            LockKind::Job => &script::ONCE_LEAVE,
            LockKind::RwLock | LockKind::Semaphore => &script::PERMITS_RELEASE,
        };
        script
            .with_keys(&self.keys.all())
            .arg(self.owner)
            .arg("")
            .arg(0)
    }

    fn on_key_conflict(&self) -> Option<Ownership> {
        Some(Ownership::NotHeld)
    }

    fn primary_check(&self) -> PrimaryCheck {
        PrimaryCheck::BestEffort
    }
}

/// Atomically turns a writer into a reader with the same expiry.
#[derive(Clone, Debug)]
pub(crate) struct Downgrade {
    pub(crate) keys: Arc<Keys>,
    pub(crate) writer: Owner,
    pub(crate) reader: Holder,
}

impl Command for Downgrade {
    type Reply = Ownership;

    const IS_FROM_HOLDER: bool = true;

    fn keys(&self) -> &Keys {
        &self.keys
    }

    fn invocation(&self) -> Invocation {
        script::PERMITS_DOWNGRADE
            .with_keys(&self.keys.all())
            .arg(self.writer)
            .arg(self.reader.owner)
            .arg(self.reader.to_string())
    }

    fn needs_replication(&self, reply: &Ownership) -> bool {
        *reply == Ownership::Held
    }

    fn primary_check(&self) -> PrimaryCheck {
        PrimaryCheck::Always
    }
}

/// Raises a Redlock node's fencing token to the one that the quorum agreed on.
#[derive(Clone, Debug)]
pub(crate) struct RaiseToken {
    pub(crate) keys: Arc<Keys>,
    pub(crate) owner: Owner,
    pub(crate) fencing_token: FencingToken,
}

impl Command for RaiseToken {
    type Reply = Ownership;

    fn keys(&self) -> &Keys {
        &self.keys
    }

    fn invocation(&self) -> Invocation {
        script::RAISE
            .with_keys(&[&self.keys.lock, &self.keys.record])
            .arg(self.owner)
            .arg(self.fencing_token.get())
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Inspect {
    pub(crate) keys: Arc<Keys>,
}

impl Command for Inspect {
    type Reply = Snapshot;

    const IS_FROM_HOLDER: bool = true;

    fn keys(&self) -> &Keys {
        &self.keys
    }

    fn invocation(&self) -> Invocation {
        by_kind(&self.keys, &script::INSPECT, &script::PERMITS_INSPECT).with_keys(&self.keys.all())
    }
}

/// Revokes the leases that the caller has seen, so that a late copy cannot affect a later holder.
#[derive(Clone, Debug)]
pub(crate) struct ForceUnlock {
    pub(crate) keys: Arc<Keys>,
    pub(crate) values: Vec<Vec<u8>>,
}

impl Command for ForceUnlock {
    type Reply = Ownership;

    fn keys(&self) -> &Keys {
        &self.keys
    }

    fn invocation(&self) -> Invocation {
        by_kind(
            &self.keys,
            &script::FORCE_UNLOCK,
            &script::PERMITS_FORCE_UNLOCK,
        )
        .with_keys(&self.keys.all())
        .arg(&self.values)
    }

    fn is_ambiguous_after_retry(&self, reply: &Ownership) -> bool {
        *reply == Ownership::NotHeld
    }
}

/// Pins the limit of a semaphore, or unpins it.
#[derive(Clone, Debug)]
pub(crate) struct SetLimit {
    pub(crate) keys: Arc<Keys>,
    pub(crate) limit: Option<NonZeroU32>,
}

impl Command for SetLimit {
    type Reply = ();

    fn keys(&self) -> &Keys {
        &self.keys
    }

    fn invocation(&self) -> Invocation {
        script::PERMITS_SET_LIMIT
            .with_keys(&self.keys.all())
            .arg_or_empty(self.limit)
    }

    fn needs_replication(&self, (): &()) -> bool {
        true
    }
}

#[derive(Clone, Debug)]
pub(crate) struct GetCompletion {
    pub(crate) keys: Arc<Keys>,
}

impl Command for GetCompletion {
    type Reply = Option<StoredCompletion>;

    fn keys(&self) -> &Keys {
        &self.keys
    }

    fn invocation(&self) -> Invocation {
        script::ONCE_GET.with_keys(&self.keys.all())
    }
}

#[derive(Clone, Debug)]
pub(crate) struct GetHistory {
    pub(crate) keys: Arc<Keys>,
}

impl Command for GetHistory {
    type Reply = Vec<HistoryEntry>;

    fn keys(&self) -> &Keys {
        &self.keys
    }

    fn invocation(&self) -> Invocation {
        script::ONCE_HISTORY.with_keys(&self.keys.all())
    }
}

/// Deletes the completion of one run, so that a late copy cannot affect a later one.
#[derive(Clone, Debug)]
pub(crate) struct Discard {
    pub(crate) keys: Arc<Keys>,
    pub(crate) run: FencingToken,
}

impl Command for Discard {
    type Reply = bool;

    fn keys(&self) -> &Keys {
        &self.keys
    }

    fn invocation(&self) -> Invocation {
        script::ONCE_DISCARD
            .with_keys(&[self.keys.completion()])
            .arg(self.run.get())
    }

    fn is_ambiguous_after_retry(&self, discarded: &bool) -> bool {
        !discarded
    }

    fn needs_replication(&self, discarded: &bool) -> bool {
        *discarded
    }
}

/// The part of a command that touches one key, which is all that a cluster accepts while it
/// migrates the slot. The delivery rules of the whole command apply.
#[derive(Clone, Debug)]
pub(crate) struct SingleKey<C> {
    whole: C,
    invocation: fn(&C) -> Invocation,
}

impl<C: Command> Command for SingleKey<C> {
    type Reply = C::Reply;

    const IS_FROM_HOLDER: bool = C::IS_FROM_HOLDER;
    const IS_CLEANUP: bool = C::IS_CLEANUP;

    fn keys(&self) -> &Keys {
        self.whole.keys()
    }

    fn invocation(&self) -> Invocation {
        (self.invocation)(&self.whole)
    }

    fn is_retry_safe(&self) -> bool {
        self.whole.is_retry_safe()
    }

    fn is_ambiguous_after_retry(&self, reply: &C::Reply) -> bool {
        self.whole.is_ambiguous_after_retry(reply)
    }

    fn needs_replication(&self, reply: &C::Reply) -> bool {
        self.whole.needs_replication(reply)
    }

    fn on_key_conflict(&self) -> Option<C::Reply> {
        self.whole.on_key_conflict()
    }

    fn withdrawn(&self) -> Option<Arc<AtomicBool>> {
        self.whole.withdrawn()
    }
}

/// Returns the request that ends a node's restart quarantine.
pub(crate) fn end_quarantine() -> Invocation {
    script::BOOTSTRAP.with_keys(&[QUARANTINE_KEY])
}

fn by_kind(keys: &Keys, exclusive: &'static Script, counted: &'static Script) -> &'static Script {
    if keys.kind.is_exclusive() {
        exclusive
    } else {
        counted
    }
}

/// Rounds up, so that a lease is never shorter on the server than the client believes.
fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::Ownership::{Held, NotHeld};
    use super::*;
    use crate::protocol::record::Mode;

    fn keys() -> Arc<Keys> {
        Arc::new(Keys::new("", "job".into(), LockKind::Job).unwrap())
    }

    fn owner() -> Owner {
        Owner::generate(Mode::Exclusive)
    }

    fn renew(expiry: fn(Duration) -> Expiry) -> Renew {
        Renew {
            keys: keys(),
            owner: owner(),
            expiry: expiry(Duration::from_secs(1)),
            withdrawn: None,
        }
    }

    #[test]
    fn durations_round_up() {
        assert_eq!(millis(Duration::from_micros(50_001)), 51);
        assert_eq!(millis(Duration::from_millis(50)), 50);
    }

    #[test]
    fn refused_acquire_and_its_rollback_need_no_replication() {
        let acquire = Acquire {
            keys: keys(),
            owner: owner(),
            identity: Identity::default(),
            ttl: Duration::from_secs(1),
            channel: None,
            limit: None,
            job: None,
            quarantine: None,
        };
        assert!(!acquire.needs_replication(&AcquireReply::ExceedsLimit(1)));
        let Acquire { keys, owner, .. } = acquire;
        assert!(!Rollback { keys, owner }.needs_replication(&Held));
    }

    #[test]
    fn renewal_and_downgrade_need_replication_only_on_success() {
        let renew = renew(Expiry::AtLeast).lock_key_only();
        assert!(renew.needs_replication(&Held) && !renew.needs_replication(&NotHeld));
        let downgrade = Downgrade {
            keys: keys(),
            writer: owner(),
            reader: Holder::parse(""),
        };
        assert!(downgrade.needs_replication(&Held) && !downgrade.needs_replication(&NotHeld));
    }

    #[test]
    fn release_needs_replication_only_for_an_accepted_completion() {
        let mut release = Release {
            keys: keys(),
            owner: owner(),
            outcome: Outcome::Clean,
            cooldown_until: None,
            fencing_token: None,
        };
        assert!(!release.needs_replication(&Held));
        release.outcome = Outcome::Completed(Arc::new(NewCompletion {
            holder: Holder::parse(""),
            occurrence: None,
            retention: Duration::ZERO,
        }));
        assert!(release.needs_replication(&Held) && !release.needs_replication(&NotHeld));
    }

    #[test]
    fn renewal_that_may_shorten_the_lease_is_not_retried() {
        assert!(renew(Expiry::AtLeast).lock_key_only().is_retry_safe());
        assert!(!renew(Expiry::Exactly).lock_key_only().is_retry_safe());
    }

    #[test]
    fn key_conflict_means_that_the_lock_is_not_held() {
        let renew = renew(Expiry::AtLeast);
        assert_eq!(renew.lock_key_only().on_key_conflict(), Some(NotHeld));
        let Renew { keys, owner, .. } = renew;
        assert_eq!(Rollback { keys, owner }.on_key_conflict(), Some(NotHeld));
    }

    #[test]
    fn force_unlock_is_ambiguous_only_if_its_retry_finds_nothing() {
        let unlock = ForceUnlock {
            keys: keys(),
            values: Vec::new(),
        };
        assert!(unlock.is_ambiguous_after_retry(&NotHeld));
        assert!(!unlock.is_ambiguous_after_retry(&Held));
    }

    #[test]
    fn only_a_successful_discard_is_unambiguous_and_needs_replication() {
        let discard = Discard {
            keys: keys(),
            run: 1_u64.into(),
        };
        for discarded in [false, true] {
            assert_eq!(discard.is_ambiguous_after_retry(&discarded), !discarded);
            assert_eq!(discard.needs_replication(&discarded), discarded);
        }
    }
}
