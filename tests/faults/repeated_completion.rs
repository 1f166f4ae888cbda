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

fn complete_during_a_stall<T: Topology>() -> Option<leasehold::Result<()>> {
    let servers = T::start();
    let job = servers.direct_client().job("job");
    complete_twice(&servers, Action::DelayReply(secs(1)), move || {
        for _ in 0..LATER_ATTEMPTS {
            job.forget().unwrap();
            job.begin(TIMEOUT).unwrap().unwrap().complete().unwrap();
        }
    })
}

#[rstest]
#[case::sentinel(complete_during_a_stall::<Sentinel>)]
#[case::cluster(complete_during_a_stall::<Cluster>)]
fn first_confirmation_stands_if_the_primary_is_unchanged(
    #[case] round: fn() -> Option<leasehold::Result<()>>,
) -> TestResult {
    Ok(repeat_if_missed("the delay counts as a stall", round)?)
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
