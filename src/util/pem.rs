//! Parses PEM certificates and keys. The parser's errors are dropped, because they may quote a key.

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::text::without_byte_order_mark;

/// The error says what is wrong with the text.
type Result<T> = std::result::Result<T, &'static str>;

const NOT_A_CERTIFICATE: &str = "not a valid PEM certificate";

/// Fails unless `pem` is valid and contains a certificate.
pub(crate) fn parse_certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>> {
    let mut certificates = Vec::new();
    for certificate in CertificateDer::pem_slice_iter(&trim_lines(pem)?) {
        certificates.push(certificate.map_err(|_| NOT_A_CERTIFICATE)?);
    }
    if certificates.is_empty() {
        return Err(NOT_A_CERTIFICATE);
    }
    Ok(certificates)
}

/// Like [`parse_certificates`], but also requires each certificate to be valid X.509.
pub(crate) fn parse_roots(pem: &[u8]) -> Result<RootCertStore> {
    let mut roots = RootCertStore::empty();
    for certificate in parse_certificates(pem)? {
        roots.add(certificate).map_err(|_| NOT_A_CERTIFICATE)?;
    }
    Ok(roots)
}

/// Fails unless `pem` contains an unencrypted private key.
pub(crate) fn parse_private_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>> {
    PrivateKeyDer::from_pem_slice(&trim_lines(pem)?)
        .map_err(|_| "not an unencrypted PEM private key")
}

/// The parser silently skips a section unless its `BEGIN` starts a line. A bundle is made by
/// concatenating files, so any line may start with a byte order mark.
fn trim_lines(pem: &[u8]) -> Result<Vec<u8>> {
    let mut trimmed = Vec::new();
    for line in pem.split(|byte| *byte == b'\n') {
        trimmed.extend(without_byte_order_mark(line)?.trim_ascii());
        trimmed.push(b'\n');
    }
    Ok(trimmed)
}
