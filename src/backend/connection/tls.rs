//! TLS configuration.

#[cfg(feature = "tls")]
use redis::TlsCertificates;
use redis::{ConnectionAddr, ConnectionInfo};

use crate::error::{Error, Remedy, Result};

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

    /// Adds these settings to `info`. Fails if either would be ignored, or is invalid.
    pub(crate) fn apply(&self, info: ConnectionInfo) -> Result<ConnectionInfo> {
        let has_certificates = self.roots.is_some() || self.identity.is_some();
        match info.addr() {
            ConnectionAddr::TcpTls { insecure: true, .. } if !self.insecure => {
                let error = Error::invalid("a URL cannot disable certificate verification");
                Err(error.suggesting(Remedy::TlsOptions, "remove #insecure, or use tls_insecure"))
            }
            ConnectionAddr::TcpTls {
                tls_params: Some(_),
                ..
            } if has_certificates => Err(Error::invalid(
                "certificates were given both in the connection info and to the builder",
            )),
            #[cfg(feature = "tls")]
            ConnectionAddr::TcpTls { .. } => self.configure(info),
            _ => match self.first_option() {
                Some(option) => {
                    let message =
                        "cannot be used for a connection without TLS; use a rediss:// URL";
                    Err(Error::invalid(message).for_option(option))
                }
                None => Ok(info),
            },
        }
    }

    #[cfg(feature = "tls")]
    fn configure(&self, mut info: ConnectionInfo) -> Result<ConnectionInfo> {
        let mut certificates = TlsCertificates {
            client_tls: None,
            root_cert: self.roots.clone(),
        };
        // Adding one option at a time reveals which of them is invalid.
        if let Some(roots) = &self.roots {
            let error = Error::invalid("the CA certificates are not valid PEM");
            info = with_certificates(info, &certificates, roots, error.for_option("tls_roots"))?;
        }
        if let Some((chain, key)) = &self.identity {
            certificates.client_tls = Some(redis::ClientTlsConfig {
                client_cert: chain.clone(),
                client_key: key.clone(),
            });
            let error = Error::invalid("the client certificate or its key is not valid PEM");
            info = with_certificates(info, &certificates, chain, error.for_option("tls_identity"))?;
        }
        let mut addr = info.addr().clone();
        if let ConnectionAddr::TcpTls { insecure, .. } = &mut addr {
            *insecure |= self.insecure;
        }
        Ok(info.set_addr(addr))
    }
}

/// Installs `ring` as the process-wide provider unless the application has chosen one.
///
/// redis-rs only uses the default provider. Without this, rustls would install one itself, or panic
/// if several are compiled in.
#[cfg(feature = "tls")]
pub(crate) fn install_default_provider() {
    if rustls::crypto::CryptoProvider::get_default().is_none() {
        // Fails harmlessly if another thread won the race.
        drop(rustls::crypto::ring::default_provider().install_default());
    }
}

/// Fails with `error` if `certificates` cannot be parsed, or if `pem` contains no certificate.
#[cfg(feature = "tls")]
fn with_certificates(
    info: ConnectionInfo,
    certificates: &TlsCertificates,
    pem: &[u8],
    error: Error,
) -> Result<ConnectionInfo> {
    let has_certificate = String::from_utf8_lossy(pem).contains("-----BEGIN CERTIFICATE");
    match redis::Client::build_with_tls(info, certificates.clone()) {
        Ok(client) if has_certificate => Ok(client.get_connection_info().clone()),
        // The parser's error is dropped because it may quote a private key.
        _ => Err(error.with_hint("pass the contents of a PEM file")),
    }
}
