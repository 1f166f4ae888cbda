//! Replies that no Redis server gives. They cause errors, but no panic, and leave no lock behind.
//!
//! Each test runs in a process of its own, which counts the panics of all threads.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use leasehold::testing::Server;
use leasehold::{Client, ErrorKind, Mutex};
use test_support::prelude::*;

const WAIT: Duration = Duration::from_millis(150);
const IO: Duration = Duration::from_millis(150);

fn wrong_replies() -> Vec<Vec<u8>> {
    let mut all: Vec<Vec<u8>> = [
        "$-1\r\n",
        "_\r\n",
        ":7\r\n",
        ":-7\r\n",
        ":9223372036854775807\r\n",
        "*0\r\n",
        "*1\r\n:7\r\n",
        "*2\r\n$-1\r\n*0\r\n",
        "*2\r\n:1\r\n$3\r\nabc\r\n",
        "*2\r\n:-3\r\n$0\r\n\r\n",
        "*5\r\n*0\r\n*0\r\n*0\r\n*0\r\n*0\r\n",
        "+OK\r\n",
        "$5\r\nhello\r\n",
        "#t\r\n",
        "%1\r\n$1\r\na\r\n:1\r\n",
        "-\r\n",
        "nonsense\r\n",
        "\r\n\r\n",
        "$3\r\nabcdef\r\n",
        "$100\r\nshort\r\n",
    ]
    .map(|reply| reply.as_bytes().to_vec())
    .into();
    all.push(b"$4\r\n\xff\xfe\xc3A\r\n".to_vec());
    // Deeper than any stack.
    all.push([b"*1\r\n".repeat(100_000), b":1\r\n".to_vec()].concat());
    all.push(b"\0\xff\xfe\x80".to_vec());
    all
}

static PANICS: AtomicUsize = AtomicUsize::new(0);

#[test]
#[ignore = "child process entry point"]
fn play() {
    exit_with_parent();
    let usual = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        PANICS.fetch_add(1, Ordering::SeqCst);
        usual(info);
    }));
    let server = Server::start().unwrap();
    // With loaded scripts, the server executes even the first request, although the reply is replaced.
    load_scripts(&mut connect(&server.url()), script_sources());
    let bench = Bench::before(&server);
    match child_args()[0].as_str() {
        "acquire" => acquires(&bench),
        "renew" => renewals(&bench),
        "release" => releases(&bench),
        "look" => looks(&bench),
        "subscribe" => subscriptions(&server),
        other => panic!("no part {other}"),
    }
    assert_eq!(PANICS.load(Ordering::SeqCst), 0, "a thread has panicked");
    send_line("played");
}

fn played(part: &str) {
    let mut child = Child::builder(play).arg(part).spawn();
    child.wait_for("played", secs(120));
    assert!(child.wait(TIMEOUT).expect("the child ends").success());
}

struct Bench<'a> {
    server: &'a Server,
    proxy: Proxy,
}

impl Bench<'_> {
    fn before(server: &Server) -> Bench<'_> {
        let proxy = Proxy::start(format!("127.0.0.1:{}", server.port()));
        Bench { server, proxy }
    }

    fn client(&self, io: Duration) -> Client {
        let builder = Client::builder().url(&self.proxy.url());
        builder.io_timeout(io).build().unwrap()
    }

    fn always(&self, matches: fn(&Request) -> bool, reply: &[u8]) -> RuleHandle {
        let action = Action::ReplaceReply(reply.to_vec());
        self.proxy.rule(matches, action, Times::Always)
    }

    fn is_free(&self, key: &str) -> bool {
        !query::<bool>(&mut connect(&self.server.url()), &format!("EXISTS {key}"))
    }
}

fn show(reply: &[u8]) -> String {
    String::from_utf8_lossy(&reply[..reply.len().min(60)])
        .escape_debug()
        .to_string()
}

#[track_caller]
fn assert_kind(reply: &[u8], kind: ErrorKind) {
    let is_known = matches!(kind, ErrorKind::Script | ErrorKind::Unavailable);
    assert!(is_known, "{} gave {kind:?}", show(reply));
}

fn acquires(bench: &Bench<'_>) {
    for reply in wrong_replies() {
        let client = bench.client(IO);
        let mutex = client.mutex("job");
        drop(mutex.try_lock_for(TIMEOUT).unwrap());
        let rule = bench.always(is_acquire, &reply);
        for result in [mutex.try_lock(), mutex.try_lock_for(WAIT)] {
            let error = result.unwrap_err();
            assert_kind(&reply, error.kind());
            assert_eq!(error.name(), Some("job"));
        }
        rule.remove();
        eventually("the acquire is undone", || bench.is_free("job"));
        let guard = mutex.try_lock_for(TIMEOUT);
        let guard = guard.unwrap_or_else(|e| panic!("after {}: {e}", show(&reply)));
        guard.unlock().unwrap();
        assert_eq!(client.metrics().renewals, 0);
    }
}

#[test]
fn acquire_with_a_wrong_reply_fails_and_leaves_no_lock() {
    played("acquire");
}

fn renewals(bench: &Bench<'_>) {
    // The first renewal is sent after a third of this time. The rest is enough for other attempts on a busy machine.
    let ttl = Duration::from_secs(15);
    thread::scope(|scope| {
        for (n, reply) in wrong_replies().into_iter().enumerate() {
            scope.spawn(move || {
                let client = bench.client(Duration::from_secs(2));
                let name = format!("job-{n}-");
                let guard = client.mutex(&*name).with_ttl(ttl).lock().unwrap();
                let action = Action::ReplaceReply(reply.clone());
                let is_it = move |c: &Request| is_renewal(c) && c.contains(&name);
                let rule = bench.proxy.rule(is_it, action, Times::N(2));
                assert!(rule.wait_hits(2, ttl), "{}", show(&reply));
                eventually_within(ttl, &format!("renewed after {}", show(&reply)), || {
                    client.metrics().renewals >= 1
                });
                assert!(client.metrics().renewal_failures >= 1, "{}", show(&reply));
                guard
                    .unlock()
                    .unwrap_or_else(|e| panic!("{}: {e}", show(&reply)));
            });
        }
    });
}

#[test]
fn renewal_with_a_wrong_reply_is_repeated() {
    played("renew");
}

fn releases(bench: &Bench<'_>) {
    for reply in wrong_replies() {
        let client = bench.client(IO);
        let guard = client.mutex("job").try_lock_for(TIMEOUT).unwrap();
        let rule = bench.always(is_release, &reply);
        let error = guard.unlock().expect_err(&show(&reply));
        assert_kind(&reply, error.kind());
        rule.remove();
        eventually("the lock is released", || bench.is_free("job"));
        assert_eq!(client.metrics().release_errors, 1, "{}", show(&reply));
    }
}

#[test]
fn release_with_a_wrong_reply_releases_the_lock() {
    played("release");
}

fn looks(bench: &Bench<'_>) {
    for reply in wrong_replies() {
        let client = bench.client(IO);
        let mutex = client.mutex("job");
        let guard = mutex.try_lock_for(TIMEOUT).unwrap();
        let rule = bench.always(is_admin, &reply);
        let calls: [fn(&Mutex) -> leasehold::Result<()>; 2] =
            [|m| m.inspect().map(drop), |m| m.force_unlock().map(drop)];
        assert_kind(&reply, guard.verify().unwrap_err().kind());
        for call in calls {
            assert_kind(&reply, call(&mutex).unwrap_err().kind());
        }
        rule.remove();
        guard
            .unlock()
            .unwrap_or_else(|e| panic!("{}: {e}", show(&reply)));
    }
}

#[test]
fn inspection_with_a_wrong_reply_fails_and_ends_no_hold() {
    played("look");
}

fn subscriptions(server: &Server) {
    let holder = server.client();
    thread::scope(|scope| {
        for (n, reply) in wrong_replies().into_iter().enumerate() {
            let holder = &holder;
            scope.spawn(move || {
                let (bench, name) = (Bench::before(server), format!("job-{n}"));
                bench.always(|c| c.name() == "SUBSCRIBE", &reply);
                let client = bench.client(IO);
                let guard = holder.mutex(&*name).lock().unwrap();
                thread::scope(|scope| {
                    let waiter =
                        scope.spawn(|| client.mutex(&*name).try_lock_for(secs(60)).map(drop));
                    eventually("a thread waits", || bench.proxy.count(is_acquire) > 0);
                    guard.unlock().unwrap();
                    let result = waiter.join().unwrap();
                    result.unwrap_or_else(|e| panic!("{}: {e}", show(&reply)));
                });
            });
        }
    });
}

#[test]
fn waiter_polls_if_its_subscription_gets_a_wrong_reply() {
    played("subscribe");
}
