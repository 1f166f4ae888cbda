//! A command that cannot be spawned leaves the lock as it found it.

use leasehold::Predecessor;
use leasehold::testing::Server;
use test_support::prelude::*;

use crate::running::{leasehold, output};

#[test]
fn failed_spawn_preserves_an_abandoned_predecessor() {
    let server = Server::start().unwrap();
    let crashed = server.client().mutex("job").lock().unwrap().into_owned();
    server.query::<()>("DEL job");
    let run = output(leasehold(&server, &["run", "job", "--", "nosuch"]));
    assert_eq!(run.code, Some(127), "{}", run.err);
    let guard = server.client().mutex("job").try_lock().unwrap();
    let Predecessor::Abandoned { fencing_token, .. } = guard.predecessor() else {
        panic!("{:?}", guard.predecessor());
    };
    assert_eq!(*fencing_token, crashed.fencing_token());
}

#[test]
fn failed_spawn_consumes_no_cooldown() {
    let server = Server::start().unwrap();
    for flags in [&[][..], &["-x", "--namespace", "x"], &["--permits", "1"]] {
        let codes = ["nosuch", "true", "true"].map(|program| {
            let run = [
                &["run", "-n", "--hold-at-least", "1h"],
                flags,
                &["job", "--", program],
            ];
            output(leasehold(&server, &run.concat())).code
        });
        assert_eq!(codes, [Some(127), Some(0), Some(1)], "{flags:?}");
    }
}
