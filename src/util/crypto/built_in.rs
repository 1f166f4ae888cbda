//! The crypto provider that rustls was compiled with.
//!
//! The tests compile this file too, so it depends only on rustls.

use rustls::crypto::CryptoProvider;

/// Returns a provider that is enabled in rustls, preferring `ring`.
///
/// Most programs install no provider, and let rustls choose one by its Cargo features. rustls does
/// that only in `ClientConfig::builder`, which panics unless there is exactly one, and `cfg` cannot
/// test the features of another crate.
///
/// Name resolution can. A provider's module exists only if its feature is enabled, and the glob
/// import in the inner block then shadows the placeholder of the same name.
#[allow(
    dead_code,
    unused_imports,
    clippy::useless_conversion,
    deprecated,
    reason = "depends on the features of rustls, and version 0.23.48 deprecates `ring`"
)]
pub(super) fn provider() -> Option<CryptoProvider> {
    mod placeholder {
        pub(super) fn default_provider() -> Option<super::CryptoProvider> {
            None
        }
    }
    use {placeholder as aws_lc_rs, placeholder as ring};
    {
        use rustls::crypto::*;
        Option::from(ring::default_provider()).or_else(|| aws_lc_rs::default_provider().into())
    }
}
