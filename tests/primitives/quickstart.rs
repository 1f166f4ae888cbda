//! Runs the quickstart's worker with a stalled writer.

#[allow(dead_code)] // The example's `main` is not called.
#[path = "../../examples/quickstart.rs"]
mod example;

use std::sync::atomic::Ordering::SeqCst;

use test_support::prelude::*;

/// Starts a proxy that calls `hook` before it forwards each command, beginning with the worker's
/// first write to the ledger.
fn intercept_from_first_write(server: &Server, hook: fn(&Request)) -> Proxy {
    let proxy = Proxy::to(server);
    let has_written = AtomicBool::new(false);
    let observe = move |command: &Request| {
        has_written.fetch_or(command.name() == "RPUSH", SeqCst);
        if has_written.load(SeqCst) {
            hook(command);
        }
        false // Never matches, so nothing is dropped.
    };
    proxy.always(observe, Action::DropRequest);
    proxy
}

/// A's write and renewals stall until its lease has expired and B has read the ledger. The write
/// then arrives before B's.
#[test]
fn every_month_is_settled_once_when_a_writer_stalls_past_its_ttl() {
    static A_IS_STALLED: AtomicBool = AtomicBool::new(false);
    static B_HAS_READ: AtomicBool = AtomicBool::new(false);
    static A_GOT_REPLY: AtomicBool = AtomicBool::new(false);

    let server = Server::start().unwrap();
    let proxy_a = intercept_from_first_write(&server, |command| {
        A_IS_STALLED.store(true, SeqCst);
        eventually_within(secs(30), "B reads", || B_HAS_READ.load(SeqCst));
        A_GOT_REPLY.fetch_or(is_acquire(command), SeqCst);
    });
    let proxy_b = intercept_from_first_write(&server, |_| {
        B_HAS_READ.store(true, SeqCst);
        eventually_within(secs(30), "A's write returns", || A_GOT_REPLY.load(SeqCst));
    });
    let (url_a, url_b) = (proxy_a.url(), proxy_b.url());
    let a = thread::spawn(move || {
        let result = example::work("A", &url_a, "test");
        A_GOT_REPLY.store(true, SeqCst);
        result
    });
    eventually("A stalls", || A_IS_STALLED.load(SeqCst));
    let b = thread::spawn(move || example::work("B", &url_b, "test"));
    join_thread(a).unwrap();
    join_thread(b).unwrap();

    let settled: Vec<u32> = server.query("LRANGE test:months 0 -1");
    assert_eq!(settled, Vec::from_iter(1..=12));
}
