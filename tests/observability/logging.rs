//! The log messages of a client. A process has only one logger, so the test runs in a process of its own.

use std::time::Duration;

use leasehold::Client;
use log::Level;
use parking_lot::Mutex;
use test_support::prelude::*;

#[derive(Clone, Debug)]
struct Entry {
    level: Level,
    text: String,
    name: String,
    token: String,
}

static NOTES: Mutex<Vec<Entry>> = Mutex::new(Vec::new());

struct Logger;

impl log::Log for Logger {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        if record.target() != "leasehold" {
            return;
        }
        let field = |key: &str| {
            let value = record.key_values().get(key.into());
            value.map_or_else(String::new, |value| value.to_string())
        };
        NOTES.lock().push(Entry {
            level: record.level(),
            text: record.args().to_string(),
            name: field("name"),
            token: field("fencing_token"),
        });
    }

    fn flush(&self) {}
}

/// Waits for the messages about the lock `name`, and returns their levels. All have its fencing token.
#[track_caller]
fn levels_of(name: &str, token: leasehold::FencingToken, count: usize) -> Vec<Level> {
    let of_lock = || {
        let notes = NOTES.lock();
        let of_lock = notes.iter().filter(|entry| entry.name == name);
        of_lock.cloned().collect::<Vec<_>>()
    };
    eventually(name, || of_lock().len() >= count);
    let notes = of_lock();
    for entry in &notes {
        let is_complete = entry.token == token.to_string() && entry.text.contains(name);
        assert!(is_complete, "{entry:?}");
    }
    notes.into_iter().map(|entry| entry.level).collect()
}

#[test]
#[ignore = "child process entry point"]
fn log_all() {
    exit_with_parent();
    log::set_logger(&Logger).expect("the first logger");
    log::set_max_level(log::LevelFilter::Trace);
    let scene = ProxiedServer::start();
    let (client, second) = (scene.client(), Duration::from_secs(1));

    let guard = client.mutex("good").lock().unwrap();
    let token = guard.fencing_token();
    guard.unlock().unwrap();
    assert_eq!(levels_of("good", token, 2), [Level::Debug; 2]);

    // A thread holds this lock for too long, and does not check it.
    let fixed = client.mutex("fixed").with_fixed_lease(second);
    let guard = fixed.lock().unwrap();
    let token = guard.fencing_token();
    levels_of("fixed", token, 2);
    assert!(guard.check().is_err() && guard.verify().is_err());
    drop(guard);
    let levels = levels_of("fixed", token, 2);
    assert_eq!(levels, [Level::Debug, Level::Warn], "the loss, once");

    let guard = client.mutex("taken").lock().unwrap();
    let token = guard.fencing_token();
    let _: i64 = scene.query("DEL taken");
    drop(guard);
    assert_eq!(levels_of("taken", token, 2), [Level::Debug, Level::Warn]);

    let loading = Action::ReplaceReply(b"-LOADING soon\r\n".to_vec());
    let is_renewal = |c: &Request| c.runs_on("renew", "renewed");
    scene.proxy.rule(is_renewal, loading, Times::Once);
    let guard = client.mutex("renewed").with_ttl(6 * second).lock().unwrap();
    let token = guard.fencing_token();
    assert_eq!(levels_of("renewed", token, 2), [Level::Debug, Level::Warn]);

    let url = scene.proxy.url().replace("//", "//:s3cret@");
    assert!(Client::open(&url).unwrap().mutex("job").lock().is_err());
    let all = format!("{:?}", NOTES.lock());
    assert!(!all.contains("s3cret"), "{all}");
    send_line("done");
}

#[test]
fn lock_events_and_failures_are_logged_with_name_and_token() {
    let mut child = Child::builder(log_all).spawn();
    child.wait_for("done", secs(120));
    assert!(child.wait(TIMEOUT).is_some_and(|status| status.success()));
}
