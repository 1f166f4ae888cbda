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

/// A TLS terminator. It prints its port and forwards the decrypted data. It ends when its standard
/// input is closed.
const TERMINATOR: &str = "
import asyncio, ssl, sys, threading, os
cert, key, ca, ask, port = sys.argv[1:]
context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=ca)
context.load_cert_chain(cert, key)
if ask == 'yes': context.verify_mode = ssl.CERT_REQUIRED
async def copy(reader, writer):
    try:
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()
    except OSError: pass
    finally: writer.close()
async def serve(reader, writer):
    up, down = await asyncio.open_connection('127.0.0.1', int(port))
    await asyncio.gather(copy(reader, down), copy(up, writer))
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

/// A certificate and its key, as PEM.
pub struct Identity {
    pub certificate: String,
    pub key: String,
}

impl CertificateAuthority {
    pub fn generate() -> CertificateAuthority {
        let directory = TempDir::new().unwrap();
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        // The authority needs a unique name. Otherwise it is confused with its certificates or with
        // another authority.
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

    /// The CA's own certificate, which is like the output of `openssl req -x509`.
    pub fn self_signed(&self) -> Identity {
        Identity {
            certificate: self.root_pem(),
            key: self.issuer.key().serialize_pem(),
        }
    }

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

    fn write(&self, name: &str, pem: &str) -> PathBuf {
        let path = self.directory.path().join(name);
        fs::write(&path, pem).unwrap();
        path
    }
}

/// A server that listens for TLS at `port`.
pub struct TlsServer {
    pub server: Server,
    pub port: u16,
    terminator: Option<Child>,
    _port: Option<Port>,
}

impl TlsServer {
    pub fn start(
        ca: &CertificateAuthority,
        identity: &Identity,
        require_client_cert: bool,
    ) -> TlsServer {
        Self::start_with(ca, identity, require_client_cert, &[])
    }

    pub fn start_with(
        ca: &CertificateAuthority,
        identity: &Identity,
        require_client_cert: bool,
        extra: &[&str],
    ) -> TlsServer {
        let files = [
            ca.write("cert.pem", &identity.certificate),
            ca.write("key.pem", &identity.key),
            ca.write("ca.pem", &ca.root_pem()),
        ];
        let auth_clients = if require_client_cert { "yes" } else { "no" };
        let port = Port::reserve().unwrap();
        let number = port.number().to_string();
        let mut args: Vec<OsString> = vec!["--tls-port".into(), number.into()];
        for (setting, file) in ["cert", "key", "ca-cert"].iter().zip(&files) {
            args.push(format!("--tls-{setting}-file").into());
            args.push(file.into());
        }
        args.extend(["--tls-auth-clients".into(), auth_clients.into()]);
        args.extend(extra.iter().map(Into::into));
        match Server::start_with(args) {
            Ok(server) => TlsServer {
                server,
                port: port.number(),
                terminator: None,
                _port: Some(port),
            },
            Err(error)
                if error.to_string().contains("TLS") || error.to_string().contains("tls") =>
            {
                let server = Server::start_with(extra).unwrap();
                let mut python = Command::new("python3");
                python
                    .args(["-c", TERMINATOR])
                    .args(&files)
                    .arg(auth_clients);
                python.arg(server.port().to_string());
                let piped = python.stdin(Stdio::piped()).stdout(Stdio::piped());
                let mut terminator = piped.spawn().expect("python3");
                let mut line = String::new();
                let out = terminator.stdout.take().expect("a pipe");
                BufReader::new(out).read_line(&mut line).unwrap();
                TlsServer {
                    server,
                    port: line.trim().parse().expect("a port"),
                    terminator: Some(terminator),
                    _port: None,
                }
            }
            Err(error) => panic!("{error}"),
        }
    }

    pub fn url(&self) -> String {
        format!("rediss://localhost:{}/", self.port)
    }
}

impl Drop for TlsServer {
    fn drop(&mut self) {
        if let Some(terminator) = &mut self.terminator {
            let _ = terminator.kill();
            let _ = terminator.wait();
        }
    }
}
