//! A completion that is sent again after later runs have pushed it out of the job's history.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use rstest::rstest;
use test_support::prelude::*;

/// This many later attempts evict one from the history.
const LATER_ATTEMPTS: u32 = 21;
const HOUR: Duration = secs(3600);

/// Completes `job`, applies `fault` to that request, and calls `between` before the server gets the
/// next copy. Returns `None` if there was no such copy.
fn complete_twice(
    servers: &impl Topology,
    fault: Action,
    between: impl Fn() + Send + Sync + 'static,
) -> Option<leasehold::Result<()>> {
    let builder = servers.builder().ttl(HOUR).io_timeout(TIMEOUT);
    let (client, now) = (builder.build().unwrap(), SystemTime::now());
    let job = client.job("job").for_occurrence(now - HOUR, now + HOUR);
    let run = job.begin(TIMEOUT).unwrap().unwrap();

    // A request is offered to the second rule only once the first has been used up.
    let first = servers.proxy().once(is_release, fault);
    let is_due = AtomicBool::new(true);
    let is_copy = move |request: &Request| {
        if is_release(request) && is_due.swap(false, Ordering::SeqCst) {
            between();
        }
        is_release(request)
    };
    let copy = servers.proxy().once(is_copy, Action::DelayReply(ms(0)));
    let result = run.complete();
    assert_eq!(first.hits(), 1);
    (copy.hits() == 1).then_some(result)
}

/// The server could refuse a second copy, although it has recorded the first.
#[rstest]
#[case::sentinel(Sentinel::start())]
#[ignore = "long level"]
#[case::cluster(Cluster::start())]
fn completion_is_not_sent_again_after_a_stall(#[case] servers: impl Topology) -> TestResult {
    let client = servers.builder().ttl(HOUR).io_timeout(TIMEOUT).build()?;
    let run = client.job("job").begin(TIMEOUT)?.unwrap();
    servers
        .proxy()
        .once(is_release, Action::DelayReply(secs(2)));
    run.complete()?;
    assert_eq!(servers.proxy().count(is_release), 1);
    Ok(())
}

#[test]
fn retry_after_a_lost_reply_recognizes_the_stored_completion() -> TestResult {
    let (server, now) = (Standalone::start(), SystemTime::now());
    let later = server.direct_client().job("job");
    let later = later.for_occurrence(now, now + HOUR);
    let result = complete_twice(&server, Action::DisconnectBeforeReply, move || {
        for _ in 0..LATER_ATTEMPTS {
            later.begin(TIMEOUT).unwrap().unwrap().fail(1).unwrap();
        }
    });
    Ok(result.expect("the completion is retried")?)
}
