//! Helpers that know nothing about locks.

pub(crate) mod clock;
pub(crate) mod random;
#[cfg(feature = "serde")]
pub(crate) mod seconds;
pub(crate) mod signal;
pub(crate) mod worker;
