//! Every error is a single actionable line without credentials.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use leasehold::testing::{Port, Server};

use crate::running::{Output, at, bare, leasehold, output, script};
use tempfile::TempDir;
use test_support::prelude::*;

#[track_caller]
fn assert_error(shown: &Output, code: i32, part: &str) {
    let error = &shown.err;
    assert_eq!(shown.code, Some(code), "{error}");
    assert_eq!(error.lines().count(), 1, "{error}");
    assert!(
        error.starts_with("leasehold: ") && error.contains(part),
        "no {part:?}: {error}"
    );
    assert!(
        !error.contains("secret") && !error.contains('\x1b'),
        "{error}"
    );
    assert_eq!(shown.out, "");
}

#[test]
fn invalid_arguments_are_explained() {
    let server = Server::start().unwrap();
    for (arguments, part) in [
        ("", "no command"),
        ("--unknown", "--unknown"),
        ("--unknown", "'leasehold --help'"),
        ("run --unknown job -- true", "--unknown"),
        ("run --unknown job -- show", "'leasehold run --help'"),
        ("unlock job", "'leasehold unlock --help'"),
        ("run job", "'leasehold run NAME -- COMMAND'"),
        ("lock job", "'leasehold run NAME -- COMMAND'"),
        ("run job true", "put -- before"),
        ("once --keep 20h job true", "put -- before"),
        ("once job", "'leasehold once NAME -- COMMAND'"),
        ("run job -c true -- true", "cannot be used with"),
        ("run -E 300 job -- true", "0..=255"),
        ("run -w soon job -- true", "seconds"),
        ("run -w -1 job -- true", "-1"),
        ("run --ttl redis://:secret@host/ job -- true", "seconds"),
        ("run -s -x job -- true", "cannot be used with"),
        ("run --permits 0 job -- true", "0"),
        ("run --ttl 1ms job -- true", "between 50 ms and 365 days"),
        ("run a:lh:b -- true", ":lh:"),
        ("show a:lh:b", ":lh:"),
        (
            "run --url redis://:secret@a --redlock redis://b job -- true",
            "only one of",
        ),
        ("run --sentinel mymaster job -- true", "comma"),
    ] {
        let arguments: Vec<&str> = arguments.split_whitespace().collect();
        assert_error(&output(leasehold(&server, &arguments)), 64, part);
    }
    let url = output(leasehold(&server, &["redis://:a secret@host/", "list"]));
    assert_error(&url, 64, "unrecognized subcommand 'redis://…'");
    let nameless = output(leasehold(&server, &["run", "", "--", "true"]));
    assert_error(&nameless, 64, "empty");
}

#[test]
fn command_that_cannot_be_started_is_explained() {
    let server = Server::start().unwrap();
    let directory = TempDir::new().unwrap();
    let file = |name: &str, text: &str, mode| {
        let path = directory.path().join(name);
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        path.to_str().unwrap().to_owned()
    };
    for (program, code, part) in [
        ("no-such-program", 127, "$PATH"),
        ("/no/such/program", 127, "$PATH"),
        (&file("windows", "#!/bin/sh\r\n", 0o755), 127, "#! line"),
        (&file("plain", "#!/bin/sh\n", 0o644), 126, "chmod +x"),
        (directory.path().to_str().unwrap(), 126, "chmod +x"),
    ] {
        let shown = output(leasehold(&server, &["run", "job", "--", program]));
        assert_error(&shown, code, part);
        assert!(!server.client().mutex("job").is_locked().unwrap());
    }
}

#[test]
fn server_that_cannot_be_used_is_explained() {
    let run = ["run", "-n", "job", "--", "true"];
    assert_error(&output(bare(&run)), 64, "--url");
    let port = Port::reserve().unwrap();
    let url = format!("redis://:secret@127.0.0.1:{}/", port.number());
    assert_error(&output(at(&url, &run)), 69, "refused");
    for url in [
        "http://:secret@127.0.0.1/",
        "me:secret@host",
        "redis://:secret@127.0.0.1:port/",
        "redis://secret:4711#secret@127.0.0.1/",
        "secret",
    ] {
        assert_error(&output(at(url, &run)), 64, "redis://");
    }
    let server = Server::start_with(["--requirepass", "other"]).unwrap();
    let url = server.url().replace("//", "//:secret@");
    assert_error(&output(at(&url, &run)), 69, "password");
    assert_error(&output(at(&url, &["show", "job"])), 69, "password");
}

#[test]
fn data_of_another_program_is_not_changed() {
    let server = Server::start().unwrap();
    server.query::<()>("SET job data");
    for arguments in [
        &["run", "job", "--", "true"][..],
        &["unlock", "--force", "--yes", "job"],
    ] {
        let refused = output(leasehold(&server, arguments));
        assert_error(&refused, 64, "choose another name");
    }
    assert_eq!(server.query::<String>("GET job"), "data");
}

#[test]
fn input_and_output_may_be_closed() {
    let server = Server::start().unwrap();
    for line in [
        "$LEASEHOLD run job -- true <&-",
        "$LEASEHOLD run job -- true <&- >&- 2>&-",
        "$LEASEHOLD show job | true",
        "$LEASEHOLD --help >&-",
    ] {
        let shown = output(script(&server, "sh", line));
        assert_eq!((shown.code, &*shown.err), (Some(0), ""), "{line}");
    }
}

#[test]
fn log_contains_no_password() {
    let server = Server::start_with(["--requirepass", "secret"]).unwrap();
    let url = server.url().replace("//", "//:secret@");
    let shown = output(at(&url, &["run", "--verbose", "job", "--", "true"]));
    assert_eq!(shown.code, Some(0), "{}", shown.err);
    assert!(
        shown.err.contains("token") && !shown.err.contains("secret"),
        "{}",
        shown.err
    );
}
