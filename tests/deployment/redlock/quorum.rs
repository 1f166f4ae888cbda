//! Each operation goes by what a quorum says: a minority neither decides nor delays it.

use leasehold::telemetry::EventKind;
use rstest::rstest;
use test_support::prelude::*;

use crate::deployment::helpers::*;

fn start_with_long_timeouts(nodes: usize) -> (RedlockFixture, Client) {
    let redlock = RedlockFixture::start(nodes);
    let client = client_with_long_timeouts(redlock.builder());
    (redlock, client)
}

#[test]
fn ping_fails_if_only_a_minority_replies() {
    let redlock = RedlockFixture::start(1);
    let urls = [&redlock.nodes[0].proxy.url(), CLOSED[0], CLOSED[1]];
    let client = client_with_long_timeouts(Client::builder().redlock(urls));
    assert_fails(client.ping(), ErrorKind::Quorum);
}

#[test]
fn list_fails_if_only_a_minority_can_be_inspected() -> TestResult {
    let (redlock, client) = start_with_long_timeouts(3);
    let _guard = client.mutex("job").lock()?;
    super::wait_for_copies(&redlock, 3);
    for node in &redlock.nodes[1..] {
        inject(node, "inspect", Action::Reject);
    }
    assert_fails(client.list("*"), ErrorKind::Quorum);
    Ok(())
}

#[test]
fn inspect_reports_a_split_vote_as_free() -> TestResult {
    let (redlock, client) = start_with_long_timeouts(2);
    set_foreign_lock(&mut redlock.nodes[0].connection(), "job", secs(600));
    assert!(!client.mutex("job").inspect()?.is_locked());
    Ok(())
}

#[test]
fn error_of_less_than_a_quorum_is_reported_as_a_missing_quorum() {
    let (redlock, client) = start_with_long_timeouts(2);
    inject(&redlock.nodes[0], "acquire", reply_with("-OOM no memory"));
    assert_fails(probe(&client, "job"), ErrorKind::Quorum);
}

#[rstest]
#[case::quorum_refuses(reply_with("$8\r\nnot_held"), ErrorKind::Lost)]
#[case::quorum_fails(Action::Reject, ErrorKind::Quorum)]
fn extend_does_not_wait_for_the_last_node_once_it_has_failed(
    #[case] action: Action,
    #[case] kind: ErrorKind,
) -> TestResult {
    let (redlock, client) = start_with_long_timeouts(3);
    let mutex = client.mutex("job").with_options(fixed_lease(secs(60)));
    let guard = mutex.lock()?;
    inject(&redlock.nodes[0], "renew", action.clone());
    inject(&redlock.nodes[1], "renew", action);
    let withheld = inject(&redlock.nodes[2], "renew", Action::WithholdReply);
    let lease = guard.lease().clone();
    let call = thread::spawn(move || lease.extend(secs(60)));
    eventually("the call fails", || call.is_finished());
    assert_fails(join_thread(call), kind);
    withheld.remove();
    Ok(())
}

/// One node confirms the release, one has never had the vote, and `fault` hits the third.
#[rstest]
#[case::failed_node(Action::Reject, None)]
#[case::lost_reply(Action::DisconnectBeforeReply, Some(ErrorKind::Indeterminate))]
fn release_that_reaches_a_quorum_is_confirmed_unless_it_is_ambiguous(
    #[case] fault: Action,
    #[case] failure: Option<ErrorKind>,
) -> TestResult {
    let redlock = RedlockFixture::start(3);
    let (sender, failures) = crossbeam_channel::unbounded();
    let builder = redlock.builder().observer(move |event| {
        let _ = match event.kind() {
            EventKind::Released { .. } => sender.send(None),
            EventKind::ReleaseFailed { error, .. } => sender.send(Some(error.kind())),
            _ => Ok(()),
        };
    });
    set_foreign_lock(&mut redlock.nodes[1].connection(), "job", secs(600));
    let guard = client_with_long_timeouts(builder).mutex("job").lock()?;
    let fault = inject_once(&redlock.nodes[2], "release", fault);
    guard.unlock()?;
    assert_eq!(failures.recv_timeout(TIMEOUT)?, failure);
    assert_eq!(fault.hits(), 1);
    Ok(())
}

#[test]
fn lock_any_needs_a_quorum_to_skip_the_gate() -> TestResult {
    let (redlock, client) = start_with_long_timeouts(3);
    let set = client.multi_mutex(["a", "b"]);
    let node = &redlock.nodes[0];
    // The reply that completes the quorum is awaited for longer than an optional one.
    inject_once(&redlock.nodes[1], "inspect", Action::DelayReply(ms(200)));
    inject(&redlock.nodes[2], "inspect", Action::Reject);
    set.lock_any()?.unlock()?;
    assert!(client.flush(TIMEOUT));
    let gate = String::from_utf8(node.last_request("inspect").keys()[0].clone())?;
    assert_eq!(node.proxy.count(runs_on("acquire", &gate)), 0);

    set_foreign_lock(&mut redlock.nodes[1].connection(), &gate, secs(600));
    set.lock_any()?.unlock()?;
    assert!(node.proxy.count(runs_on("acquire", &gate)) > 0);
    Ok(())
}

#[test]
fn lock_any_fails_if_a_quorum_denies_access_to_the_gate() {
    let (redlock, client) = start_with_long_timeouts(3);
    for node in &redlock.nodes[1..] {
        inject(node, "inspect", reply_with("-NOPERM no access"));
    }
    let set = client.multi_mutex(["a", "b"]);
    assert_fails(set.lock_any(), ErrorKind::AccessDenied);
}
