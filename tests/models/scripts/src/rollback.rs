//! Only the head of a queue polls for the end of a lease or a cooldown. These tests need the
//! virtual clock, because they take place within a second of that end.

use crate::server::Server;

const KEYS: &[&str] = &["lock", "record", "waiters", "queue", "wake", "marker"];

/// Lets the head of two waiters give up with `left_ms` of a lease or of its cooldown to go.
/// Returns whether the other waiter is notified.
fn is_new_head_notified(kind: &str, is_cooldown: bool, left_ms: i64) -> bool {
    let server = Server::new();
    let (share, keys) = match kind {
        "permits" => ("1/1:", &KEYS[..4]),
        "mutex" => ("", &KEYS[..5]),
        _ => ("", KEYS),
    };
    let run = |script: &str, args: &str| {
        let args = format!("{share}{args}");
        let args: Vec<_> = args.split(',').map(String::from).collect();
        let reply = server.eval_on(&format!("{kind}/{script}"), keys, &args);
        reply.unwrap().status().unwrap().to_owned()
    };
    let acquire = |owner: &str| {
        server.redis().elapsed_ms += 1;
        // Redlock has a restart quarantine, and numbers its attempts.
        let rest = if kind == "redlock" { ",9000,1" } else { "" };
        run("acquire", &format!("{owner},2000,me,channel=c{rest}"))
    };
    let end_quarantine = server.eval_on("mutex/end_quarantine", &["marker"], &[]);
    end_quarantine.unwrap();

    assert_eq!(acquire("a"), "granted");
    let end_ms = server.redis().elapsed_ms + 2000;
    if is_cooldown {
        let token = if kind == "redlock" {
            ",1890000000000000"
        } else {
            ""
        };
        assert_eq!(run("release", &format!("a,none,2000{token}")), "held");
    }
    assert_eq!([acquire("b"), acquire("c")], ["busy"; 2]);

    server.redis().elapsed_ms = end_ms - left_ms;
    server.redis().published.clear();
    assert_eq!(run("rollback", "b"), "not_held");
    let notification = ("c".into(), format!("{share}c"));
    server.redis().published.contains(&notification)
}

#[test]
fn new_head_is_notified_if_the_lock_frees_up_before_its_next_poll() {
    for kind in ["mutex", "redlock", "permits"] {
        assert!(is_new_head_notified(kind, true, 100), "{kind}: cooldown");
        assert!(is_new_head_notified(kind, false, 100), "{kind}: lease");
        assert!(!is_new_head_notified(kind, false, 1500), "{kind}");
    }
}
