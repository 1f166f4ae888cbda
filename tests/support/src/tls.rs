//! TLS fixtures. A server built without TLS runs behind a terminating proxy.

use std::ffi::OsString;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use leasehold::testing::{Port, Server};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd,
};
use tempfile::TempDir;

const MAX_PORT_ATTEMPTS: u32 = 10;

/// A TLS-terminating proxy that prints its port on startup and exits when stdin is closed.
const TERMINATOR: &str = "
import asyncio, ssl, sys, threading, os
cert, key, ca, auth_clients, port = sys.argv[1:]
context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=ca)
context.load_cert_chain(cert, key)
if auth_clients == 'yes': context.verify_mode = ssl.CERT_REQUIRED
async def copy(reader, writer):
    try:
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()
    except OSError: pass
    finally: writer.close()
async def serve(reader, writer):
    try: upstream_reader, upstream_writer = await asyncio.open_connection('127.0.0.1', int(port))
    except OSError: return writer.close()
    await asyncio.gather(copy(reader, upstream_writer), copy(upstream_reader, writer))
async def main():
    server = await asyncio.start_server(serve, '127.0.0.1', 0, ssl=context)
    print(server.sockets[0].getsockname()[1], flush=True)
    await server.serve_forever()
threading.Thread(target=lambda: (sys.stdin.read(), os._exit(0)), daemon=True).start()
asyncio.run(main())
";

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
    _terminator: Option<TlsTerminator>,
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
                _terminator: None,
                _reservation: Some(port),
            },
            Err(error) if is_tls_error(&error) => {
                let server = Server::start_with(extra_args).unwrap();
                let terminator = TlsTerminator::spawn(&files, auth_clients, server.port());
                TlsServer {
                    server,
                    port: terminator.port,
                    _terminator: Some(terminator),
                    _reservation: None,
                }
            }
            Err(error) => panic!("failed to start the TLS server: {error}"),
        }
    }

    pub fn url(&self) -> String {
        format!("rediss://localhost:{}/", self.port)
    }
}

/// Accepts TLS connections on `port`, and forwards their plaintext.
pub struct TlsTerminator {
    pub port: u16,
    process: Child,
}

impl TlsTerminator {
    /// Forwards to the port `target`, with a certificate for 127.0.0.1.
    pub fn start(ca: &CertificateAuthority, target: u16) -> Self {
        let files = ca.write_files(&ca.sign(&["127.0.0.1"], false));
        Self::spawn(&files, "no", target)
    }

    fn spawn(files: &[PathBuf; 3], auth_clients: &str, target: u16) -> Self {
        let mut process = Command::new("python3")
            .args(["-c", TERMINATOR])
            .args(files)
            .args([auth_clients, &target.to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("failed to spawn python3");
        let mut line = String::new();
        let stdout = process.stdout.take().unwrap();
        BufReader::new(stdout).read_line(&mut line).unwrap();
        let port = line.trim().parse().expect("TLS terminator failed to start");
        Self { port, process }
    }
}

impl Drop for TlsTerminator {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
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
