//! Helpers that know nothing about locks.

pub(crate) mod clock;
#[cfg(feature = "serde")]
pub(crate) mod seconds;
pub(crate) mod signal;
pub(crate) mod worker;
