//! A program that uses rustls itself, and never installs a crypto provider.
//!
//! Unlike the test suites, it enables no TLS feature of `redis`, so it tests TLS as shipped.

use std::io::{Read, Write};
use std::net::TcpStream;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use test_support::prelude::*;

fn main() -> TestResult {
    let own_client = leasehold::redis::Client::open("rediss://localhost/");
    assert!(own_client.is_err(), "a TLS feature of redis is enabled");

    let ca = CertificateAuthority::generate();
    let server = TlsServer::start(&ca, &ca.sign(&["localhost"], false), false);
    let verified = Client::builder().url(server.url()).tls_roots(ca.root_pem());
    let insecure = Client::builder().url(server.url()).tls_insecure(true);

    if cfg!(feature = "default-provider") {
        // rustls installs its provider on first use, so lock both before and after that.
        lock(&verified)?;
        lock(&insecure)?;
        ping_with_own_tls(&ca, server.port)?;
        lock(&verified)?;
        println!("locked over TLS, and the program's own TLS works");
        check_untrusted_certificate_is_rejected(&server);
        check_no_fallback_to_plaintext(&ca)?;
    } else {
        for builder in [verified, insecure] {
            let error = assert_err(lock(&builder), ErrorKind::Unsupported);
            assert!(error.to_string().contains("no crypto provider"), "{error}");
            assert!(
                error.hint().is_some_and(|hint| hint.contains("`tls`")),
                "{error:?}"
            );
            println!("failed as expected: {error}");
        }
    }
    Ok(())
}

fn lock(builder: &ClientBuilder) -> leasehold::Result<()> {
    let client = client_with_long_timeouts(builder.clone());
    client.mutex("job").lock()?.unlock()
}

fn check_untrusted_certificate_is_rejected(server: &TlsServer) {
    let other_root = CertificateAuthority::generate().root_pem();
    let builder = Client::builder().url(server.url()).tls_roots(other_root);
    let error = assert_err(lock(&builder), ErrorKind::AccessDenied);
    assert!(error.to_string().contains("certificate"), "{error}");
}

fn check_no_fallback_to_plaintext(ca: &CertificateAuthority) -> TestResult {
    let plaintext = Server::start()?;
    let address = format!("localhost:{}", plaintext.port());
    lock(&Client::builder().url(format!("redis://{address}")))?;
    for scheme in ["rediss", "valkeys"] {
        let builder = Client::builder().url(format!("{scheme}://{address}"));
        let client = builder.tls_roots(ca.root_pem()).build()?;
        assert_err(client.ping(), ErrorKind::Unavailable);
    }
    Ok(())
}

fn ping_with_own_tls(ca: &CertificateAuthority, port: u16) -> TestResult {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(ca.root_pem().as_bytes())?)?;
    // This panics if leasehold has enabled a second provider.
    #[expect(deprecated, reason = "users' programs still call it")]
    let config = ClientConfig::builder()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let connection = ClientConnection::new(Arc::new(config), "localhost".try_into()?)?;
    let mut stream = StreamOwned::new(connection, TcpStream::connect(("127.0.0.1", port))?);
    stream.write_all(b"PING\r\n")?;
    let mut reply = [0; 7];
    stream.read_exact(&mut reply)?;
    assert_eq!(&reply, b"+PONG\r\n");
    Ok(())
}
