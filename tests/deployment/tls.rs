//! Locks over TLS, and certificates that can't be trusted.

use std::time::Duration;

use leasehold::{Client, ClientBuilder, ErrorKind};
use test_support::prelude::*;

const SECOND: Duration = Duration::from_secs(1);

fn at(secured: &TlsServer) -> ClientBuilder {
    Client::builder().url(&secured.url())
}

#[test]
fn locks_are_renewed_and_waited_for_over_tls() {
    let papers = CertificateAuthority::generate();
    let secured = TlsServer::start(&papers, &papers.sign(&["localhost"], false), false);
    let client = || {
        // Handshakes are slow without optimisation.
        let client = at(&secured).tls_roots(papers.root_pem()).ttl(9 * SECOND);
        client.build().unwrap()
    };
    let (one, other) = (client(), client());
    let held = one.mutex("job").lock().unwrap();
    std::thread::scope(|scope| {
        let waits = scope.spawn(|| other.mutex("job").lock().map(|g| g.fencing_token()));
        let renewals = one.metrics().renewals;
        eventually("the lock is renewed", || one.metrics().renewals > renewals);
        held.verify().unwrap();
        let token = held.fencing_token();
        held.unlock().unwrap();
        assert!(waits.join().unwrap().unwrap() > token);
    });
    assert!(!one.mutex("job").is_locked().unwrap());
    assert_eq!(one.metrics().lost, 0);
}

#[test]
fn server_may_ask_for_the_certificate_of_the_client() {
    let papers = CertificateAuthority::generate();
    let secured = TlsServer::start(&papers, &papers.sign(&["localhost"], false), true);
    let me = papers.sign(&["batch"], false);
    let with = || at(&secured).tls_roots(papers.root_pem());
    let known = with().tls_identity(me.certificate, me.key).build().unwrap();
    known.mutex("job").lock().unwrap().unlock().unwrap();

    let strange = CertificateAuthority::generate().sign(&["batch"], false);
    let strange = with().tls_identity(strange.certificate, strange.key);
    for (who, builder) in [("nobody", with()), ("a stranger", strange)] {
        let client = builder.build().unwrap();
        let (took, error) = timed(|| client.mutex("job").try_lock().unwrap_err());
        // Some servers close the connection without an error.
        let kinds = [ErrorKind::AccessDenied, ErrorKind::Unavailable];
        assert!(kinds.contains(&error.kind()), "{who}: {error}");
        if error.kind() == ErrorKind::AccessDenied {
            assert!(error.hint().unwrap().contains("tls_identity"), "{error:?}");
        }
        assert!(took < secs(10), "{took:?}");
    }
}

#[test]
fn untrusted_certificate_is_access_denied_at_once() {
    let papers = CertificateAuthority::generate();
    let good = papers.sign(&["localhost"], false);
    for (own, roots) in [
        (papers.sign(&["localhost"], true), papers.root_pem()),
        (papers.sign(&["elsewhere"], false), papers.root_pem()),
        (good, CertificateAuthority::generate().root_pem()),
    ] {
        let secured = TlsServer::start(&papers, &own, false);
        let client = at(&secured).tls_roots(roots).build().unwrap();
        let (took, error) = timed(|| client.mutex("job").lock().unwrap_err());
        assert_eq!(error.kind(), ErrorKind::AccessDenied, "{error}");
        assert!(error.to_string().contains("certificate"), "{error}");
        assert!(took < secs(10), "{took:?}");
    }
}

#[test]
fn port_with_or_without_tls_by_mistake_is_unavailable() {
    let papers = CertificateAuthority::generate();
    let secured = TlsServer::start(&papers, &papers.sign(&["localhost"], false), false);
    let plain = secured.server.port();
    let builder = Client::builder().url(&format!("rediss://localhost:{plain}/"));
    let client = builder.tls_roots(papers.root_pem()).build().unwrap();
    let error = client.mutex("job").try_lock().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(error.hint().unwrap().contains("use redis://"), "{error}");
    let client = Client::open(&format!("redis://localhost:{}/", secured.port)).unwrap();
    let (took, error) = on_other_thread(|| timed(|| client.mutex("job").try_lock().unwrap_err()));
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(took < secs(10), "{took:?}");
}

#[test]
fn text_that_is_no_certificate_is_refused() {
    let papers = CertificateAuthority::generate();
    let me = papers.sign(&["batch"], false);
    let tls = || Client::builder().url("rediss://localhost/");
    for (builder, says) in [
        (tls().tls_roots("not PEM"), "tls_roots"),
        (tls().tls_roots(""), "tls_roots"),
        (tls().tls_identity("", me.key.clone()), "tls_identity"),
        (tls().tls_identity(me.certificate, "s3cret"), "tls_identity"),
        (
            Client::builder()
                .url("redis://localhost/")
                .tls_roots(papers.root_pem()),
            "without TLS",
        ),
    ] {
        let error = builder.build().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidOptions, "{error}");
        assert!(!error.to_string().contains("tls_"), "{error}");
        let text = format!("{error:?} {:?}", error.option());
        assert!(text.contains(says) && !text.contains("s3cret"), "{text}");
    }
}
