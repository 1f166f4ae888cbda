//! Fencing tokens rise with each acquisition, whatever happens in between.

use leasehold::testing::{Server, lose};
use test_support::prelude::*;

const RECORD: &str = "{m}:lh";

#[test]
fn fencing_tokens_rise_over_losses_restarts_and_deleted_keys() {
    type Event = fn(&Server, &mut redis::Connection);
    let events: &[(&str, Event)] = &[
        ("a release", |_, _| {}),
        ("a loss", |server, _| {
            lose(&server.client().mutex("m").lock().unwrap());
        }),
        ("an expired lease", |server, raw| {
            let mutex = server.client().mutex("m").with_fixed_lease(ms(50));
            let _guard = mutex.lock().unwrap();
            eventually("the lock expires", || !exists(raw, "m"));
        }),
        ("force_unlock", |server, _| {
            let mutex = server.client().mutex("m");
            let _guard = mutex.lock().unwrap();
            assert!(mutex.force_unlock().unwrap());
        }),
        ("a deleted lock", |server, raw| {
            let _guard = server.client().mutex("m").lock().unwrap();
            query::<()>(raw, "DEL m");
        }),
        ("a deleted record", |_, raw| {
            assert_eq!(query::<u64>(raw, &format!("DEL {RECORD}")), 1);
        }),
        (
            "a record that is deleted under the holder",
            |server, raw| {
                let _guard = server.client().mutex("m").lock().unwrap();
                assert_eq!(query::<u64>(raw, &format!("DEL {RECORD}")), 1);
            },
        ),
        ("FLUSHALL", |_, raw| query(raw, "FLUSHALL")),
        ("FLUSHALL under the holder", |server, raw| {
            let _guard = server.client().mutex("m").lock().unwrap();
            query::<()>(raw, "FLUSHALL");
        }),
        ("a restart without data", |server, conn| {
            server.restart().unwrap();
            *conn = connect(&server.url());
        }),
        // The last one, because the record is the only thing that knows the higher token.
        ("a server's clock that was set back", |server, raw| {
            let token = next_token(server) + 3_600_000_000;
            query::<()>(raw, &format!("HSET {RECORD} fencing {token}"));
        }),
    ];
    let server = Server::start().unwrap();
    let mut raw = connect(&server.url());
    let mut last = next_token(&server);
    for (what, event) in events {
        event(&server, &mut raw);
        let recorded: Option<u64> = query(&mut raw, &format!("HGET {RECORD} fencing"));
        let token = next_token(&server);
        assert!(token > last.max(recorded.unwrap_or(0)), "{what}: {token}");
        last = token;
    }
}

/// Uses a new client, so that the server alone decides.
fn next_token(server: &Server) -> u64 {
    let guard = server.client().mutex("m").lock().unwrap();
    guard.fencing_token().get()
}
