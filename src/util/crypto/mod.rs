//! Finds the program's crypto provider, without installing one.

mod built_in;

use std::sync::Arc;

use rustls::crypto::CryptoProvider;

use crate::error::{Error, ErrorKind, Result};

/// Returns the process-wide provider, or else one that rustls was compiled with.
pub(crate) fn provider() -> Result<Arc<CryptoProvider>> {
    if let Some(installed) = CryptoProvider::get_default() {
        return Ok(installed.clone());
    }
    built_in::provider().map(Arc::new).ok_or_else(|| {
        let hint = "enable the Cargo feature `tls`, or call CryptoProvider::install_default first";
        Error::new(ErrorKind::Unsupported, "rustls has no crypto provider").with_hint(hint)
    })
}
