//! The `access_token` example, when the token is due for a refresh.

#[expect(dead_code, reason = "the example's `main` is not called")]
#[path = "../../examples/access_token.rs"]
mod example;

use std::time::SystemTime;

use leasehold::SharedValue;
use serde_json::{Value, json};

use crate::faults::util::*;

fn token(client: &Client) -> SharedValue<Value> {
    client.shared_value("api-token")
}

/// Starts a server with a token that is due for a refresh. The example's API rejects `token-1`.
fn start(secret: &str, valid_for: Duration) -> Server {
    let server = Server::start().unwrap();
    let now = SystemTime::now();
    let stored = json!({"secret": secret, "refresh_at": now, "expires_at": now + valid_for});
    token(&server.client()).set(&stored).unwrap();
    server
}

fn hang_in_a_refresh() -> TestResult {
    let builder = Client::builder().url(&child_args()[0]).ttl(LONG_TTL);
    token(&builder.build()?).update(|_| {
        send_line("refreshing");
        recv_line();
    })?;
    Ok(())
}
entry_point!(hang_in_a_refresh);

fn kill_a_refresher(server: &Server) {
    let mut refresher = Child::builder(hang_in_a_refresh).arg(server.url()).spawn();
    refresher.wait_for("refreshing", TIMEOUT);
    refresher.kill();
}

#[test]
fn valid_token_is_used_while_its_refresher_is_dead() {
    let server = start("valid", secs(600));
    kill_a_refresher(&server);
    let client = server.client();
    let request = move || example::request(&client).unwrap();
    let status = within(secs(1), || join_thread(thread::spawn(request)));
    assert_eq!(status, 200);
}

#[rstest]
#[case::expired("valid", secs(0))]
#[case::rejected("token-1", secs(600))]
fn unusable_token_waits_for_a_refresh(#[case] secret: &str, #[case] valid_for: Duration) {
    let server = start(secret, valid_for);
    kill_a_refresher(&server);
    let client = server.client();
    let shared = token(&server.client());
    example::TOKENS_ISSUED.store(1, Ordering::SeqCst);
    let request = thread::spawn(move || example::request(&client).unwrap());
    eventually("it waits", || shared.inspect().unwrap().waiter_count == 1);
    assert!(shared.force_unlock().unwrap());
    assert_eq!(join_thread(request), 200);
}

/// The example counts its refreshes in a static, so this needs a process of its own.
#[rstest]
fn ten_clients_refresh_once(#[values(0, 600)] valid_for: u64) {
    isolated(|| {
        let server = start("valid", secs(valid_for));
        example::TOKENS_ISSUED.store(1, Ordering::SeqCst);
        for_each(0..10, |_| {
            assert_eq!(example::request(&server.client()).unwrap(), 200);
        });
        assert_eq!(example::TOKENS_ISSUED.load(Ordering::SeqCst), 2);
    });
}
