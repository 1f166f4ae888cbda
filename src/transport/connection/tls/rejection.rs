//! Explains why one side of a TLS handshake has rejected the other.

use std::error::Error as StdError;
use std::io;
use std::sync::Arc;

use redis::RedisError;
use rustls::{AlertDescription, CertificateError};

use crate::error::{Error, ErrorKind, Remedy};

/// Returns the error for the user if `error` is about a certificate, or is an alert of the server.
pub(crate) fn explain_rejection(error: &RedisError, address: &str) -> Option<Error> {
    // rustls wraps its error in an I/O error, and redis-rs wraps that in an `Arc`.
    let source: &Arc<dyn StdError + Send + Sync> = error.source()?.downcast_ref()?;
    let cause = source.downcast_ref::<io::Error>()?.get_ref()?;
    let (problem, remedy, hint) = match cause.downcast_ref()? {
        rustls::Error::InvalidCertificate(error) => explain_certificate(error),
        rustls::Error::AlertReceived(alert) => explain_alert(*alert),
        _ => return None,
    };
    let message = format!("TLS handshake with {address} failed: {problem} ({cause})");
    Some(Error::new(ErrorKind::AccessDenied, message).suggesting(remedy, hint))
}

/// What is wrong, and how to fix it.
type Explanation = (&'static str, Remedy, &'static str);

fn explain_certificate(error: &CertificateError) -> Explanation {
    use CertificateError::*;
    let reissue = |problem| {
        let hint = "reissue it with a subjectAltName and basicConstraints=CA:FALSE, or as a last \
                    resort, use tls_insecure instead of tls_roots";
        (problem, Remedy::ReissueCertificate, hint)
    };
    match error {
        Other(_) => {
            reissue("the server's certificate is a CA certificate, or has an unsupported form")
        }
        NotValidForNameContext { presented, .. } if presented.is_empty() => {
            reissue("the server's certificate has only a common name")
        }
        NotValidForName | NotValidForNameContext { .. } => (
            "the server's certificate is for another host",
            Remedy::AddressMapping,
            "connect to a host that the certificate names; if a cluster or sentinel announced \
             this address, translate it with address_mapping",
        ),
        UnknownIssuer | BadSignature => (
            "the server's certificate is not signed by a trusted CA",
            Remedy::RootCertificates,
            "to trust a private CA, use tls_roots",
        ),
        _ => (
            "the server's certificate is invalid",
            Remedy::RootCertificates,
            "check the server's certificate; to trust a private CA, use tls_roots",
        ),
    }
}

fn explain_alert(alert: AlertDescription) -> Explanation {
    match alert {
        AlertDescription::CertificateRequired => (
            "the server requires a client certificate",
            Remedy::ClientCertificate,
            "supply one with tls_identity",
        ),
        AlertDescription::CertificateExpired => (
            "the client certificate that this program loaded has expired",
            Remedy::RenewCertificate,
            "renew it if necessary, and then restart the program, which never reloads it",
        ),
        _ => (
            "the server rejected the client",
            Remedy::ClientCertificate,
            "check the client certificate in tls_identity",
        ),
    }
}
