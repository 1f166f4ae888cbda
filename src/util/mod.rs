//! Helpers that know nothing about locks.

pub(crate) mod clock;
#[cfg(feature = "tls-no-provider")]
pub(crate) mod crypto;
pub(crate) mod random;
#[cfg(feature = "serde")]
pub(crate) mod seconds;
pub(crate) mod signal;
pub(crate) mod worker;
