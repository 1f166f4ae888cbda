//! Typed replies of the scripts.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use redis::{FromRedisValue, ParsingError, RedisWrite, ToRedisArgs, Value, from_redis_value};

use super::entry::Entry;
use super::record::{Crash, Holder, Identity, Owner};
use crate::fencing::FencingToken;
use crate::timing::{MAX_REPLICA_HOLD, RESERVATION};

pub(super) fn word(value: &Value) -> Option<&[u8]> {
    match value {
        Value::BulkString(word) => Some(word),
        Value::SimpleString(word) => Some(word.as_bytes()),
        _ => None,
    }
}

/// Splits an array into the word that it starts with and its other fields.
pub(super) fn split_status(reply: &Value) -> Option<(&[u8], &[Value])> {
    let (status, fields) = reply.as_sequence()?.split_first()?;
    Some((word(status)?, fields))
}

/// Whether the owner named in a command held the lock. If it did not, the lock is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ownership {
    Held,
    NotHeld,
}

impl FromRedisValue for Ownership {
    fn from_redis_value(value: Value) -> Result<Self, ParsingError> {
        match word(&value) {
            Some(b"held") => Ok(Self::Held),
            Some(b"not_held") => Ok(Self::NotHeld),
            _ => Err("unknown status".into()),
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) enum AcquireReply<T> {
    Granted(Grant),
    Busy(Busy),
    /// The script has removed some expired entries, and cannot decide until the rest are gone.
    Again,
    /// A reply that only one kind of lock has, and that ends the wait.
    Done(T),
}

#[derive(Clone, Debug)]
pub(crate) struct Grant {
    pub(crate) fencing_token: FencingToken,
    pub(crate) past: PastHolders,
    /// On Redlock, the attempt that won.
    pub(crate) attempt: Option<u32>,
    /// Only for a shared value, and unless the script has failed to read it.
    pub(crate) value: Option<StoredValue>,
}

/// What is stored at the key of a shared value.
#[derive(Clone)]
#[cfg_attr(not(feature = "serde"), allow(dead_code))]
pub(crate) struct StoredValue {
    /// The key's `PTTL`, which is -1 without an expiry, and -2 if there is no key.
    pub(crate) pttl: i64,
    /// When the key had that `PTTL`, in Unix milliseconds on the server's clock.
    pub(crate) read_at_ms: u64,
    /// `None` if it is longer than the reader has asked for.
    pub(crate) data: Option<Arc<Vec<u8>>>,
}

#[cfg(feature = "serde")]
impl StoredValue {
    /// Returns the server's time from which the key may have expired, if it has an expiry.
    pub(crate) fn expires_at_ms(&self) -> Option<u64> {
        // Both numbers are rounded, and the server has not read them at the very same moment.
        const MARGIN_MS: u64 = 5;
        let pttl = u64::try_from(self.pttl).ok()?;
        Some(
            self.read_at_ms
                .saturating_add(pttl)
                .saturating_sub(MARGIN_MS),
        )
    }
}

/// Omits the data, which may be secret.
impl fmt::Debug for StoredValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoredValue").finish_non_exhaustive()
    }
}

/// What one node remembers about earlier holders.
#[derive(Clone, Debug, Default)]
pub(crate) struct PastHolders {
    pub(crate) crash: Option<Crash>,
    /// The last holder that released cleanly. Recorded on Redlock only.
    pub(crate) released: Option<Holder>,
}

#[derive(Clone, Debug)]
pub(crate) struct Busy {
    /// `None` if Redlock's nodes disagree, in which case nobody may hold the lock.
    pub(crate) occupant: Option<Occupant>,
    /// Time until the next lease or cooldown expires, or `Duration::MAX` if the key has no TTL.
    pub(crate) expires_in: Duration,
    /// Whether the caller is now at the head of the queue.
    pub(crate) is_head: bool,
    /// When the caller was queued, in Unix microseconds on the server's clock. Only the scripts of
    /// jobs and Redlock report it. Redlock orders its queue by this time.
    pub(crate) queued_at: Option<u64>,
    /// What the caller sends with its next attempt, if the lock has a holder to protect.
    pub(crate) sighting: Option<Sighting>,
}

/// What a refusal has said about the holder, which only the scripts read. A waiter sends it back,
/// so that they can tell if the server has forgotten the lock. See `lua/lib/sighting.lua`.
#[derive(Clone, Debug)]
pub(crate) struct Sighting(Arc<Seen>);

#[derive(Debug)]
struct Seen {
    encoded: Vec<u8>,
    at: Instant,
    /// The time from [`Source::TrustedUntil`](crate::transport::Source::TrustedUntil).
    replaced_at: OnceLock<Arc<OnceLock<Instant>>>,
}

impl Sighting {
    pub(super) fn trust_until(&self, replaced_at: Arc<OnceLock<Instant>>) {
        let _ = self.0.replaced_at.set(replaced_at);
    }

    /// Returns the server's Unix time at the refusal, which is the second field.
    fn server_time(&self) -> Option<Duration> {
        let field = self.0.encoded.split(|&byte| byte == b' ').nth(1)?;
        let millis = str::from_utf8(field).ok()?.parse().ok()?;
        Some(Duration::from_millis(millis))
    }

    /// Whether the primary answered so shortly before its replacement that this was planned. Its
    /// successor then has every grant that was confirmed, so a holder that it lacks never was one.
    pub(super) fn is_void(&self) -> bool {
        let replaced_at = self.0.replaced_at.get().and_then(|at| at.get());
        replaced_at.is_some_and(|at| *at < self.0.at + MAX_REPLICA_HOLD)
    }
}

impl FromRedisValue for Sighting {
    fn from_redis_value(value: Value) -> Result<Self, ParsingError> {
        Ok(Self(Arc::new(Seen {
            encoded: Vec::from_redis_value(value)?,
            at: Instant::now(),
            replaced_at: OnceLock::new(),
        })))
    }
}

impl ToRedisArgs for Sighting {
    fn write_redis_args<W: ?Sized + RedisWrite>(&self, out: &mut W) {
        out.write_arg(&self.0.encoded);
    }
}

impl Busy {
    /// Returns how long the lock has been held, by the server's clock, or `None` on Redlock.
    pub(crate) fn held_for(&self) -> Option<Duration> {
        let Some(Occupant::Holder(holder)) = &self.occupant else {
            return None;
        };
        let now = self.sighting.as_ref()?.server_time()?;
        Some(now.saturating_sub(holder.acquired_at()))
    }

    /// Whether the lock will never expire. That is unknown if Redlock's nodes disagree.
    pub(crate) fn lacks_ttl(&self) -> bool {
        self.occupant.is_some() && self.expires_in == Duration::MAX
    }
}

/// What keeps a lock, or some of its permits, from being free.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Occupant {
    Holder(Holder),
    Cooldown,
    /// An exclusive lock that a waiter has yet to claim.
    Reserved,
    /// Another library's lock, or permits that are reserved or in cooldown.
    Anonymous,
}

/// Whether `value` is one of the three forms in which a mutex is stored.
#[cfg(feature = "serde")]
pub(super) fn is_mutex_value(value: &[u8]) -> bool {
    parse_owner(value).is_some() || Occupant::new(value, None) != Occupant::Anonymous
}

impl Occupant {
    fn new(value: &[u8], recorded: Option<Holder>) -> Self {
        let has_prefix = |prefix: &[u8]| value.strip_prefix(prefix).and_then(parse_owner).is_some();
        if has_prefix(b"cooldown ") {
            return Self::Cooldown;
        }
        if has_prefix(b"reserved ") {
            return Self::Reserved;
        }
        let owner = parse_owner(value);
        // The record can name an expired holder while another library holds the lock.
        match recorded {
            Some(holder) if Some(holder.owner) == owner => Self::Holder(holder),
            _ => Self::Anonymous,
        }
    }

    /// Omits what differs between the Redlock nodes that have voted for one holder.
    pub(crate) fn without_token(mut self) -> Self {
        if let Self::Holder(holder) = &mut self {
            holder.fencing_token = FencingToken::new(0);
        }
        self
    }
}

impl<T: FromRedisValue> FromRedisValue for AcquireReply<T> {
    fn from_redis_value(value: Value) -> Result<Self, ParsingError> {
        let (status, fields) = split_status(&value).ok_or("expected a status")?;
        // The scripts omit trailing fields that are nil. Each call to `next` takes one field, so
        // the initializers below must stay in the order of the reply.
        let mut fields = fields.iter().cloned();
        let mut next = || fields.next().unwrap_or(Value::Nil);
        match (status, next()) {
            (b"granted", Value::Int(token @ 0..)) => Ok(Self::Granted(Grant {
                fencing_token: FencingToken::new(token.unsigned_abs()),
                past: PastHolders {
                    crash: from_redis_value(next())?,
                    released: from_redis_value(next())?,
                },
                attempt: None,
                value: match next() {
                    Value::Int(pttl) => Some(StoredValue {
                        pttl,
                        data: from_redis_value::<Option<Vec<u8>>>(next())?.map(Arc::new),
                        // The time comes only with an expiry. A turn needs one too, if a store adds
                        // an expiry, and the token is the time of the grant in microseconds.
                        read_at_ms: from_redis_value::<Option<u64>>(next())?
                            .unwrap_or(token.unsigned_abs() / 1000),
                    }),
                    _ => None,
                },
            })),
            (b"busy", Value::Int(left)) => Ok(Self::Busy(Busy {
                expires_in: match left {
                    -1 => Duration::MAX,
                    _ => Duration::from_millis(left.try_into().unwrap_or(0)),
                },
                is_head: word(&next()) == Some(b"head"),
                occupant: Some(Occupant::new(
                    &from_redis_value::<Vec<u8>>(next())?,
                    from_redis_value(next())?,
                )),
                queued_at: from_redis_value(next())?,
                sighting: from_redis_value(next())?,
            })),
            (b"again", _) => Ok(Self::Again),
            _ => from_redis_value(value).map(Self::Done),
        }
    }
}

fn parse_owner(value: &[u8]) -> Option<Owner> {
    Owner::parse(str::from_utf8(value).ok()?)
}

/// What a node knows about a lock, as far as a [`Question`](super::Question) has asked for it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Snapshot {
    pub(crate) leases: Vec<LeaseEntry>,
    pub(crate) waiter_count: u64,
    pub(crate) waiters: Vec<QueueEntry>,
    pub(crate) fencing_token: Option<FencingToken>,
    pub(crate) past: PastHolders,
    /// The limit of the latest grant. Only a counted lock has one.
    pub(crate) limit: Option<u32>,
    /// The permits that are held, reserved or in cooldown.
    pub(crate) used: u64,
    pub(crate) next_page: Option<String>,
    /// Whether the script has only removed some expired leases. The other fields are then empty,
    /// and the question must be repeated.
    pub(crate) is_unanswered: bool,
}

impl Snapshot {
    /// Returns how much of `limit` is neither held, reserved nor in cooldown.
    pub(crate) fn available_permits(&self, limit: u32) -> u32 {
        limit.saturating_sub(self.used.try_into().unwrap_or(u32::MAX))
    }

    /// Whether the lock has neither a lease nor a waiter.
    pub(crate) fn is_idle(&self) -> bool {
        self.leases.is_empty() && self.waiter_count == 0 && !self.is_unanswered
    }

    /// Whether the renewal of any lease is overdue.
    pub(crate) fn is_overdue(&self) -> bool {
        self.leases.iter().any(|lease| lease.is_overdue)
    }
}

#[derive(Clone, Debug)]
pub(crate) struct LeaseEntry {
    /// The stored owner ID, or whatever another program wrote.
    pub(crate) value: Vec<u8>,
    /// `None` if the key has lost its TTL, for example to a `PERSIST`.
    pub(crate) expires_in: Option<Duration>,
    pub(crate) occupant: Occupant,
    /// Whether the occupant is a holder that should have renewed the lease by now.
    pub(crate) is_overdue: bool,
    /// A lower bound on the time since the lock was granted or reserved, if that is known.
    pub(super) age: Option<Duration>,
}

impl LeaseEntry {
    pub(crate) fn owner(&self) -> Option<Owner> {
        parse_owner(&self.value)
    }
}

#[derive(Clone, Debug)]
pub(crate) struct QueueEntry {
    pub(crate) permits: Option<u32>,
    /// Arrival time since the Unix epoch, on the server's clock.
    pub(crate) since: Duration,
    pub(crate) identity: Identity,
}

impl FromRedisValue for Snapshot {
    fn from_redis_value(value: Value) -> Result<Self, ParsingError> {
        if let Some((b"again", [])) = split_status(&value) {
            return Ok(Self {
                is_unanswered: true,
                ..Self::default()
            });
        }
        let (leases, waiter_count, waiters, fencing_token, crash, released, limit, used, next_page) =
            from_redis_value(value)?;
        let fencing_token: Option<u64> = fencing_token;
        Ok(Self {
            leases,
            waiter_count,
            waiters,
            fencing_token: fencing_token.map(FencingToken::new),
            past: PastHolders { crash, released },
            limit,
            used,
            next_page,
            is_unanswered: false,
        })
    }
}

impl FromRedisValue for LeaseEntry {
    fn from_redis_value(value: Value) -> Result<Self, ParsingError> {
        let (value, left, holder, now): (Vec<u8>, Option<u64>, _, _) = from_redis_value(value)?;
        let occupant = Occupant::new(&value, holder);
        let expires_in = left.map(Duration::from_millis);
        let now = Duration::from_micros(now);
        let is_overdue = match (&occupant, expires_in) {
            (Occupant::Holder(holder), Some(left)) => holder.is_overdue(left, now),
            _ => false,
        };
        let age = match (&occupant, expires_in) {
            (Occupant::Holder(holder), Some(left)) => Some(holder.age(left, now)),
            (Occupant::Reserved, Some(left)) => Some(RESERVATION.saturating_sub(left)),
            _ => None,
        };
        Ok(Self {
            value,
            expires_in,
            occupant,
            is_overdue,
            age,
        })
    }
}

impl FromRedisValue for QueueEntry {
    fn from_redis_value(value: Value) -> Result<Self, ParsingError> {
        let (owner, since, entry): (Vec<u8>, _, Entry) = from_redis_value(value)?;
        Ok(Self {
            permits: parse_owner(&owner).and_then(Owner::permits),
            since: Duration::from_millis(since),
            identity: Identity::decode(&entry),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::record::Mode;

    #[test]
    fn occupants_are_compared_without_their_fencing_tokens() {
        let [a, b] = [Mode::Exclusive; 2].map(Owner::generate);
        let holder =
            |token, owner| Occupant::Holder(Holder::parse(&format!("token={token} owner={owner}")));
        assert_eq!(holder(1, a).without_token(), holder(2, a).without_token());
        assert_ne!(holder(1, a).without_token(), holder(1, b).without_token());
    }

    #[test]
    fn busy_reply_identifies_the_head_of_the_queue() {
        for (place, is_head) in [("head", true), ("behind", false), ("unqueued", false)] {
            let word = |word: &str| Value::BulkString(word.into());
            let fields = [word("busy"), Value::Int(100), word(place)];
            let reply = from_redis_value::<AcquireReply<()>>(Value::Array(fields.into()));
            assert!(matches!(reply, Ok(AcquireReply::Busy(busy)) if busy.is_head == is_head));
        }
    }
}
