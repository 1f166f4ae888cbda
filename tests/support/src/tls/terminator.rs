//! A proxy that adds TLS to a plaintext port.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::retry_on_intr;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig, ServerConnection};

use crate::prelude::*;

#[path = "../../../../src/util/crypto/built_in.rs"]
mod built_in;

/// Accepts TLS connections on `port` until it is dropped, and forwards their plaintext.
pub struct TlsTerminator {
    pub port: u16,
    is_closed: Arc<AtomicBool>,
}

impl TlsTerminator {
    /// Forwards to the port `target`, with a certificate for 127.0.0.1.
    pub fn start(ca: &CertificateAuthority, target: u16) -> Self {
        Self::start_with(&ca.sign(&["127.0.0.1"], false), None, target)
    }

    /// If there is a `client_ca`, every client needs a certificate from it.
    pub(super) fn start_with(
        identity: &Identity,
        client_ca: Option<&CertificateAuthority>,
        target: u16,
    ) -> Self {
        let config = Arc::new(server_config(identity, client_ca).unwrap());
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let terminator = Self {
            port: listener.local_addr().unwrap().port(),
            is_closed: Arc::default(),
        };
        let is_closed = terminator.is_closed.clone();
        thread::spawn(move || {
            for client in listener.incoming() {
                if is_closed.load(Ordering::SeqCst) {
                    return;
                }
                let client = client.expect("the TLS terminator failed to accept a connection");
                let session = ServerConnection::new(config.clone()).unwrap();
                thread::spawn(move || forward(session, client, target));
            }
        });
        terminator
    }
}

impl Drop for TlsTerminator {
    fn drop(&mut self) {
        self.is_closed.store(true, Ordering::SeqCst);
        // Unblock the acceptor thread.
        let _ = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port));
    }
}

fn server_config(
    identity: &Identity,
    client_ca: Option<&CertificateAuthority>,
) -> TestResult<ServerConfig> {
    let provider = Arc::new(built_in::provider().ok_or("rustls has no crypto provider")?);
    let verifier = match client_ca {
        Some(ca) => {
            let mut roots = RootCertStore::empty();
            roots.add(ca.issuer.der().clone())?;
            WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone()).build()?
        }
        None => WebPkiClientVerifier::no_client_auth(),
    };
    let certificate = CertificateDer::from_pem_slice(identity.certificate.as_bytes())?;
    let key = PrivateKeyDer::from_pem_slice(identity.key.as_bytes())?;
    Ok(ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(verifier)
        .with_single_cert(vec![certificate], key)?)
}

/// Copies data in both directions until either side disconnects.
fn forward(mut session: ServerConnection, mut client: TcpStream, target: u16) -> io::Result<()> {
    client.set_nodelay(true)?;
    session.complete_io(&mut client)?; // The handshake.
    let mut server = TcpStream::connect((Ipv4Addr::LOCALHOST, target))?;
    server.set_nodelay(true)?;

    let mut buffer = [0; 16 * 1024];
    loop {
        // This precedes the wait, because a request may have arrived with the handshake.
        let state = session.process_new_packets().map_err(io::Error::other)?;
        let mut requests = vec![0; state.plaintext_bytes_to_read()];
        session.reader().read_exact(&mut requests)?;
        server.write_all(&requests)?;
        while session.wants_write() {
            session.write_tls(&mut client)?;
        }

        let mut sockets = [&client, &server].map(|socket| PollFd::new(socket, PollFlags::IN));
        retry_on_intr(|| poll(&mut sockets, None))?;
        let [client_is_ready, server_is_ready] = sockets.map(|socket| !socket.revents().is_empty());
        if client_is_ready && session.read_tls(&mut client)? == 0 {
            return Ok(());
        }
        if server_is_ready {
            let length = server.read(&mut buffer)?;
            if length == 0 {
                session.send_close_notify();
                session.write_tls(&mut client)?;
                return Ok(());
            }
            session.writer().write_all(&buffer[..length])?;
        }
    }
}
