//! The CLI says when a replica delays it or cannot protect it, even without `--verbose`.

use crate::prelude::*;

const RUN: &str = "run job -- true";

fn with_replica() -> (Cli, Server) {
    let cli = cli();
    cli.redis("CONFIG SET repl-diskless-sync-delay 0");
    let port = cli.server.port().to_string();
    let replica = Server::start_with(["--replicaof", "127.0.0.1", &port]).unwrap();
    wait_for_replicas(&cli.server, 1);
    (cli, replica)
}

#[test]
#[ignore = "long level"]
fn stalled_replica_is_reported_while_the_call_waits() {
    let (cli, replica) = with_replica();
    replica.pause().unwrap();
    let mut run = cli.spawn(RUN);
    run.stderr.expect("waited a second or more for a replica");
    replica.resume().unwrap();
    run.finish().success();
}

#[test]
#[ignore = "long level"]
fn replica_that_is_left_behind_is_reported() {
    let (cli, replica) = with_replica();
    replica.pause().unwrap();
    let output = stderr(cli.run(RUN).success());
    assert_contains_all(&output, &["continuing without the others"]);
    assert_eq!(output.matches("waited a second").count(), 1, "{output}");
}

#[test]
#[ignore = "long level"]
fn user_who_may_not_wait_for_the_replicas_is_warned_once() {
    let (cli, _replica) = with_replica();
    for denied in ["-wait", "-info"] {
        cli.redis(&format!("ACL SETUSER default {denied}"));
        let output = stderr(cli.run(RUN).success());
        assert_contains_all(&output, &["grant +wait"]);
        assert_eq!(output.lines().count(), 1, "{output}");
    }
    cli.run("run --min-replicas 0 job -- true")
        .success()
        .stderr("");
}

#[test]
fn server_without_replicas_causes_no_warning() {
    let cli = cli();
    for rules in ["-wait", "+wait -info"] {
        cli.redis(&format!("ACL SETUSER default {rules}"));
        cli.run(RUN).success().stderr("");
    }
}
