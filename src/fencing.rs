//! Fencing tokens, which let a resource reject writes from a stale holder.

use std::fmt;
use std::num::{ParseIntError, TryFromIntError};
use std::str::FromStr;

/// A number that increases monotonically with each acquisition of a lock.
///
/// Store the token with the protected data before reading it, and make each write conditional on
/// the stored token still being yours. A holder that stalls past its lease then cannot overwrite
/// its successor's work. The [guide](crate::guide::limits#fence-your-writes) shows how to do this
/// in SQL.
///
/// Tokens are derived from the server's clock in microseconds, so they keep increasing after data
/// loss unless that clock is set back. A token always fits in an `i64`. Only tokens of the same
/// lock are comparable.
///
/// The server remembers a released lock's token until its clock is a minute past both the release
/// and the token, or an hour on Redlock. Until then, the clock may step back by any amount. After
/// that, a step back of more than this margin can yield a lower token, and so can a failover to a
/// server whose clock is that far behind.
///
/// Redlock rounds the clock down to 10 ms. If its nodes lose a lock's keys within 10 ms of an
/// acquisition, the next token can therefore be the same or lower.
///
/// A thread can pass a mutex [directly](crate::ClientBuilder::local_handoff) to another thread
/// without contacting the server. If the lock has been lost unnoticed and another client has
/// acquired it, that thread's token is the lower one, so its writes are correctly rejected.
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
