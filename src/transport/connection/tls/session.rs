//! TLS over one of our own sockets, through rustls.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{env, fs};

use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use super::Tls;
use crate::error::{Error, ErrorKind, Remedy, Result};
use crate::transport::connection::socket::{Stream, Transport};
use crate::util::crypto;
use crate::util::pem::{parse_certificates, parse_private_key, parse_roots};

/// The parsed TLS options of an endpoint.
pub(crate) struct Connector {
    /// `None` stands for the system's roots.
    roots: Option<Arc<RootCertStore>>,
    identity: Option<ClientCertificate>,
    insecure: bool,
}

struct ClientCertificate {
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

impl Connector {
    /// Fails if a certificate or key is invalid. The error never quotes it.
    pub(crate) fn new(tls: &Tls) -> Result<Self> {
        let invalid = |option, message: &str| {
            let error = Error::invalid(message).for_option(option);
            error.with_hint("pass the contents of a PEM file")
        };
        let mut connector = Self {
            roots: None,
            identity: None,
            insecure: tls.insecure,
        };
        if let Some(pem) = &tls.roots {
            let roots = parse_roots(pem).map_err(|problem| invalid("tls_roots", problem))?;
            connector.roots = Some(Arc::new(roots));
        }
        if let Some((chain, key)) = &tls.identity {
            let error = |problem| invalid("tls_identity", problem);
            connector.identity = Some(ClientCertificate {
                chain: parse_certificates(chain).map_err(error)?,
                key: parse_private_key(key).map_err(error)?,
            });
        }
        Ok(connector)
    }

    /// Prepares a session with a server whose certificate must be valid for `host`.
    pub(crate) fn session(&self, host: &str) -> Result<ClientConnection> {
        let name = ServerName::try_from(host.to_owned())
            .map_err(|_| Error::invalid(format!("{host:?} is not a valid host name for TLS")))?;
        ClientConnection::new(Arc::new(self.config()?), name).map_err(unusable_provider)
    }

    /// Each connection gets its own configuration, because the application may install its crypto
    /// provider after it has built the client. No session is resumed without verification either.
    fn config(&self) -> Result<ClientConfig> {
        let provider = crypto::provider()?;
        let roots = match &self.roots {
            Some(roots) => roots.clone(),
            None if self.insecure => Arc::new(RootCertStore::empty()),
            None => system_roots()?,
        };
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(unusable_provider)?
            .with_root_certificates(roots);
        #[cfg_attr(not(feature = "tls-insecure"), expect(unused_mut))]
        let mut config = match &self.identity {
            Some(ClientCertificate { chain, key }) => builder
                .with_client_auth_cert(chain.clone(), key.clone_key())
                .map_err(|error| {
                    let message = format!("the client certificate cannot be used: {error}");
                    Error::invalid(message).for_option("tls_identity")
                })?,
            None => builder.with_no_client_auth(),
        };
        #[cfg(feature = "tls-insecure")]
        if self.insecure {
            super::insecure::skip_verification(&mut config);
        }
        Ok(config)
    }
}

/// Verifies the server, and returns the encrypted stream.
///
/// rustls would do this on the first write, but it has no deadline for the whole exchange, and
/// a failure would then leave the outcome of that request indeterminate.
pub(crate) fn handshake(
    mut connection: ClientConnection,
    mut stream: Stream,
    deadline: Instant,
) -> io::Result<StreamOwned<ClientConnection, Stream>> {
    while connection.is_handshaking() || connection.wants_write() {
        stream.timeout = deadline.saturating_duration_since(Instant::now());
        if connection.wants_write() {
            connection.write_tls(&mut stream)?;
        } else if connection.read_tls(&mut stream)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        } else if let Err(error) = connection.process_new_packets() {
            // Send the alert, so that the server's log names the problem.
            connection.write_tls(&mut stream)?;
            stream.flush()?;
            return Err(io::Error::new(io::ErrorKind::InvalidData, error));
        }
    }
    stream.flush()?;
    Ok(StreamOwned::new(connection, stream))
}

impl Transport for StreamOwned<ClientConnection, Stream> {
    fn stream(&mut self) -> &mut Stream {
        &mut self.sock
    }
}

fn unusable_provider(error: rustls::Error) -> Error {
    let message = format!("the crypto provider of rustls cannot be used: {error}");
    Error::new(ErrorKind::Unsupported, message).with_hint(None)
}

/// Returns the system's trust store. It has hundreds of files, so it is cached, but only briefly,
/// because a daemon has to notice a new CA.
fn system_roots() -> Result<Arc<RootCertStore>> {
    const MAX_AGE: Duration = Duration::from_secs(60);
    static ROOTS: Mutex<Option<(Arc<RootCertStore>, Instant)>> = Mutex::new(None);
    let mut cached = ROOTS.lock();
    if let Some((roots, loaded_at)) = &*cached
        && loaded_at.elapsed() < MAX_AGE
    {
        return Ok(roots.clone());
    }
    let found = rustls_native_certs::load_native_certs();
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(found.certs);
    // That function reads this file too, but skips a certificate behind a byte order mark.
    if let Some(Ok(pem)) = env::var_os("SSL_CERT_FILE").map(fs::read) {
        roots.add_parsable_certificates(parse_certificates(&pem).unwrap_or_default());
    }
    if roots.is_empty() {
        let message = match found.errors.first() {
            Some(cause) => format!("cannot load the system's root certificates: {cause}"),
            None => "this system has no root certificates".to_owned(),
        };
        let hint = "install the ca-certificates package, or use tls_roots";
        let error = Error::new(ErrorKind::AccessDenied, message);
        return Err(error.suggesting(Remedy::SystemCertificates, hint));
    }
    let roots = Arc::new(roots);
    // A later attempt may find more, for example once a file descriptor is free.
    if found.errors.is_empty() {
        *cached = Some((roots.clone(), Instant::now()));
    }
    Ok(roots)
}
