//! A node that may have lost data grants no lock until all earlier leases have expired.

use rstest::rstest;
use test_support::prelude::*;

use crate::helpers::*;

const MARKER: &str = "leasehold:lh:boot";

fn backdate_marker(node: &ProxiedServer, by: Duration) -> TestResult {
    eventually("the node has a marker", || node.exists(MARKER));
    let marker: String = node.query(&format!("GET {MARKER}"));
    let since = marker.split([' ', '=']).nth(1).unwrap().parse::<u128>()? - by.as_millis();
    node.query::<()>(&format!("SETRANGE {MARKER} 0 since={since}"));
    Ok(())
}

#[test]
fn new_nodes_vote_once_the_quarantine_expires() -> TestResult {
    let redlock = RedlockFixture::quarantined(3);
    let client = redlock.client();
    let error = assert_fails(probe(&client, "job"), ErrorKind::Quorum);
    assert!(error.nodes().len() >= 2, "{error:?}");
    assert_contains(error, "quarantine for 120s");
    for node in &redlock.nodes {
        backdate_marker(node, secs(100))?;
    }
    for node in &redlock.nodes[..2] {
        let error = assert_fails(probe(&client, "job"), ErrorKind::Quorum).to_string();
        let reports = |remaining| error.contains(&format!("quarantine for {remaining}s"));
        assert!((1..=20).any(reports), "{error}");
        backdate_marker(node, secs(20))?;
    }
    Ok(probe(&client, "job")?)
}

#[rstest]
#[case::flush(false, |server: &Server| server.query("FLUSHALL"))]
#[case::restart(false, |server: &Server| server.restart().unwrap())]
#[case::stale_snapshot(true, |server: &Server| server.restart().unwrap())]
fn node_that_lost_data_does_not_vote(#[case] save: bool, #[case] wipe: fn(&Server)) -> TestResult {
    let directory = tempfile::tempdir()?;
    let node = ProxiedServer::with_args(["--dir", directory.path().to_str().unwrap()]);
    let mut redlock = RedlockFixture::quarantined(2);
    redlock.nodes.push(node);
    let node = &redlock.nodes[2];
    redlock.client().end_quarantine()?;
    if save {
        node.query::<()>("SAVE");
    }
    redlock.set_partitioned(0, true);
    let guard = redlock.client().mutex("job").lock()?;
    wipe(&node.server);
    assert_eq!((node.exists(MARKER), node.exists("job")), (save, false));
    redlock.set_partitioned(0, false);

    // Without the quarantine, nodes 0 and 2 would grant the lock a second time. A new client has no
    // stale connection that would keep node 2 from voting anyway.
    let error = probe(&redlock.client(), "job").unwrap_err();
    assert!(error.is_busy() || format!("{error:?}").contains("quarantine"));
    let kind = guard.unlock().unwrap_err().kind();
    assert!(matches!(kind, ErrorKind::Lost | ErrorKind::Indeterminate));
    Ok(())
}

#[test]
fn standalone_server_can_opt_in() -> TestResult {
    let node = ProxiedServer::start();
    let builder = node.builder().ttl(secs(3)).restart_quarantine(true);
    let (client, other) = (builder.clone().build()?, builder.build()?);
    assert_fails(probe(&client, "job"), ErrorKind::Unavailable);
    client.end_quarantine()?;
    let guard = client.mutex("job").lock()?.into_sendable();
    node.server.restart()?;
    for kind in LockType::ALL {
        let error = assert_fails(kind.of(&other, "job").try_lock(), ErrorKind::Unavailable);
        assert_contains(error.hint().unwrap(), "never end the quarantine");
    }
    wait_until_ended(guard.lease());
    Ok(())
}

#[test]
fn denied_attempt_to_end_the_quarantine_does_not_start_one() -> TestResult {
    let redlock = RedlockFixture::start(1);
    let node = &redlock.nodes[0];
    node.query::<()>("ACL SETUSER app on >s3cret ~* &* +@all -info");
    let url = with_credentials(&node.server.url(), "app:s3cret");
    let restricted = Client::builder().redlock([url]).build()?;
    restricted.end_quarantine().unwrap_err();
    Ok(probe(&redlock.client(), "job")?)
}
