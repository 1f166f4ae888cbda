//! The mapping between lock names and Redis keys.

use std::fmt::{self, Write};
use std::sync::Arc;

use super::record::Owner;
use crate::error::{Error, ErrorKind, Result, Subject};
use crate::transport::KeyGroup;
use crate::util::slot::{hash_tag, tag_for};

/// Maximum length of a lock name, in bytes.
const MAX_NAME_LEN: usize = 1024;
/// Marks a lock's auxiliary keys. Names must not contain it or end with `:lh`.
const RESERVED_INFIX: &str = ":lh:";

/// The family that a lock belongs to. Locks of different kinds are independent, even if they have
/// the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(
    feature = "serde",
    derive(serde::Serialize),
    serde(rename_all = "snake_case")
)]
#[non_exhaustive]
pub enum LockKind {
    /// A `Mutex`, `ReentrantMutex` or `FairMutex`, or one lock of a `MultiMutex`.
    Mutex,
    /// A [`RwLock`](crate::RwLock).
    RwLock,
    /// A [`Semaphore`](crate::Semaphore).
    Semaphore,
    /// A [`Job`](crate::Job).
    Job,
    /// The lock of a `SharedValue`. The value itself is not part of the lock.
    SharedValue,
    /// The threads that are waiting in [`MultiMutex::lock_any`](crate::MultiMutex::lock_any) for
    /// the same set of mutexes. It has waiters but no holders, and takes the name of the mutex that
    /// sorts first in byte order.
    MutexSet,
}

impl LockKind {
    /// Returns how a message refers to the lock of this kind that is called `name`.
    pub(crate) fn subject(self, name: &str) -> Subject<'_> {
        let noun = if self == Self::Job { "job" } else { "lock" };
        (noun, name)
    }

    /// Whether the lock is stored as a string containing the owner ID of its sole holder.
    pub(crate) fn is_exclusive(self) -> bool {
        !matches!(self, LockKind::RwLock | LockKind::Semaphore)
    }
}

/// Writes the kind as the CLI spells it, such as `mutex` or `rw-lock`.
impl fmt::Display for LockKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Mutex => "mutex",
            Self::RwLock => "rw-lock",
            Self::Semaphore => "semaphore",
            Self::Job => "job",
            Self::SharedValue => "shared-value",
            Self::MutexSet => "mutex-set",
        })
    }
}

/// The keys of one lock, which all hash to the same cluster slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Keys {
    /// The name without its namespace, for diagnostics.
    pub(crate) name: Arc<str>,
    pub(crate) kind: LockKind,
    /// Stores the current lease or leases.
    pub(crate) lock: Arc<str>,
    /// Stores metadata that outlives a lease, such as the fencing token.
    pub(crate) record: String,
    pub(crate) waiters: String,
    pub(crate) queue: String,
    /// The list on which the head of the queue may block. Only an exclusive lock has one.
    pub(crate) wake: Option<String>,
    job: Option<JobKeys>,
}

/// The keys that only a `Job` has.
#[derive(Clone, Debug, PartialEq, Eq)]
struct JobKeys {
    completion: String,
    history: String,
}

impl Keys {
    pub(crate) fn subject(&self) -> Subject<'_> {
        self.kind.subject(&self.name)
    }

    /// Validates `name` and derives its keys.
    ///
    /// A batch calls this for every item before it starts, and `concat` is faster than `format!`.
    pub(crate) fn new(namespace: &str, name: Arc<str>, kind: LockKind) -> Result<Keys> {
        let full = Keys::qualified(namespace, &name);
        validate_name(&name, &full).map_err(|error| error.about(kind.subject(&name)))?;
        // Preserve an existing hash tag. The `:t` suffix keeps `a` and `{a}` from colliding.
        let base = match hash_tag(&full) {
            Some(_) => [&full, ":lh:t"].concat(),
            None => ["{", &full, "}:lh"].concat(),
        };
        let stems = match kind {
            LockKind::Mutex | LockKind::MutexSet => (full, base.clone(), base),
            LockKind::RwLock => suffixed(&base, "rw"),
            LockKind::Semaphore => suffixed(&base, "sem"),
            LockKind::Job => suffixed(&base, "job"),
            LockKind::SharedValue => suffixed(&base, "value"),
        };
        Ok(Keys::from_stems(name, kind, stems))
    }

    fn from_stems(name: Arc<str>, kind: LockKind, (lock, base, record): Stems) -> Keys {
        let job = (kind == LockKind::Job).then(|| JobKeys {
            completion: [&base, ":completion"].concat(),
            history: [&base, ":history"].concat(),
        });
        Keys {
            name,
            kind,
            lock: lock.into(),
            record,
            waiters: [&base, ":waiters"].concat(),
            queue: [&base, ":queue"].concat(),
            wake: kind.is_exclusive().then(|| [&base, ":wake"].concat()),
            job,
        }
    }

    /// Returns the hash that identifies a sorted set of mutexes.
    pub(crate) fn set_id(members: &[Arc<Keys>]) -> String {
        let mut set = String::new();
        for member in members {
            // The length keeps the encoding unambiguous, because a name can contain any separator.
            let _ = write!(set, "{}:{}", member.lock.len(), member.lock);
        }
        // This is SHA-1, so all versions and platforms agree on it.
        redis::Script::new(&set).get_hash()[..16].to_owned()
    }

    /// Recovers the ID of a set from one of the keys of its gate.
    pub(crate) fn set_id_of(key: &str) -> Option<String> {
        let (_, suffix) = key.split_once(RESERVED_INFIX)?;
        let id = suffix.trim_start_matches("t:").strip_prefix("any:")?;
        id.split(':').next().map(str::to_owned)
    }

    /// Derives the keys of the gate for a set of mutexes, of which this is the first.
    ///
    /// They are auxiliary keys of that member. No name can collide with them, and an ACL that
    /// covers the member covers them too. To the scripts, a gate is an ordinary mutex.
    pub(crate) fn gate(&self, set_id: &str) -> Keys {
        let stems = suffixed(&self.record, &format!("any:{set_id}"));
        Keys::from_stems(self.name.clone(), LockKind::Mutex, stems)
    }

    /// Returns `name` in its namespace, which is the key of a mutex or of a shared value's data.
    pub(crate) fn qualified(namespace: &str, name: &str) -> String {
        [&prefix(namespace), name].concat()
    }

    /// Returns the keys in the order in which the scripts expect them.
    pub(crate) fn all(&self) -> Vec<&str> {
        let mut keys = vec![&*self.lock, &self.record, &self.waiters, &self.queue];
        keys.extend(self.wake.as_deref());
        if let Some(job) = &self.job {
            keys.push(&job.completion);
            keys.push(&job.history);
        }
        keys
    }

    /// Returns the list that the waiter `owner` has to itself. `queue/operations.lua` must agree.
    pub(super) fn own_wake_key(&self, owner: Owner) -> String {
        let prefix = self.wake.as_ref().unwrap_or(&self.queue);
        format!("{prefix}:{owner}")
    }

    pub(super) fn completion(&self) -> &str {
        &self.job.as_ref().expect("the lock is a job").completion
    }

    pub(super) fn history(&self) -> &str {
        &self.job.as_ref().expect("the lock is a job").history
    }

    /// Returns a `SCAN` pattern for the auxiliary keys of the locks that match `pattern`. The name
    /// in such a key may or may not be in braces, so it also matches some other keys.
    pub(crate) fn glob(namespace: &str, pattern: &str) -> String {
        let mut full = String::new();
        for c in prefix(namespace).chars() {
            if "*?[]^-\\".contains(c) {
                full.push('\\');
            }
            full.push(c);
        }
        full.push_str(pattern);
        format!("*{full}*:lh*")
    }

    /// Whether the existence of this auxiliary key suggests that its lock has a holder or a waiter.
    ///
    /// Records, completions and histories outlive a lock's use. A mutex's record has none of these
    /// suffixes, and does count, because the key that stores its lease is not an auxiliary one.
    pub(crate) fn may_be_in_use(key: &str) -> bool {
        let suffixes = [":record", ":completion", ":history"];
        !suffixes.iter().any(|suffix| key.ends_with(suffix))
    }

    /// Recovers a lock's name and kind from one of its auxiliary keys.
    pub(crate) fn name_of(namespace: &str, key: &str) -> Option<(String, LockKind)> {
        let (full, suffix) = split_key(key)?;
        let name = full.strip_prefix(&*prefix(namespace))?;
        // The key may be another program's. A client without a namespace also sees the locks of all
        // namespaces, whose prefix can make a name too long.
        validate_name(name, full).ok()?;
        let kind = match suffix.trim_start_matches(':').split(':').next()? {
            "rw" => LockKind::RwLock,
            "sem" => LockKind::Semaphore,
            "job" => LockKind::Job,
            "value" => LockKind::SharedValue,
            "any" => LockKind::MutexSet,
            _ => LockKind::Mutex,
        };
        Some((name.to_owned(), kind))
    }
}

impl KeyGroup for Keys {
    fn routing_key(&self) -> &[u8] {
        self.lock.as_bytes()
    }

    fn probe(&self) -> String {
        format!("{}:probe", self.record)
    }

    fn prefix(&self) -> &str {
        let full = split_key(&self.record).map_or("", |(full, _)| full);
        full.strip_suffix(&*self.name).unwrap_or_default()
    }

    fn describe(&self) -> String {
        format!("key {:?} or {:?}", self.lock, self.record)
    }
}

/// The keys of a transaction that has no lock.
pub(super) struct DataKeys {
    first: Vec<u8>,
    prefix: String,
}

impl DataKeys {
    pub(super) fn new(namespace: &str, first: &[u8]) -> Self {
        Self {
            first: first.to_vec(),
            prefix: prefix(namespace),
        }
    }
}

impl KeyGroup for DataKeys {
    fn routing_key(&self) -> &[u8] {
        &self.first
    }

    /// The user may have no access to keys beside the data, so this is one of the namespace.
    fn probe(&self) -> String {
        let tag = tag_for(&self.first);
        format!("{}{{{tag}}}:lh:t:probe", self.prefix)
    }

    fn prefix(&self) -> &str {
        &self.prefix
    }

    fn describe(&self) -> String {
        format!("key {:?}", String::from_utf8_lossy(&self.first))
    }
}

/// Splits an auxiliary key into the qualified name of its lock and the suffix after the marker.
fn split_key(key: &str) -> Option<(&str, &str)> {
    key.split_once(":lh:t")
        .or_else(|| key.strip_prefix('{')?.split_once("}:lh"))
}

/// A lock's key, the prefix of its other keys, and the key of its record.
type Stems = (String, String, String);

/// Returns the stems of any kind other than a mutex.
fn suffixed(base: &str, suffix: &str) -> Stems {
    let lock = [base, ":", suffix].concat();
    let record = [&lock, ":record"].concat();
    (lock.clone(), lock, record)
}

fn prefix(namespace: &str) -> String {
    if namespace.is_empty() {
        return String::new();
    }
    format!("{namespace}:")
}

/// Rejects a namespace that would change a key's hash tag, or reach the keys of another lock.
///
/// Quotes and whitespace are usually left over from a file that one program parses as a shell
/// would, and another does not. The two would then use different keys. So would `app:` and `app`,
/// although both are meant to give `app:NAME`.
pub(crate) fn validate_namespace(namespace: &str) -> Result<()> {
    let problem = if namespace.contains(|c: char| c.is_whitespace() || "{}\"'`".contains(c)) {
        "must not contain whitespace, quotes or braces"
    } else if namespace.ends_with(':') {
        "must not end with ':', which leasehold adds itself"
    } else if prefix(namespace).contains(RESERVED_INFIX) {
        "must not contain ':lh:' or end with ':lh', which leasehold uses for its own keys"
    } else {
        return Ok(());
    };
    Err(Error::invalid(problem).for_option("namespace"))
}

fn validate_name(name: &str, full: &str) -> Result<()> {
    let problem = if name.is_empty() {
        "the name is empty".to_owned()
    } else if name.len() > MAX_NAME_LEN {
        format!(
            "the name has {} bytes, more than {MAX_NAME_LEN}",
            name.len()
        )
    } else if full.contains(RESERVED_INFIX) || full.ends_with(":lh") {
        "the name contains ':lh:' or ends with ':lh', which leasehold uses for its own keys"
            .to_owned()
    } else if name.contains('}') && hash_tag(name).is_none() {
        "the name contains '}' without a valid hash tag '{…}'".to_owned()
    } else {
        return Ok(());
    };
    Err(Error::new(ErrorKind::InvalidName, problem))
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    const KINDS: [LockKind; 5] = [
        LockKind::Mutex,
        LockKind::RwLock,
        LockKind::Semaphore,
        LockKind::Job,
        LockKind::SharedValue,
    ];

    fn keys(namespace: &str, name: &str, kind: LockKind) -> Keys {
        Keys::new(namespace, name.into(), kind).unwrap()
    }

    #[test]
    fn mutex_key_is_its_name() {
        let keys = keys("", "order:1", LockKind::Mutex);
        assert_eq!(&*keys.lock, "order:1");
        assert_eq!(keys.record, "{order:1}:lh");
        assert_eq!(keys.queue, "{order:1}:lh:queue");
    }

    #[test]
    fn gate_is_stored_under_its_first_member_and_a_stable_hash() {
        let mutex = |name| Arc::new(keys("n", name, LockKind::Mutex));
        let id = Keys::set_id(&["a", "b"].map(mutex));
        assert_eq!(&*mutex("a").gate(&id).lock, "{n:a}:lh:any:b5428e44889ebabb");
        assert_ne!(id, Keys::set_id(&["a", "c"].map(mutex)));
        for name in ["a", "{a}", "any:1"] {
            let first = mutex(name);
            assert_eq!(Keys::set_id_of(&first.queue), None);
            for key in first.gate(&id).all() {
                assert_eq!(hash_tag(key), hash_tag(&first.record));
                let set = (name.to_owned(), LockKind::MutexSet);
                assert_eq!(Keys::name_of("n", key), Some(set));
                assert_eq!(Keys::set_id_of(key).as_ref(), Some(&id));
            }
        }
    }

    #[test]
    fn no_two_locks_share_a_key() {
        let mut seen = HashSet::new();
        let names = [
            ("", "a"),
            ("", "{a}"),
            ("", "b:c"),
            ("b", "c"),
            ("b", "{c}"),
            ("b:c", "a"),
        ];
        for (namespace, name) in names {
            for kind in KINDS {
                let keys = keys(namespace, name, kind);
                // By design, `c` in namespace `b` is the same lock as `b:c` without a namespace.
                let all = [keys.lock.to_string(), keys.record, keys.waiters, keys.queue];
                let is_same = (namespace, name) == ("b", "c");
                assert!(
                    is_same || all.iter().all(|key| seen.insert(key.clone())),
                    "{all:?}"
                );
            }
        }
    }

    #[test]
    fn name_and_kind_round_trip_through_keys() {
        for (namespace, name) in [("", "a"), ("", "{a}"), ("b", "a:b"), ("b:*", "x{a}y")] {
            for kind in KINDS {
                let keys = keys(namespace, name, kind);
                for key in [&keys.record, &keys.waiters, &keys.queue] {
                    assert_eq!(
                        Keys::name_of(namespace, key),
                        Some((name.to_owned(), kind)),
                        "{key}"
                    );
                }
            }
        }
        assert_eq!(Keys::glob("b*", "n?"), "*b\\*:n?*:lh*");
    }

    #[test]
    fn all_keys_share_a_hash_tag() {
        for name in ["a", "{a}", "{a}:b", "x{a}y"] {
            let keys = keys("", name, LockKind::RwLock);
            for key in [&*keys.lock, &keys.record, &keys.waiters, &keys.queue] {
                assert_eq!(hash_tag(key), Some("a"), "{key}");
            }
        }
    }

    #[test]
    fn invalid_names_are_rejected() {
        for name in [
            "",
            "a}b",
            "{}x",
            "a:lh:b",
            "a:lh",
            "{}{x}",
            &"x".repeat(1025),
        ] {
            let error = Keys::new("", name.into(), LockKind::Mutex).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidName, "{name:?}");
        }
    }

    #[test]
    fn name_length_limit_is_inclusive() {
        assert!(Keys::new("", "x".repeat(1024).into(), LockKind::Mutex).is_ok());
    }
}
