//! Routine maintenance and bad replicas, with stock servers and clients that have only an address.
//!
//! Unlike the soak runs, these tests excuse nothing. No confirmed write may be lost, no lock may
//! have two holders, look busy while it is free or stay locked after its release, and no call may
//! fail. The one exception is a commit during a failover, which may be indeterminate.
//! Behind one address, no new process runs between a promotion and the switch of the address, which
//! is a documented limit.
//!
//! `LEASEHOLD_UPGRADES` sets the number of rolling upgrades in each `serial_` test.

mod events;
mod records;
mod runbook;
mod servers;
mod traffic;
mod user;
mod versions;

use std::env;

use rstest::rstest;
use test_support::prelude::*;

use self::events::Event::{self, *};
use self::servers::Servers;
use self::servers::Topology::{self, Cluster, OneAddress, Sentinel};
use self::traffic::Traffic;
use self::user::shared_list;

fn assert_unharmed(topology: Topology, replicas: usize, events: &[Event]) {
    let servers = Servers::start(topology, replicas);
    let spec = servers.spec();
    let records = Traffic::during(&servers, |traffic| {
        for event in events {
            event.apply(&servers, traffic);
        }
    });
    let client = client_with_long_timeouts(builder_from_spec(&spec));
    let value = shared_list(&client).get().unwrap();
    let has_failed_over = events.iter().any(|event| event.fails_over());
    records.assert_valid(&servers.primary().server, &value, has_failed_over);
}

/// Runs `events` on every topology, with one replica and with two.
fn assert_unharmed_everywhere(events: &[Event]) {
    let deployments = [Sentinel, Cluster, OneAddress(Info::Listed)].map(|it| [(it, 1), (it, 2)]);
    for_each(deployments.concat(), |(topology, replicas)| {
        assert_unharmed(topology, replicas, events);
    });
}

#[rstest]
#[ignore = "long level"]
fn event_harms_nobody(
    #[values(Sentinel, Cluster, OneAddress(Info::Listed))] topology: Topology,
    #[values(
        PlannedFailover,
        RollingUpgrade(3000),
        ReplicaIsBusy,
        ReplicaDies,
        ReplicaFreezes,
        ReplicaLags,
        ReplicaResynchronizes,
        ReplicaIsListedTwice
    )]
    event: Event,
) {
    assert_unharmed(topology, 2, &[event]);
}

#[rstest]
#[ignore = "long level"]
fn event_harms_nobody_without_a_list_of_replicas(
    #[values(Info::Hidden, Info::Placeholder, Info::Denied)] info: Info,
    #[values(PlannedFailover, RollingUpgrade(3000))] event: Event,
) {
    assert_unharmed(OneAddress(info), 2, &[event]);
}

#[rstest]
#[ignore = "long level"]
fn old_primary_that_stays_writable_harms_nobody(#[values(1, 5)] delay: u64) {
    assert_unharmed(OneAddress(Info::Listed), 1, &[SwitchAfter(delay)]);
}

#[test]
#[ignore = "takes minutes"]
fn serial_alone_rolling_upgrades_harm_nobody() {
    let count = env::var("LEASEHOLD_UPGRADES")
        .map_or(3, |text| text.parse().expect("invalid LEASEHOLD_UPGRADES"));
    // A server returns during the pause that it causes, just as that ends, and long after.
    let upgrades = [2000, 3200, 8000].map(RollingUpgrade).into_iter().cycle();
    assert_unharmed_everywhere(&upgrades.take(count).collect::<Vec<_>>());
}

#[test]
#[ignore = "takes a minute"]
fn serial_alone_failing_over_and_back_harms_nobody() {
    assert_unharmed_everywhere(&[PlannedFailover; 2]);
}
