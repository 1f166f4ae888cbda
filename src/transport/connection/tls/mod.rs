//! The TLS options. A `session` applies them to a socket.
//!
//! redis-rs uses one string both to resolve a host and to verify its certificate, so it cannot
//! connect to an address of our choice.

#[cfg(feature = "tls-insecure")]
mod insecure;
#[cfg(feature = "tls-no-provider")]
mod rejection;
#[cfg(feature = "tls-no-provider")]
mod session;

use redis::ConnectionAddr;

#[cfg(feature = "tls-no-provider")]
pub(super) use self::{rejection::explain_rejection, session::Connector, session::handshake};
use crate::error::{Error, ErrorKind, Remedy, Result};

/// PEM-encoded certificates and keys.
#[derive(Clone, Default)]
pub(crate) struct Tls {
    /// Root certificates that replace the system's trust store.
    pub(crate) roots: Option<Vec<u8>>,
    /// The client's certificate chain and private key.
    pub(crate) identity: Option<(Vec<u8>, Vec<u8>)>,
    /// Skips verification of the server's certificate.
    pub(crate) insecure: bool,
}

impl Tls {
    pub(crate) fn is_configured(&self) -> bool {
        self.first_option().is_some()
    }

    /// Returns the name of an option that is set.
    fn first_option(&self) -> Option<&'static str> {
        if self.roots.is_some() {
            Some("tls_roots")
        } else if self.identity.is_some() {
            Some("tls_identity")
        } else if self.insecure {
            Some("tls_insecure")
        } else {
            None
        }
    }

    /// Fails if one of these options, or a setting in `addr`, would be ignored.
    pub(super) fn check(&self, addr: &ConnectionAddr) -> Result<()> {
        match addr {
            ConnectionAddr::TcpTls { .. } if !cfg!(feature = "tls-no-provider") => {
                let message = "the address requires TLS, but the Cargo feature `tls` is disabled";
                Err(Error::new(ErrorKind::Unsupported, message))
            }
            ConnectionAddr::TcpTls { insecure: true, .. } if !self.insecure => {
                let error = Error::invalid("a URL cannot disable certificate verification");
                Err(error.suggesting(Remedy::TlsOptions, "remove #insecure, or use tls_insecure"))
            }
            // redis-rs keeps their contents private.
            ConnectionAddr::TcpTls {
                tls_params: Some(_),
                ..
            } => {
                let error = Error::invalid("the connection info has TLS parameters of its own");
                let hint = "remove them, and use tls_roots, tls_identity or tls_insecure";
                Err(error.suggesting(Remedy::TlsOptions, hint))
            }
            ConnectionAddr::TcpTls { .. } => Ok(()),
            _ => match self.first_option() {
                Some(option) => {
                    let message =
                        "cannot be used for a connection without TLS; use a rediss:// URL";
                    Err(Error::invalid(message).for_option(option))
                }
                None => Ok(()),
            },
        }
    }
}
