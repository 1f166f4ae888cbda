use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

use leasehold::testing::{Server, lose, suspend};
use leasehold::{Client, ErrorKind, LockState, Predecessor};
use test_support::prelude::*;

#[test]
fn one_of_many_callers_does_the_job() {
    let server = Server::start().unwrap();
    let runs = AtomicU32::new(0);
    thread::scope(|scope| {
        for _ in 0..10 {
            scope.spawn(|| {
                if let Some(run) = server.client().once("report").begin().unwrap() {
                    runs.fetch_add(1, Ordering::SeqCst);
                    run.complete_with("done").unwrap();
                }
            });
        }
    });
    assert_eq!(runs.into_inner(), 1);
    let once = server.client().once("report");
    assert_eq!(once.get().unwrap().unwrap().value(), b"done");
    assert!(once.begin().unwrap().is_none());
    eventually("nobody waits", || once.inspect().unwrap().waiter_count == 0);
}

#[test]
fn next_caller_does_a_job_that_failed() {
    let server = Server::start().unwrap();
    let once = server.client().once("report");
    drop(once.begin().unwrap().expect("the job is open"));
    assert!(!once.is_completed().unwrap());
    let run = once.begin().unwrap().expect("the job is open");
    assert_eq!(*run.predecessor(), Predecessor::Clean);
    lose(&run);
    assert!(run.complete().unwrap_err().is_lost());
    let run = once.begin().unwrap().expect("nothing is remembered");
    assert!(matches!(run.predecessor(), Predecessor::Abandoned { .. }));
    run.complete().unwrap();
    assert!(once.try_begin().unwrap().is_none());
}

#[test]
fn completion_can_be_forgotten() {
    let server = Server::start().unwrap();
    let once = server.client().once("report");
    let run = once.begin().unwrap().expect("the job is open");
    assert!(!once.forget().unwrap(), "the job is not completed");
    run.complete().unwrap();
    assert!(once.forget().unwrap());
    assert!(once.begin().unwrap().is_some());
}

#[test]
fn retention_counts_from_the_completion() {
    let server = Server::start().unwrap();
    let client = server.client();
    let hour = Duration::from_secs(3600);
    let once = client
        .once("report")
        .with_ttl(3 * hour)
        .with_retention(hour);
    let run = once.begin().unwrap().expect("the job is open");
    suspend(&client, hour - Duration::from_secs(2));
    run.complete().unwrap();
    assert!(once.is_completed().unwrap());
    assert!(once.get().unwrap().unwrap().expires_in() > hour / 2);
}

#[test]
fn mutex_of_the_same_name_is_another_lock() {
    let server = Server::start().unwrap();
    let client = server.client();
    let _guard = client.mutex("report").lock().unwrap();
    let run = client.once("report").try_begin().unwrap();
    run.expect("the job is open").complete().unwrap();
    let info = client.mutex("report").inspect().unwrap();
    assert_eq!(info.state, LockState::Held);
}

#[test]
fn result_may_have_a_mebibyte_of_any_bytes() {
    let server = Server::start().unwrap();
    let once = server.client().once("report");
    let most: Vec<u8> = (0..1 << 20).map(|n| n as u8).collect();
    let run = once.begin().unwrap().expect("the job is open");
    let more = [&most[..], b"!"].concat();
    let error = run.complete_with(more).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidOptions);
    let run = once.begin().unwrap().expect("nothing is remembered");
    run.complete_with(&most).unwrap();
    assert_eq!(once.get().unwrap().unwrap().value(), most);
}

#[test]
fn quorum_has_no_once() {
    let server = Server::start().unwrap();
    let client = Client::builder().redlock([server.url()]).build().unwrap();
    let error = client.once("report").begin().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported);
}
