//! Runs the guide's rolling upgrade from the oldest supported release to the newest ones.
//!
//! `.ci/run upgrade` installs those releases, and starts every server through `upgradable-server`.

use std::env;
use std::process::Command;

use redis::pipe;
use rstest::rstest;
use test_support::prelude::*;

use super::runbook;
use super::servers::Topology::{self, Cluster, Sentinel};
use super::servers::{Servers, TAG};
use super::traffic::Traffic;
use super::user::shared_list;

/// Long enough for clients to stop waiting for a replica.
const DOWNTIME: Duration = secs(3);

#[rstest]
#[case::redis("LEASEHOLD_NEW_REDIS", "redis_version")]
#[case::valkey("LEASEHOLD_NEW_VALKEY", "valkey_version")]
#[ignore = "needs the servers of `.ci/run upgrade`"]
fn serial_upgrade_from_redis_6_0_harms_nobody(
    #[case] variable: &str,
    #[case] version_field: &str,
    #[values(Sentinel, Cluster)] topology: Topology,
) -> TestResult {
    let program = env::var(variable).expect("run this test with `.ci/run upgrade`");
    let new_version = version_of(&program);
    let servers = Servers::start(topology, 2);
    for machine in servers.machines() {
        let old_version = machine.info("redis_version").unwrap();
        assert!(old_version.starts_with("6.0."), "started {old_version}");
        assert_ne!(old_version, new_version);
        machine.install(&program);
    }

    // An indeterminate commit gives up its lock, and a failover may cause one. This guard therefore
    // commits only before and after the upgrade, and `Workload::Commit` commits during it.
    let client = builder_from_spec(&servers.spec()).build()?;
    let guard = client.mutex(format!("{TAG}held")).lock()?;
    let counter = format!("{TAG}counter");
    let increment = || guard.transaction::<(u32,)>(pipe().incr(&counter, 1));
    assert_eq!(increment()?, (1,));

    let records = Traffic::during(&servers, |_| upgrade_every_machine(&servers));

    for machine in servers.machines() {
        assert_eq!(machine.info(version_field).as_ref(), Some(&new_version));
    }
    assert_eq!(increment()?, (2,));
    guard.unlock()?;
    assert!(!records.commits.is_empty());
    let value = shared_list(&client).get()?;
    records.assert_valid(&servers.primary().server, &value, true);
    Ok(())
}

fn upgrade_every_machine(servers: &Servers) {
    runbook::upgrade(servers, DOWNTIME);
    if servers.topology == Cluster {
        // The other shards have no replica to fail over to, and hold no lock. One of them is the
        // only address that a new process has, so none may start meanwhile.
        let _no_new_process = servers.switch.lock();
        for primary in &servers.voters {
            primary.restart(DOWNTIME);
        }
    }
}

fn version_of(program: &str) -> String {
    let output = Command::new(program).arg("--version").output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let version = text.split(' ').find_map(|word| word.strip_prefix("v="));
    version.expect("the server prints its version").to_owned()
}
