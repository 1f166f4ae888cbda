//! Each version reads all that the other has stored, also after the server has restarted.

use std::collections::{BTreeMap, BTreeSet};

use test_support::prelude::*;
use test_support::rstest::rstest;

use crate::fixture::Version::{New, Old};
use crate::fixture::*;

/// Stores data with one version, and reads it with the other, before and after a restart.
///
/// `question` describes the data. The reader's answer must equal the writer's, and is passed to
/// `check`.
fn write_and_read(
    writer: Version,
    commands: &[&str],
    question: &str,
    check: impl FnOnce(&mut Peer, &str),
) {
    let directory = DataDirectory::create();
    let server = Server::start_with(["--dir", directory.path().to_str().unwrap()]).unwrap();
    let deployment = Deployment::with_server(server);
    let server = &deployment.nodes[0];

    let [mut author, mut reader] = deployment.peers(writer);
    for command in commands {
        author.run(command);
    }
    let expected = author.ask(question);
    assert_eq!(reader.ask(question), expected, "{commands:?}");
    drop((author, reader));

    server.query::<()>("SAVE");
    server.restart().unwrap();
    let mut reader = Peer::start(writer.other(), &deployment.spec);
    assert_eq!(reader.ask(question), expected, "{commands:?}");
    check(&mut reader, &expected);
}

#[rstest]
#[case::permanent("permanent", "state=completed hours=None")]
#[case::retained("retained", "state=completed hours=Some(48.0)")]
#[case::periodic("periodic", "next=Some")]
#[case::cron("cron", "next=Some")]
fn completion_and_history_are_read_whole(
    #[case] job: &str,
    #[case] expected: &str,
    #[values(Old, New)] writer: Version,
) {
    let fail = format!("fail {job} disk 100% full: größe=0");
    let complete = format!("complete {job}");
    let question = format!("describe-job {job}");
    write_and_read(writer, &[&fail, &complete], &question, |reader, answer| {
        assert_contains(answer, expected);
        assert_contains(answer, "status=Ok success=Some");
        assert_contains(answer, "outcome=Succeeded");
        assert_contains(answer, "reason=Some(\"disk 100% full: größe=0\")");
        assert_eq!(reader.ask(&complete), "skipped");
    });
}

#[rstest]
fn failures_count_toward_the_limit_of_attempts(#[values(Old, New)] writer: Version) {
    let commands = ["fail two-attempts first", "fail two-attempts second"];
    let question = "describe-job two-attempts";
    write_and_read(writer, &commands, question, |reader, answer| {
        assert_contains(answer, "status=Failed success=None");
        assert_eq!(answer.matches("outcome=Failed").count(), 2, "{answer}");
        assert_contains(&reader.ask("complete two-attempts"), "error: Exhausted");
    });
}

#[rstest]
fn failure_report_reaches_the_next_holder(
    #[values("mutex", "write", "job")] kind: &str,
    #[values(("panic", "panicked"), ("abandon", "abandoned"))] ending: (&str, &str),
    #[values(Old, New)] writer: Version,
) {
    let (command, report) = ending;
    let lock = format!("lock {kind}");
    let question = format!("inspect {kind}");
    write_and_read(writer, &[&lock, command], &question, |reader, answer| {
        reader.run(&lock);
        let predecessor = reader.ask("predecessor");
        assert!(predecessor.starts_with(report), "{predecessor}");
        assert_contains(&predecessor, "50% off");
        assert_contains(answer, &predecessor);
    });
}

#[rstest]
fn cooldown_is_obeyed(
    #[values("mutex", "write", "permits")] kind: &str,
    #[values(Old, New)] writer: Version,
) {
    let commands = [&format!("lock-with-cooldown {kind}"), "unlock"];
    let question = format!("inspect {kind}");
    write_and_read(writer, &commands, &question, |reader, answer| {
        assert_contains(answer, "state=cooldown hours=Some(1.0)");
        assert_eq!(reader.ask(&format!("try-lock {kind}")), "busy");
    });
}

#[rstest]
fn shared_value_is_read_whole(#[values(Old, New)] writer: Version) {
    let commands = ["append größe", "append \"a\""];
    write_and_read(writer, &commands, "get", |reader, answer| {
        let entry = "(18446744073709551615, 0.30000000000000004, None)";
        assert_eq!(answer.matches(entry).count(), 2, "{answer}");
        reader.run("append größe");
        assert_eq!(reader.ask("get").matches(entry).count(), 3);
    });
}

fn without_owner_id(field: &str) -> String {
    let parts: Vec<_> = field.split(':').filter(|part| part.len() != 32).collect();
    parts.join(":")
}

/// Runs commands on a new server, and returns the names of the keys, fields and attributes that
/// exist after any of them.
fn stored_names(version: Version, commands: &[&str]) -> BTreeSet<String> {
    let server = Server::start().unwrap();
    let mut peer = Peer::start(version, &server.url());
    let mut names = BTreeSet::new();
    for command in commands {
        peer.run(command);
        for key in server.query::<Vec<String>>("KEYS *") {
            let kind: String = server.query(&format!("TYPE {key}"));
            names.insert(format!("{kind} {key}"));
            if kind != "hash" {
                continue;
            }
            for (field, value) in
                server.query::<BTreeMap<String, String>>(&format!("HGETALL {key}"))
            {
                let field = without_owner_id(&field);
                names.insert(format!("{key} {field}"));
                for (attribute, _) in value.split(' ').filter_map(|word| word.split_once('=')) {
                    names.insert(format!("{key} {field} {attribute}"));
                }
            }
        }
    }
    names
}

/// Some fields matter only in rare situations, which the other tests do not reach. For example, the
/// time of a completion is normally taken from the history.
#[test]
fn every_key_and_field_keeps_its_name() {
    let commands = [
        "lock mutex",
        "panic",
        "lock write",
        "abandon",
        "lock read",
        "unlock",
        "lock-with-cooldown permits",
        "unlock",
        "lock job",
        "panic",
        "fail cron reason",
        "complete cron",
        "complete periodic",
        "complete permanent",
        "append key",
    ];
    let old = stored_names(Old, &commands);
    let new = stored_names(New, &commands);
    assert!(old.contains("{billing:cron}:lh:job:completion completed"));
    let missing: Vec<_> = old.difference(&new).collect();
    assert!(missing.is_empty(), "no longer stored: {missing:#?}");
}
