//! Parses PEM certificates and keys. The parser's errors are dropped, because they may quote a key.

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// Returns `None` unless `pem` is valid and contains a certificate.
pub(crate) fn parse_certificates(pem: &[u8]) -> Option<Vec<CertificateDer<'static>>> {
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    certificates.ok().filter(|list| !list.is_empty())
}

/// Like [`parse_certificates`], but also requires each certificate to be valid X.509.
pub(crate) fn parse_roots(pem: &[u8]) -> Option<RootCertStore> {
    let mut roots = RootCertStore::empty();
    for certificate in parse_certificates(pem)? {
        roots.add(certificate).ok()?;
    }
    Some(roots)
}

/// Returns `None` unless `pem` contains an unencrypted private key.
pub(crate) fn parse_private_key(pem: &[u8]) -> Option<PrivateKeyDer<'static>> {
    PrivateKeyDer::from_pem_slice(pem).ok()
}
