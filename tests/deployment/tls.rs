//! TLS connections and certificate verification.

use test_support::prelude::*;

use crate::deployment::helpers::*;

fn start(require_client_cert: bool) -> (CertificateAuthority, TlsServer) {
    let ca = CertificateAuthority::generate();
    let server = TlsServer::start(&ca, &ca.sign(&["localhost"], false), require_client_cert);
    (ca, server)
}

fn trusting(ca: &CertificateAuthority, url: &str) -> ClientBuilder {
    let builder = Client::builder().url(url).tls_roots(ca.root_pem());
    builder.connect_timeout(secs(5)) // Handshakes are slow in debug builds.
}

#[test]
#[ignore = "long level"]
fn renewals_and_handoffs_work() -> TestResult {
    let (ca, server) = start(false);
    renew_and_hand_off(trusting(&ca, &server.url()))
}

/// The handshake and the password take a round trip each, which adds up to more than a second.
#[test]
#[ignore = "long level"]
fn distant_server_is_reached_with_the_default_timeouts() -> TestResult {
    let (ca, server) = start(false);
    server.server.query::<()>("CONFIG SET requirepass s3cret");
    let link = Forwarder::to_port(server.port, ms(550));
    let url = format!("rediss://:s3cret@localhost:{}/", link.port());
    let client = Client::builder()
        .url(url)
        .tls_roots(ca.root_pem())
        .build()?;
    client.mutex("job").lock()?.unlock()?;
    Ok(())
}

#[test]
#[ignore = "long level"]
fn client_certificate_is_presented() -> TestResult {
    let (ca, server) = start(true);
    let anonymous = || trusting(&ca, &server.url());
    let signed_by = |ca: &CertificateAuthority| {
        let Identity { certificate, key } = ca.sign(&["job"], false);
        anonymous().tls_identity(certificate, key)
    };
    for builder in [anonymous(), signed_by(&CertificateAuthority::generate())] {
        let error = probe(&builder.build()?, "job").unwrap_err();
        // Some servers close the connection without sending an alert.
        if error.kind() != ErrorKind::Unavailable {
            assert_eq!(error.kind(), ErrorKind::AccessDenied, "{error}");
            assert_contains(error.hint().unwrap(), "tls_identity");
        }
    }
    Ok(probe(&signed_by(&ca).build()?, "job")?)
}

#[test]
fn expired_client_certificate_suggests_a_restart() -> TestResult {
    let (ca, server) = start(true);
    let Identity { certificate, key } = ca.sign(&["job"], true);
    let builder = trusting(&ca, &server.url()).tls_identity(certificate, key);
    let error = assert_err(builder.build()?.ping(), ErrorKind::AccessDenied);
    assert_contains(error, "restart");
    Ok(())
}

#[test]
fn untrusted_certificate_fails_fast() {
    let ca = CertificateAuthority::generate();
    let expired = ca.sign(&["localhost"], true);
    let wrong_name = ca.sign(&["elsewhere"], false);
    let unknown_issuer = CertificateAuthority::generate().sign(&["localhost"], false);
    for identity in [expired, wrong_name, unknown_issuer] {
        let server = TlsServer::start(&ca, &identity, false);
        let error = assert_fails_fast(trusting(&ca, &server.url()), ErrorKind::AccessDenied);
        assert_contains(error, "certificate");
    }
}

/// See <https://github.com/heroku/roadmap/issues/148>.
#[test]
fn ca_certificate_on_the_server_needs_insecure_mode() -> TestResult {
    let ca = CertificateAuthority::generate();
    let server = TlsServer::start(&ca, &ca.self_signed(), false);
    let url = server.url();
    let error = trusting(&ca, &url).build()?.ping().unwrap_err();
    assert_contains(error.hint().unwrap(), "CA:FALSE");
    assert_contains(error.hint().unwrap(), "tls_insecure");
    let conflict = assert_invalid(trusting(&ca, &url).tls_insecure(true));
    assert_contains(conflict, "tls_insecure");
    let builder = Client::builder().url(&url).tls_insecure(true);
    probe(&builder.build()?, "job")?;
    Ok(())
}

#[test]
fn url_alone_cannot_disable_verification() {
    let url = "rediss://localhost/#insecure";
    let info: redis::ConnectionInfo = url.parse().unwrap();
    for builder in [
        Client::builder().url(url),
        Client::builder().connection(info),
    ] {
        assert_invalid(builder.clone());
        builder.tls_insecure(true).build().unwrap();
    }
}

#[test]
fn certificates_in_connection_info_are_rejected_rather_than_ignored() -> TestResult {
    let certificates = redis::TlsCertificates {
        client_tls: None,
        root_cert: Some(CertificateAuthority::generate().root_pem().into()),
    };
    let redis = redis::Client::build_with_tls("rediss://localhost/", certificates)?;
    let builder = Client::builder().connection(redis.get_connection_info().clone());
    assert_contains(assert_invalid(builder), "tls_roots");
    Ok(())
}

#[rstest::rstest]
#[case::plain("")]
#[case::byte_order_mark("\u{feff}")]
fn system_roots_are_trusted_unless_they_are_replaced(#[case] prefix: &str) -> TestResult {
    let (ca, server) = start(false);
    let directory = tempfile::tempdir()?;
    let roots = directory.path().join("roots.pem");
    std::fs::write(&roots, format!("{prefix}{}", ca.root_pem()))?;
    let child = Child::builder(connect_with_system_roots).env("SSL_CERT_FILE", roots);
    let mut child = child.env_remove("SSL_CERT_DIR").arg(server.url()).spawn();
    child.assert_success(TIMEOUT);
    Ok(())
}

fn connect_with_system_roots() -> TestResult {
    let url = &child_args()[0];
    client_with_long_timeouts(Client::builder().url(url)).ping()?;
    let other = trusting(&CertificateAuthority::generate(), url);
    assert_fails_fast(other, ErrorKind::AccessDenied);
    Ok(())
}
entry_point!(connect_with_system_roots);

#[test]
fn invalid_options_are_rejected() {
    let ca = CertificateAuthority::generate();
    let Identity { certificate, key } = ca.sign(&["job"], false);
    let tls = || Client::builder().url("rediss://localhost/");
    for (builder, expected) in [
        (tls().tls_roots("not PEM"), "tls_roots"),
        (tls().tls_roots(""), "tls_roots"),
        (tls().tls_identity("", key), "tls_identity"),
        (tls().tls_identity(certificate, SECRET), "tls_identity"),
        (trusting(&ca, "redis://localhost/"), "without TLS"),
    ] {
        let error = assert_invalid(builder);
        assert!(!error.message().contains("tls_"), "{error}");
        assert_contains(format!("{error:?}"), expected);
    }
}
