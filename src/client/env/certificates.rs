//! Validates certificate files, so that an error can name the one that is wrong.

use rustls::pki_types::CertificateDer;
use rustls::sign::CertifiedKey;

use super::files::Input;
use crate::error::Result;
use crate::util::crypto;
use crate::util::pem::{parse_certificates, parse_private_key, parse_roots};

/// Reads PEM-encoded root certificates.
pub(super) fn roots(file: &Input) -> Result<Vec<u8>> {
    let pem = file.read()?;
    parse_chain(file, &pem)?;
    Ok(pem)
}

/// Reads a PEM-encoded certificate chain and its private key.
pub(super) fn identity(cert: &Input, key: &Input) -> Result<(Vec<u8>, Vec<u8>)> {
    let cert_pem = cert.read()?;
    let key_pem = key.read()?;
    let chain = parse_chain(cert, &cert_pem)?;
    let private_key = parse_private_key(&key_pem).map_err(|problem| key.error(problem))?;
    let provider = crypto::provider()?;
    CertifiedKey::from_der(chain, private_key, &provider).map_err(|e| match e {
        rustls::Error::InvalidCertificate(_) => cert.error("not a valid X.509 v3 certificate"),
        _ => key.error(format!("cannot be used with {:?}: {e}", cert.path)),
    })?;
    Ok((cert_pem, key_pem))
}

fn parse_chain(file: &Input, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>> {
    let chain = parse_roots(pem).and_then(|_| parse_certificates(pem));
    chain.map_err(|problem| file.error(problem))
}
