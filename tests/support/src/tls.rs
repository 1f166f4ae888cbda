//! TLS fixtures. A server built without TLS runs behind a terminating proxy.

mod terminator;

use std::ffi::OsString;
use std::fs;
use std::path::PathBuf;

use leasehold::testing::{Port, Server};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd,
};
use tempfile::TempDir;

pub use terminator::TlsTerminator;

const MAX_PORT_ATTEMPTS: u32 = 10;

/// A disposable certificate authority.
pub struct CertificateAuthority {
    directory: TempDir,
    issuer: CertifiedIssuer<'static, KeyPair>,
}

/// A PEM-encoded certificate and private key.
pub struct Identity {
    pub certificate: String,
    pub key: String,
}

impl Identity {
    /// Generates a self-signed certificate for `name` that has the constraint `CA:FALSE`.
    pub fn self_signed_end_entity(name: &str) -> Identity {
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.is_ca = IsCa::ExplicitNoCa;
        let key = KeyPair::generate().unwrap();
        Identity {
            certificate: params.self_signed(&key).unwrap().pem(),
            key: key.serialize_pem(),
        }
    }
}

impl CertificateAuthority {
    pub fn generate() -> CertificateAuthority {
        let directory = TempDir::new().unwrap();
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        // Issuers are looked up by subject name, so it must differ from those of leaf certificates
        // and other CAs.
        let name = format!("authority {}", directory.path().display());
        params.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate().unwrap();
        CertificateAuthority {
            directory,
            issuer: CertifiedIssuer::self_signed(params, key).unwrap(),
        }
    }

    pub fn root_pem(&self) -> String {
        self.issuer.pem()
    }

    /// Returns the self-signed CA certificate, similar to one from `openssl req -x509`.
    pub fn self_signed(&self) -> Identity {
        Identity {
            certificate: self.root_pem(),
            key: self.issuer.key().serialize_pem(),
        }
    }

    /// Issues a certificate with the given subject alternative names.
    pub fn sign(&self, names: &[&str], expired: bool) -> Identity {
        let names: Vec<_> = names.iter().map(|n| n.to_string()).collect();
        let mut params = CertificateParams::new(names).unwrap();
        if expired {
            params.not_before = date_time_ymd(2020, 1, 1);
            params.not_after = date_time_ymd(2021, 1, 1);
        }
        let key = KeyPair::generate().unwrap();
        Identity {
            certificate: params.signed_by(&key, &self.issuer).unwrap().pem(),
            key: key.serialize_pem(),
        }
    }

    /// Returns the paths of the certificate, its key and the root certificate.
    fn write_files(&self, identity: &Identity) -> [PathBuf; 3] {
        [
            self.write("cert.pem", &identity.certificate),
            self.write("key.pem", &identity.key),
            self.write("ca.pem", &self.root_pem()),
        ]
    }

    fn write(&self, name: &str, pem: &str) -> PathBuf {
        let path = self.directory.path().join(name);
        fs::write(&path, pem).unwrap();
        path
    }
}

/// A server that accepts TLS connections on `port`.
pub struct TlsServer {
    pub server: Server,
    pub port: u16,
    terminator: Option<TlsTerminator>,
    _reservation: Option<Port>,
}

impl TlsServer {
    pub fn start(
        ca: &CertificateAuthority,
        identity: &Identity,
        require_client_cert: bool,
    ) -> TlsServer {
        Self::start_with(ca, identity, require_client_cert, &[])
    }

    /// Like [`start`](Self::start), with extra server arguments.
    pub fn start_with(
        ca: &CertificateAuthority,
        identity: &Identity,
        require_client_cert: bool,
        extra_args: &[&str],
    ) -> TlsServer {
        let files = ca.write_files(identity);
        let auth_clients = if require_client_cert { "yes" } else { "no" };
        let mut args: Vec<OsString> = Vec::new();
        for (setting, file) in ["cert", "key", "ca-cert"].iter().zip(&files) {
            args.push(format!("--tls-{setting}-file").into());
            args.push(file.into());
        }
        args.extend(["--tls-auth-clients".into(), auth_clients.into()]);
        args.extend(extra_args.iter().map(Into::into));
        match start_on_free_tls_port(&args) {
            Ok((server, port)) => TlsServer {
                server,
                port: port.number(),
                terminator: None,
                _reservation: Some(port),
            },
            Err(error) if is_tls_error(&error) => {
                let server = Server::start_with(extra_args).unwrap();
                let client_ca = require_client_cert.then_some(ca);
                let terminator = TlsTerminator::start_with(identity, client_ca, server.port());
                TlsServer {
                    server,
                    port: terminator.port,
                    terminator: Some(terminator),
                    _reservation: None,
                }
            }
            Err(error) => panic!("failed to start the TLS server: {error}"),
        }
    }

    /// Whether the server was built with TLS. Otherwise, a proxy terminates it.
    pub fn has_native_tls(&self) -> bool {
        self.terminator.is_none()
    }

    pub fn url(&self) -> String {
        format!("rediss://localhost:{}/", self.port)
    }
}

/// Retries with a new TLS port on a conflict. `Server::start_with` only varies the plaintext port.
fn start_on_free_tls_port(args: &[OsString]) -> leasehold::Result<(Server, Port)> {
    let mut attempt = 1;
    loop {
        let port = Port::reserve()?;
        let port_args = ["--tls-port".into(), port.number().to_string().into()];
        match Server::start_with(port_args.iter().chain(args)) {
            Err(error) if is_port_conflict(&error) && attempt < MAX_PORT_ATTEMPTS => attempt += 1,
            result => return Ok((result?, port)),
        }
    }
}

fn is_port_conflict(error: &leasehold::Error) -> bool {
    error.to_string().contains("already in use")
}

/// Excludes port conflicts, for which the server log also mentions TLS.
fn is_tls_error(error: &leasehold::Error) -> bool {
    !is_port_conflict(error) && error.to_string().to_lowercase().contains("tls")
}
