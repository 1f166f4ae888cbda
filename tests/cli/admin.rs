//! `show`, `unlock`, `bootstrap`, and the generated documentation.

use leasehold::testing::Server;
use serde_json::Value;
use test_support::prelude::*;

use crate::running::{Running, bare, leasehold, output};

fn show_json(server: &Server) -> Value {
    let shown = output(leasehold(server, &["show", "--json", "job"])).out;
    serde_json::from_str(&shown).unwrap()
}

#[test]
fn show_describes_all_locks_of_a_name() {
    let server = Server::start().unwrap();
    let free = show_json(&server);
    assert_eq!(free[0]["state"], "free");

    let work = "echo $LEASEHOLD_FENCING_TOKEN; read go";
    let holder = Running::start(leasehold(&server, &["run", "job", "--", "sh", "-c", work]));
    let token = holder.expect_line();
    let text = output(leasehold(&server, &["show", "job"])).out;
    assert!(
        text.contains("sh@") && text.contains(&token) && text.contains("mutex"),
        "{text}"
    );
    let json = show_json(&server);
    assert_eq!(json[0]["fencing_token"].to_string(), token);
    assert!(json[0]["expires_in"].as_f64().unwrap() <= 30.0);

    let _permit = server.client().semaphore("job", 2).acquire().unwrap();
    let json = show_json(&server);
    assert_eq!(json[1]["kind"], "semaphore");
    assert_eq!(json[1]["holder_count"], 1);
}

#[test]
fn show_lists_every_holder_and_waiter() {
    let server = Server::start().unwrap();
    let semaphore = server.client().semaphore("job", 2);
    let _permits =
        ["first", "second"].map(|label| semaphore.clone().with_label(label).acquire().unwrap());
    let _waiters = [("true", 1), ("echo", 2)].map(|(program, count)| {
        let waiter = Running::start(leasehold(
            &server,
            &["run", "--permits", "2", "job", "--", program],
        ));
        eventually("the waiter is queued", || {
            semaphore.inspect().unwrap().waiter_count == count
        });
        waiter
    });
    let text = output(leasehold(&server, &["show", "job"])).out;
    let labels = |role| -> Vec<_> {
        text.lines()
            .filter_map(|line| line.strip_prefix(role)?.trim().split('@').next())
            .collect()
    };
    assert_eq!(labels("holder"), ["first", "second"], "{text}");
    assert_eq!(labels("waiter"), ["true", "echo"], "{text}");
}

#[test]
fn show_describes_a_lock_of_another_library() {
    let server = Server::start().unwrap();
    server.query::<()>("SET other 1234 PX 60000");
    let text = output(leasehold(&server, &["show", "other"])).out;
    assert!(
        text.contains("foreign") && text.contains("expires in"),
        "{text}"
    );
}

#[test]
fn unlock_shows_the_value_of_a_foreign_key() {
    let server = Server::start().unwrap();
    server.query::<()>("SET session logged-in PX 60000");
    let refused = output(leasehold(&server, &["unlock", "--force", "session"]));
    assert_eq!(refused.code, Some(64));
    assert!(refused.err.contains("logged-in"), "{}", refused.err);
    assert_eq!(server.query::<String>("GET session"), "logged-in");
}

#[test]
fn unlock_needs_a_confirmation_and_names_the_holder() {
    let server = Server::start().unwrap();
    let client = server.client();
    let guard = client.mutex("job").lock().unwrap();
    for arguments in [&["unlock", "job"][..], &["unlock", "--force", "job"]] {
        let refused = output(leasehold(&server, arguments));
        assert_eq!(refused.code, Some(64));
        assert_eq!(refused.err.lines().count(), 1, "{}", refused.err);
        assert!(client.mutex("job").is_locked().unwrap());
    }
    let unlock = ["unlock", "--force", "--yes", "job"];
    let done = output(leasehold(&server, &unlock));
    assert_eq!(done.code, Some(0), "{}", done.err);
    let process = format!("/{}/", std::process::id());
    assert!(
        done.out.contains("revoked") && done.out.contains(&process),
        "{}",
        done.out
    );
    assert!(!client.mutex("job").is_locked().unwrap());
    assert!(guard.unlock().is_err());
    let again = output(leasehold(&server, &unlock));
    assert!(again.out.contains("not locked"), "{}", again.out);
}

#[test]
fn unlock_revokes_only_the_chosen_kind() {
    let server = Server::start().unwrap();
    let client = server.client();
    let _guard = client.mutex("job").lock().unwrap();
    let _reading = client.rw_lock("job").read().unwrap();
    let unlock = ["unlock", "--force", "--yes", "--kind", "rw-lock", "job"];
    let done = output(leasehold(&server, &unlock));
    assert_eq!(done.code, Some(0), "{}", done.err);
    assert!(client.mutex("job").is_locked().unwrap());
    assert!(!client.rw_lock("job").is_locked().unwrap());
}

#[test]
fn redlock_grants_locks_after_bootstrap() {
    let servers: Vec<Server> = (0..3).map(|_| Server::start().unwrap()).collect();
    let urls: Vec<String> = servers.iter().map(Server::url).collect();
    let redlock = |arguments: &[&str]| {
        let mut command = bare(arguments);
        command.env("LEASEHOLD_REDLOCK", urls.join(","));
        output(command)
    };
    let run = ["run", "-n", "job", "--", "echo", "ran"];
    let refused = redlock(&run);
    assert_eq!(refused.code, Some(69));
    assert!(refused.err.contains("bootstrap"), "{}", refused.err);
    assert_eq!(refused.err.lines().count(), 1, "{}", refused.err);
    assert_eq!(redlock(&["bootstrap"]).code, Some(64));
    let done = redlock(&["bootstrap", "--yes"]);
    assert_eq!(done.code, Some(0), "{}", done.err);
    assert_eq!(redlock(&run).out, "ran\n");
    for (flag, code) in [("-x", 0), ("-s", 64)] {
        assert_eq!(
            redlock(&["run", flag, "job", "--", "true"]).code,
            Some(code)
        );
    }

    // A flag has precedence over the environment.
    let single = Server::start().unwrap();
    let shown = redlock(&["run", "--url", &single.url(), "job", "--", "echo", "ran"]);
    assert_eq!(shown.out, "ran\n", "{}", shown.err);
    assert!(single.query::<u64>("DBSIZE") > 0);
}

#[test]
fn one_command_writes_completions_and_manual_pages() {
    let directory = tempfile::TempDir::new().unwrap();
    let place = directory.path().to_str().unwrap();
    let done = output(bare(&["install-docs", place]));
    assert_eq!(done.code, Some(0), "{}", done.err);
    let read = |file: &str| std::fs::read_to_string(directory.path().join(file)).unwrap();
    let bash = read("bash-completion/completions/leasehold.bash");
    assert!(bash.contains("hold-at-least"));
    for page in ["leasehold", "leasehold-run", "leasehold-once"] {
        let text = read(&format!("man/man1/{page}.1"));
        for section in ["EXIT STATUS", "ENVIRONMENT", "EXAMPLES"] {
            assert!(text.contains(section), "{page}: {section}");
        }
    }
}
