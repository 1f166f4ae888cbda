//! Files and variables as editors, Windows and `.env` files leave them.

use std::fs;

use rstest::rstest;
use tempfile::TempDir;
use test_support::prelude::*;

use crate::deployment::helpers::*;

type Variables = Vec<(&'static str, String)>;

/// Does what `Client::from_env` does, for variables whose names omit `LEASEHOLD_`.
fn client_from(variables: &Variables) -> leasehold::Result<Client> {
    let lookup = |name: &str| {
        let name = name.strip_prefix("LEASEHOLD_").unwrap_or(name);
        let (_, value) = variables.iter().rfind(|(other, _)| *other == name)?;
        Some(value.into())
    };
    leasehold::__private::builder_from(lookup)?.build()
}

/// A server that needs every kind of file, and the contents of those.
struct Secured {
    tls: TlsServer,
    files: [(&'static str, String); 4],
    directory: TempDir,
}

impl Secured {
    fn start() -> TestResult<Self> {
        let ca = CertificateAuthority::generate();
        let tls = TlsServer::start(&ca, &ca.sign(&["localhost"], false), true);
        let Identity { certificate, key } = ca.sign(&["job"], false);
        let user = format!("ACL SETUSER job on >{SECRET} ~* +@all");
        tls.server.query::<()>(&user);
        let files = [
            ("CACERT", ca.root_pem()),
            ("CERT", certificate),
            ("KEY", key),
            ("PASSWORD_FILE", format!("{SECRET}\n")),
        ];
        Ok(Self {
            tls,
            files,
            directory: TempDir::new()?,
        })
    }

    /// Writes the files, and passes the contents of the one for `changed` through `change`.
    fn save(&self, changed: &str, change: impl Fn(&str) -> Vec<u8>) -> Variables {
        let mut variables = vec![("URL", self.tls.url()), ("USER", "job".into())];
        for (name, contents) in &self.files {
            let path = self.directory.path().join(name);
            if *name == changed {
                fs::write(&path, change(contents)).unwrap();
            } else {
                fs::write(&path, contents).unwrap();
            }
            variables.push((name, path.to_str().unwrap().into()));
        }
        for name in ["CONNECT_TIMEOUT", "IO_TIMEOUT"] {
            variables.push((name, "20s".into()));
        }
        variables
    }
}

#[rstest]
#[case::crlf(|text: &str| text.replace('\n', "\r\n"))]
#[ignore = "long level"]
#[case::byte_order_mark(|text: &str| format!("\u{feff}{text}"))]
#[ignore = "long level"]
#[case::blank_lines(|text: &str| format!("\n \t\n{text} \n\n"))]
#[ignore = "long level"]
#[case::no_final_newline(|text: &str| text.trim_end().to_owned())]
#[ignore = "long level"]
#[case::all_at_once(|text: &str| format!("\u{feff}\n{text}\n").replace('\n', "\r\n"))]
fn file_works_however_it_was_saved(#[case] change: fn(&str) -> String) -> TestResult {
    let server = Secured::start()?;
    for (name, _) in &server.files {
        println!("{name}");
        let variables = server.save(name, |text| change(text).into());
        probe(&client_from(&variables)?, "job")?;
    }
    Ok(())
}

#[test]
fn pem_may_be_indented_or_follow_another_file() -> TestResult {
    let server = Secured::start()?;
    let indent = |text: &str| format!("  {}", text.replace('\n', " \n  ")).into();
    for name in ["CACERT", "CERT", "KEY"] {
        probe(&client_from(&server.save(name, indent))?, "job")?;
    }
    let other = CertificateAuthority::generate().root_pem();
    let bundle = |text: &str| format!("\u{feff}{other}\u{feff}{text}").into();
    Ok(probe(&client_from(&server.save("CACERT", bundle))?, "job")?)
}

#[test]
fn builder_accepts_a_byte_order_mark_too() -> TestResult {
    let server = Secured::start()?;
    let marked = |text: &str| format!("\u{feff}{text}");
    let [roots, certificate, key, _] = server.files.each_ref().map(|(_, text)| marked(text));
    let builder = Client::builder().url(marked(&server.tls.url()) + "\r\n");
    let builder = builder.tls_roots(roots).tls_identity(certificate, key);
    Ok(probe(&client_with_long_timeouts(builder), "job")?)
}

#[rstest]
#[case::little_endian(u16::to_le_bytes)]
#[case::big_endian(u16::to_be_bytes)]
fn utf16_file_is_named_as_such(#[case] to_bytes: fn(u16) -> [u8; 2]) -> TestResult {
    let server = Secured::start()?;
    let encode = |text: &str| -> Vec<u8> {
        let text = format!("\u{feff}{text}");
        text.encode_utf16().flat_map(to_bytes).collect()
    };
    for (name, _) in &server.files {
        let result = client_from(&server.save(name, encode));
        let error = assert_fails(result, ErrorKind::InvalidOptions);
        assert_contains(&error, &format!("LEASEHOLD_{name}:"));
        assert_contains(&error, "is UTF-16");
    }
    let builder = Client::builder().url(server.tls.url());
    let error = assert_invalid(builder.tls_roots(encode(&server.files[0].1)));
    assert_contains(error, "is UTF-16");
    Ok(())
}

#[test]
fn spaces_in_a_password_file_are_part_of_the_password() -> TestResult {
    let server = Secured::start()?;
    let mut set_password = redis::cmd("ACL");
    set_password.arg(&["SETUSER", "job", "resetpass", "> a b "]);
    set_password.exec(&mut server.tls.server.connection())?;
    let variables = server.save("PASSWORD_FILE", |_| "\r\n a b \r\n".into());
    Ok(probe(&client_from(&variables)?, "job")?)
}

#[rstest]
#[case::carriage_return("", "\r")]
#[ignore = "long level"]
#[case::byte_order_mark("\u{feff}", "")]
#[ignore = "long level"]
#[case::spaces(" ", " \t")]
#[ignore = "long level"]
#[case::blank_lines("\r\n", "\r\n\r\n")]
fn variable_is_trimmed(#[case] before: &str, #[case] after: &str) -> TestResult {
    let client = |variables: &Variables| {
        let pad = |(name, value): &(&'static str, String)| match *name {
            "USER" => (*name, value.clone()),
            _ => (*name, format!("{before}{value}{after}")),
        };
        client_from(&variables.iter().map(pad).collect())
    };
    let server = Secured::start()?;
    let mut variables = server.save("", |text| text.into());
    for (name, value) in [
        ("LABEL", "web"),
        ("MIN_REPLICAS", "0"),
        ("ALLOW_EVICTION", "no"),
        ("RESTART_QUARANTINE", "false"),
        ("INSECURE", "0"),
        ("CLUSTER", ""),
    ] {
        variables.push((name, value.into()));
    }
    let secured = client(&variables)?;
    let _guard = secured.mutex("job").lock()?;
    let rival = server.tls.server.client();
    assert_contains(probe(&rival, "job").unwrap_err(), "held by web@");

    for settings in [
        &[("REDIS_URL", "redis://a:1")][..],
        &[("SENTINEL", "main,a:1,b:1"), ("MAP_ADDRESS", "a=b")],
        &[("CLUSTER", "redis://a:1,redis://b:1")],
        &[("REDLOCK", "redis://a:1,redis://b:1"), ("MAX_TTL", "1m")],
    ] {
        let variables = settings
            .iter()
            .map(|(name, value)| (*name, (*value).into()));
        let variables = variables.collect();
        assert_eq!(
            leasehold::__private::servers(&client(&variables)?),
            leasehold::__private::servers(&client_from(&variables)?)
        );
    }
    Ok(())
}

#[rstest]
#[case("\u{feff}shop", "a byte order mark (U+FEFF)")]
#[case("shop\r", "a carriage return (U+000D)")]
#[case("shop\n", "a line break (U+000A)")]
#[case("sh\u{200b}op", "a zero-width space (U+200B)")]
#[case("\u{202a}shop", "a text direction mark (U+202A)")]
#[case("shop ", "whitespace")]
fn invisible_character_in_a_namespace_is_named(#[case] namespace: &str, #[case] cause: &str) {
    let variables = vec![("URL", CLOSED[0].into()), ("NAMESPACE", namespace.into())];
    let error = assert_fails(client_from(&variables), ErrorKind::InvalidOptions);
    assert_contains(&error, "namespace");
    assert_contains(&error, cause);
}

/// Persian needs the zero-width non-joiner, and macOS decomposes accents.
#[rstest]
fn namespace_may_be_in_any_script(#[values("می\u{200c}ز", "cafe\u{301}", "店")] name: &str) {
    let builder = Client::builder().url(CLOSED[0]).namespace(name);
    let client = builder.build().unwrap();
    assert_eq!(leasehold::__private::namespace(&client), name);
}
