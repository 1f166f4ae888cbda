//! The values that the scripts store, and their text encodings.
//!
//! Decoding is lenient: a malformed record must neither hide a crash nor make a lock unusable.

use std::fmt;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use redis::{FromRedisValue, ParsingError, RedisWrite, ToRedisArgs, Value};
use uuid::Uuid;

use crate::fencing::FencingToken;

/// A `RwLock` is a semaphore with this many permits. A reader takes one and a writer takes all.
const RWLOCK_PERMITS: u32 = 1_000_000;

/// The access that an acquisition asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    Exclusive,
    Read,
    Write,
    Permits {
        count: NonZeroU32,
        limit: NonZeroU32,
    },
}

impl Mode {
    /// Returns the number of permits to take, unless the lock is exclusive.
    pub(crate) fn permits(self) -> Option<u32> {
        match self {
            Self::Exclusive => None,
            Self::Read => Some(1),
            Self::Write => Some(RWLOCK_PERMITS),
            Self::Permits { count, .. } => Some(count.get()),
        }
    }

    /// Returns the total number of permits, unless the lock is exclusive.
    pub(crate) fn limit(self) -> Option<u32> {
        match self {
            Self::Exclusive => None,
            Self::Read | Self::Write => Some(RWLOCK_PERMITS),
            Self::Permits { limit, .. } => Some(limit.get()),
        }
    }

    pub(crate) fn is_semaphore(self) -> bool {
        matches!(self, Self::Permits { .. })
    }
}

/// The random ID of one acquisition. Only requests that present it can renew or release the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct OwnerId(Uuid);

/// An owner ID as the server stores it: `UUID`, or `PERMITS:UUID` in a counted lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Owner {
    id: OwnerId,
    pub(crate) permits: Option<u32>,
}

impl Owner {
    pub(crate) fn generate(mode: Mode) -> Self {
        Self {
            id: OwnerId(Uuid::new_v4()),
            permits: mode.permits(),
        }
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (permits, id) = match text.split_once(':') {
            Some((permits, id)) => (Some(permits.parse().ok()?), id),
            None => (None, text),
        };
        Some(Self {
            id: OwnerId(id.parse().ok()?),
            permits,
        })
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(permits) = self.permits {
            write!(f, "{permits}:")?;
        }
        self.id.0.simple().fmt(f)
    }
}

impl ToRedisArgs for Owner {
    fn write_redis_args<W: ?Sized + RedisWrite>(&self, out: &mut W) {
        out.write_arg_fmt(self);
    }
}

/// The thread behind an acquisition, encoded as `[LABEL@]HOST/PID/THREAD`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) label: Option<Arc<str>>,
    pub(crate) host: Arc<str>,
    pub(crate) pid: u32,
    pub(crate) thread: Arc<str>,
}

impl Identity {
    pub(crate) fn parse(text: &str) -> Self {
        let (label, rest) = match text.rsplit_once('@') {
            Some((label, rest)) => (Some(label.into()), rest),
            None => (None, text),
        };
        let mut fields = rest.splitn(3, '/');
        let mut next = || fields.next().unwrap_or_default();
        Self {
            label,
            host: next().into(),
            pid: next().parse().unwrap_or_default(),
            thread: next().replace("%40", "@").replace("%25", "%").into(),
        }
    }

    /// Returns `[LABEL@]HOST/PID`.
    pub(crate) fn process(&self) -> String {
        match &self.label {
            Some(label) => format!("{label}@{}/{}", self.host, self.pid),
            None => format!("{}/{}", self.host, self.pid),
        }
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The label ends at the last `@`, so the thread name must not contain one.
        let thread = self.thread.replace('%', "%25").replace('@', "%40");
        write!(f, "{}/{thread}", self.process())
    }
}

/// A current or former holder, encoded as `FENCING OWNER IDENTITY`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Holder {
    pub(crate) fencing_token: FencingToken,
    pub(crate) owner: Owner,
    pub(crate) identity: Identity,
}

impl Holder {
    /// Returns the Unix time of the acquisition, from which the fencing token is derived.
    pub(crate) fn acquired_at(&self) -> Duration {
        Duration::from_micros(self.fencing_token.get())
    }

    pub(super) fn parse(text: &str) -> Self {
        let mut fields = text.splitn(3, ' ');
        let mut next = || fields.next().unwrap_or_default();
        Self {
            fencing_token: next().parse::<u64>().unwrap_or_default().into(),
            owner: Owner::parse(next()).unwrap_or(Owner {
                id: OwnerId(Uuid::nil()),
                permits: None,
            }),
            identity: Identity::parse(next()),
        }
    }
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.fencing_token, self.owner, self.identity)
    }
}

impl FromRedisValue for Holder {
    fn from_redis_value(value: Value) -> Result<Self, ParsingError> {
        Ok(Self::parse(&Text::from_redis_value(value)?.0))
    }
}

/// A holder that did not finish its critical section, encoded as `panicked|expired HOLDER`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Crash {
    Panicked(Holder),
    Expired(Holder),
}

impl Crash {
    pub(crate) fn holder(&self) -> &Holder {
        let (Self::Panicked(holder) | Self::Expired(holder)) = self;
        holder
    }
}

impl ToRedisArgs for Crash {
    fn write_redis_args<W: ?Sized + RedisWrite>(&self, out: &mut W) {
        match self {
            Self::Panicked(holder) => out.write_arg_fmt(format_args!("panicked {holder}")),
            Self::Expired(holder) => out.write_arg_fmt(format_args!("expired {holder}")),
        }
    }
}

impl FromRedisValue for Crash {
    fn from_redis_value(value: Value) -> Result<Self, ParsingError> {
        let Text(text) = Text::from_redis_value(value)?;
        Ok(match text.split_once(' ').unwrap_or_default() {
            ("panicked", holder) => Self::Panicked(Holder::parse(holder)),
            (_, holder) => Self::Expired(Holder::parse(holder)),
        })
    }
}

/// A string that is decoded lossily, because another program may have written it.
pub(super) struct Text(pub(super) String);

impl FromRedisValue for Text {
    fn from_redis_value(value: Value) -> Result<Self, ParsingError> {
        Ok(Self(
            String::from_utf8_lossy(&Vec::<u8>::from_redis_value(value)?).into_owned(),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holder_round_trips_with_separators_in_user_data() {
        for label in [None, Some("http://user@10.0.0.1:80/ a".into())] {
            let identity = Identity {
                label,
                host: "web-1".into(),
                pid: 7,
                thread: "a/b@c %40".into(),
            };
            let holder = Holder {
                fencing_token: 9.into(),
                owner: Owner::generate(Mode::Write),
                identity,
            };
            assert_eq!(Holder::parse(&holder.to_string()), holder);
        }
    }
}
