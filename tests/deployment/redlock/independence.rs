//! One server must not vote more than once.

use leasehold::inspect::Severity;
use rstest::rstest;
use test_support::prelude::*;

use crate::deployment::helpers::*;

#[rstest]
#[case::databases("redis://host/0", "redis://host/1")]
#[case::default_port("redis://host/0", "redis://host:6379/1")]
#[case::letter_case("redis://host/0", "redis://HOST/1")]
#[case::credentials("redis://a:s3cret@host/0", "redis://b:s3cret@host/1")]
#[case::unix_socket("unix:///run/redis.sock?db=0", "unix:///run/redis.sock?db=1")]
fn one_address_with_several_databases_is_rejected(#[case] first: &str, #[case] second: &str) {
    let builder = Client::builder().redlock([first, "redis://other/", second]);
    assert_contains(assert_invalid(builder), "listed twice");
}

#[test]
fn doctor_reports_one_server_behind_two_addresses() -> TestResult {
    let redlock = RedlockFixture::start(3);
    let duplicates = |client: Client| {
        let mut findings = client.doctor().unwrap();
        findings.retain(|finding| finding.message.contains("run_id"));
        Vec::from_iter(findings.iter().map(|finding| finding.severity))
    };
    assert_eq!(duplicates(redlock.client()), []);

    let [first, second, _] = &redlock.nodes[..] else {
        unreachable!()
    };
    let alias = format!("redis://127.0.0.1:{}/1", first.server.port());
    let builder = Client::builder().redlock([first.proxy.url(), second.proxy.url(), alias]);
    assert_eq!(duplicates(builder.build()?), [Severity::Unsafe]);
    Ok(())
}
