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
/// loss unless that clock is set back. They fit in a signed 64-bit column. Only tokens of the same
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
/// let new = FencingToken::from(1_700_000_000_000_001_u64);
/// assert!(old < new);
/// let column: i64 = new.into();
/// assert_eq!(FencingToken::try_from(column)?, new);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(transparent))]
pub struct FencingToken(u64);

impl FencingToken {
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
        s.parse().map(Self)
    }
}

impl From<u64> for FencingToken {
    fn from(n: u64) -> Self {
        Self(n)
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
    /// Saturates at `i64::MAX`. Tokens issued by a server are below 2^53 and convert losslessly.
    fn from(t: FencingToken) -> i64 {
        i64::try_from(t.0).unwrap_or(i64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_through_strings_and_i64() {
        let token = FencingToken::from(1_700_000_000_000_001_u64);
        assert_eq!("1700000000000001".parse(), Ok(token));
        assert_eq!(token.to_string(), "1700000000000001");
        assert_eq!(FencingToken::try_from(i64::from(token)), Ok(token));
        assert!(FencingToken::try_from(-1_i64).is_err());
        // Wrapping would turn the highest token into the lowest.
        assert_eq!(i64::from(FencingToken::from(u64::MAX)), i64::MAX);
    }
}
