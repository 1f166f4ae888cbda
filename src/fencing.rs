//! Fencing tokens, which let a resource reject writes from a stale holder.

use std::fmt;
use std::num::{ParseIntError, TryFromIntError};
use std::str::FromStr;

/// A number that increases monotonically with each acquisition of a lock.
///
/// A holder can be paused, lose its lock, and then overwrite the work of the next holder. A fencing
/// token lets your database reject that late write. Before you read a row, save your token in it,
/// unless it already has a larger one. Then write only if the row still has your token. [Fence your
/// writes](crate::guide::writing#data-in-another-database) shows how to do this in SQL.
///
/// A token always fits in an `i64`, so you can store it in a `BIGINT` column. Only tokens of the
/// same lock are comparable.
///
/// # Examples
///
/// ```
/// use leasehold::FencingToken;
/// let old: FencingToken = "1700000000000000".parse()?;
/// let new = FencingToken::try_from(1_700_000_000_000_001_u64)?;
/// assert!(old < new);
/// let column: i64 = new.into();
/// assert_eq!(FencingToken::try_from(column)?, new);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Rows that are added or deleted
///
/// A token in the row requires a row that always exists. Otherwise, keep the tokens in a
/// separate table, whose primary key is the lock's `name`. Never delete from that table. With
/// autocommit on, always claim, read and write in this order:
///
/// ```sql
/// INSERT INTO fences (name, token) VALUES (:name, :token) ON CONFLICT DO NOTHING;
/// UPDATE fences SET token = :token WHERE name = :name AND token <= :token;
/// SELECT qty FROM stock WHERE item = :item;
/// BEGIN;
/// UPDATE fences SET token = :token WHERE name = :name AND token = :token;
/// DELETE FROM stock WHERE item = :item; -- Or any other writes.
/// COMMIT;
/// ```
///
/// If either update matches no row, roll back and stop. The second update also makes a newer
/// holder's claim wait until you commit.
///
/// # MySQL
///
/// In MySQL, make `name` a `VARBINARY(1024)`, write `INSERT IGNORE`, and omit the `ON CONFLICT`
/// clause.
///
/// MySQL also reports how many rows an update *changed* rather than matched, so one that leaves a
/// row as it was looks like a rejection. You must therefore connect with the flag
/// `CLIENT_FOUND_ROWS`. In the `mysql` crate, pass it to `OptsBuilder::additional_capabilities`.
///
/// # When a token can decrease
///
/// Tokens are derived from the server's clock in microseconds, so they keep increasing even if
/// Redis loses its data. The server also remembers the last token for a minute after a release, or
/// an hour on Redlock, and longer if its clock is behind that token. A later holder can get a
/// smaller token in these cases:
///
/// - The server no longer remembers the last token, and its clock is behind that token. This can
///   happen when the clock is set back, or after a failover to a server with a slow clock.
/// - Redlock's nodes lose the lock's keys within 10 ms of an acquisition. Redlock rounds the clock
///   down to 10 ms, so the next token can be the same or smaller.
/// - A thread receives a mutex by [local handoff](crate::ClientBuilder::local_handoff), which does
///   not contact the server, after the mutex was lost and another client acquired it. That thread
///   does not really hold the lock, so your database is right to reject its writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(try_from = "u64", into = "u64"))]
pub struct FencingToken(u64);

impl FencingToken {
    /// Converts a stored number, which is in range unless another program has written it.
    pub(crate) fn new(n: u64) -> Self {
        Self(n.min(i64::MAX.cast_unsigned()))
    }

    /// Returns the token as an integer.
    pub fn get(self) -> u64 {
        self.0
    }
}

impl fmt::Display for FencingToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for FencingToken {
    type Err = ParseIntError;

    fn from_str(s: &str) -> Result<Self, Self::Err> {
        // The token must fit in both types.
        s.parse::<i64>().and(s.parse().map(Self))
    }
}

impl TryFrom<u64> for FencingToken {
    type Error = TryFromIntError;

    fn try_from(n: u64) -> Result<Self, Self::Error> {
        i64::try_from(n).map(|_| Self(n))
    }
}

impl From<FencingToken> for u64 {
    fn from(t: FencingToken) -> u64 {
        t.0
    }
}

impl TryFrom<i64> for FencingToken {
    type Error = TryFromIntError;

    fn try_from(n: i64) -> Result<Self, Self::Error> {
        u64::try_from(n).map(Self)
    }
}

impl From<FencingToken> for i64 {
    fn from(t: FencingToken) -> i64 {
        t.0.cast_signed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_through_strings_and_i64() {
        let token = FencingToken::new(1_700_000_000_000_001_u64);
        assert_eq!("1700000000000001".parse(), Ok(token));
        assert_eq!(token.to_string(), "1700000000000001");
        assert_eq!(FencingToken::try_from(i64::from(token)), Ok(token));
        assert!(FencingToken::try_from(-1_i64).is_err());
    }

    #[test]
    fn token_that_exceeds_i64_is_rejected() {
        let max = i64::MAX.cast_unsigned();
        assert_eq!(FencingToken::try_from(max).map(i64::from), Ok(i64::MAX));
        assert!(FencingToken::try_from(max + 1).is_err());
        assert!((max + 1).to_string().parse::<FencingToken>().is_err());
    }
}
