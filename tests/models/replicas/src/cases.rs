//! Single orders of events. No limit excuses a loss here.

use crate::plan::Event::{self, *};
use crate::plan::Info::{self, *};
use crate::plan::Topology::{self, *};
use crate::plan::{Failover, INFOS, Plan};
use crate::run::{Report, run};
use crate::{Ms, NEVER};

const TOPOLOGIES: [Topology; 3] = [Sentinel, Cluster, Address];

/// A replica returns, and catches up at once.
fn back(replica: usize) -> Event {
    Attach(replica, 0, 0)
}

/// Promotes `replica` as soon after `earliest` as it is in sync.
fn promoting(replica: usize, earliest: Ms, events: &[(Ms, Event)], plan: Plan) -> Plan {
    Plan {
        events: events.into(),
        failovers: vec![Failover::planned(earliest, replica)],
        end: earliest + 20_000,
        ..plan
    }
}

fn enduring(duration: Ms, events: &[(Ms, Event)], plan: Plan) -> Report {
    run(Plan {
        events: events.into(),
        end: duration,
        ..plan
    })
}

#[track_caller]
fn assert_loses_nothing(plan: Plan) {
    let report = run(plan);
    assert_eq!(report.log.promotions.len(), 1, "{:?}", report.plan);
    let lost = report.lost(&report.log.promotions[0]);
    assert!(lost.is_empty(), "{lost:?} in {:?}", report.plan);
    assert!(report.has_recovered(), "{:?}", report.plan);
}

/// The pause for a replica that restarts can end just before it is back, or just after.
#[test]
fn replica_is_promoted_as_soon_as_it_has_restarted() {
    for topology in TOPOLOGIES {
        for returns_at in (6000..9000).step_by(20) {
            let plan = Plan {
                rtt: 80,
                periods: vec![20, 150],
                ..Plan::quiet(Listed, topology, 1)
            };
            let events = [(4000, Detach(1)), (returns_at, back(1))];
            assert_loses_nothing(promoting(1, returns_at, &events, plan));
        }
    }
}

#[test]
fn replica_joins_and_is_promoted_while_the_client_is_idle() {
    for info in [Listed, Placeholder, Hidden] {
        for replicas in [0, 1] {
            let plan = Plan {
                periods: vec![50; 3],
                idle: (3000, 7010),
                ..Plan::quiet(info, StaysWritable, replicas)
            };
            let newcomer = replicas + 1;
            assert_loses_nothing(promoting(newcomer, 7000, &[(4000, back(newcomer))], plan));
        }
    }
}

#[test]
fn client_follows_although_the_old_primary_stays_writable() {
    for info in INFOS {
        assert_loses_nothing(promoting(1, 5000, &[], Plan::quiet(info, StaysWritable, 1)));
    }
}

#[test]
fn busy_client_follows_a_late_switch_within_two_seconds() {
    for info in INFOS {
        for delay in [1000, 5000, 30_000, 55_000] {
            let mut plan = promoting(1, 5000, &[], Plan::quiet(info, StaysWritable, 1));
            plan.failovers[0].delay = delay;
            plan.end += delay;
            let report = run(plan);
            let promoted = &report.log.promotions[0];
            let last_loss = report.lost(promoted).into_iter().max();
            assert!(last_loss < Some(promoted.known_at() + 2000), "{info:?}");
            assert!(report.has_recovered(), "{info:?} {delay}");
        }
    }
}

#[test]
fn replica_is_awaited_again_although_a_connection_was_cut_during_its_absence() {
    for info in INFOS {
        let plan = Plan {
            idle: (7500, 75_000),
            ..Plan::quiet(info, Address, 1)
        };
        let events = [(4000, Freeze(1)), (11_000, Cut), (14_000, Thaw(1))];
        assert_loses_nothing(promoting(1, 80_000, &events, plan));
    }
}

#[test]
fn client_starts_while_a_replica_with_a_placeholder_restarts() {
    let events = [(1500, Detach(1)), (3500, back(1))];
    let plan = Plan::quiet(Placeholder, Address, 1);
    assert_loses_nothing(promoting(1, 10_000, &events, plan));
}

#[test]
fn other_replica_does_not_answer_for_the_promoted_one() {
    for topology in TOPOLOGIES {
        for recovers_at in (9000..12_000).step_by(50) {
            for (fault, cure) in [(Detach(2), back(2)), (Freeze(2), Thaw(2))] {
                let events = [(4000, fault), (recovers_at, cure)];
                let plan = Plan::quiet(Listed, topology, 2);
                assert_loses_nothing(promoting(1, 10_000, &events, plan));
            }
        }
    }
}

#[test]
fn replica_that_froze_before_the_client_began_does_not_answer_either() {
    let plan = Plan {
        start: 6000,
        ..Plan::quiet(Listed, Address, 2)
    };
    let events = [(0, Freeze(2)), (10_010, Thaw(2))];
    assert_loses_nothing(promoting(1, 10_000, &events, plan));
}

/// During a backoff, it would acknowledge writes that the slower replica lacks.
#[test]
fn replica_that_keeps_falling_behind_does_not_answer_for_a_steady_one() {
    let mut plan = Plan::quiet(Listed, Address, 2);
    plan.lags[1] = 100;
    let events = [
        (4000, Freeze(2)),
        (9000, Thaw(2)),
        (12_000, Freeze(2)),
        (17_000, Thaw(2)),
    ];
    assert_loses_nothing(promoting(1, 20_000, &events, plan));
}

#[test]
fn replicas_that_restart_in_turn_are_awaited_again() {
    for topology in TOPOLOGIES {
        // A replica that shuts down stays connected while it saves.
        let restart = |at, replica| {
            [
                (at, Freeze(replica)),
                (at + 1000, Detach(replica)),
                (at + 5000, back(replica)),
            ]
        };
        let events = [restart(4000, 1), restart(10_000, 2)].concat();
        let report = enduring(17_000, &events, Plan::quiet(Listed, topology, 2));
        assert!(report.has_recovered(), "{topology:?}");
    }
}

#[test]
fn replica_that_catches_up_during_the_hold_is_never_left_behind() {
    for topology in TOPOLOGIES {
        let stall = |at| [(at, Freeze(1)), (at + 2000, Thaw(1))];
        let events = [stall(4000), stall(8000), stall(12_000)].concat();
        let report = enduring(15_000, &events, Plan::quiet(Listed, topology, 1));
        assert!(report.has_recovered(), "{topology:?}");
        assert!(report.pauses().iter().all(|&pause| pause < 2300));
    }
}

/// It has answered none of that hold's probes, but only because it was not there yet.
#[test]
fn replica_that_joins_during_a_hold_is_not_left_behind() {
    for end in (6000..8000).step_by(100) {
        let mut plan = Plan::quiet(Listed, Address, 1);
        plan.lags[2] = 300;
        let report = enduring(end, &[(4000, Backup(500)), (5500, back(2))], plan);
        assert_eq!(report.expected, Some(2), "{end}");
    }
}

/// Every write needs an inquiry here, because both replicas miss its own `WAIT`. The threads are out
/// of step, so the next inquiry is always due when one ends.
#[test]
fn inquiries_do_not_keep_a_replica_from_being_awaited_again() {
    for info in INFOS {
        let plan = Plan {
            lags: [0, 200, 300, 0],
            periods: (10..400).step_by(30).collect(),
            ..Plan::quiet(info, Address, 2)
        };
        let report = enduring(25_000, &[(4000, Freeze(2)), (15_000, Thaw(2))], plan);
        assert!(report.has_recovered(), "{info:?}");
    }
}

#[test]
fn flapping_replica_causes_two_pauses_a_minute() {
    let flap = |n: Ms| [(4000 + 8000 * n, Freeze(1)), (9000 + 8000 * n, Thaw(1))];
    let events: Vec<_> = (0..7).flat_map(flap).collect();
    let report = enduring(60_000, &events, Plan::quiet(Listed, Sentinel, 1));
    assert_eq!(report.pauses().len(), 2);
}

#[test]
fn replica_that_never_finishes_its_sync_stops_pausing_the_client() {
    let attempt = |n: Ms| {
        [
            (n * 3000, Attach(2, NEVER, 0)),
            (n * 3000 + 1500, Detach(2)),
        ]
    };
    let events: Vec<_> = (1..40).flat_map(attempt).collect();
    let report = enduring(120_000, &events, Plan::quiet(Listed, Address, 1));
    assert_eq!((report.pauses().len(), report.failures()), (8, 0));
}

#[test]
fn idle_client_stops_probing_for_a_replica_that_has_gone() {
    for topology in TOPOLOGIES {
        let surveys_within = |duration| {
            let plan = Plan {
                idle: (8000, NEVER),
                ..Plan::quiet(Listed, topology, 1)
            };
            enduring(duration, &[(4000, Detach(1))], plan).surveys
        };
        assert_eq!(surveys_within(70_000), surveys_within(120_000));
    }
}

fn longest_call(report: &Report) -> Ms {
    let writes = report.writes.iter();
    writes.map(|it| it.ended_at - it.began_at).max().unwrap()
}

fn backup(info: Info, topology: Topology, replicas: usize) -> Report {
    let plan = Plan::quiet(info, topology, replicas);
    let report = enduring(12_000, &[(4000, Backup(2000))], plan);
    assert_eq!(report.failures(), 0);
    report
}

#[test]
fn backup_pauses_nobody_where_replicas_are_announced() {
    for topology in [Sentinel, Cluster] {
        for replicas in 0..=2 {
            let report = backup(Listed, topology, replicas);
            assert!(longest_call(&report) <= 10 * report.plan.rtt);
            assert_eq!(report.explained_pauses, 0);
        }
    }
}

#[test]
fn backup_behind_one_address_costs_one_short_pause_with_a_reason() {
    for info in [Listed, Placeholder, Hidden] {
        for replicas in 0..=2 {
            let report = backup(info, Address, replicas);
            assert!(longest_call(&report) <= 2500, "{info:?} {replicas}");
            assert_eq!((report.pauses().len(), report.explained_pauses), (1, 1));
        }
    }
}

#[test]
fn blip_fails_no_write_while_the_sentinels_are_down() {
    for duration in [10, 500, 1500, 2500] {
        let events = [
            (3000, SentinelsDie),
            (4000, Detach(1)),
            (4000 + duration, back(1)),
        ];
        let report = enduring(12_000, &events, Plan::quiet(Listed, Sentinel, 1));
        assert_eq!(report.failures(), 0, "{duration}");
        assert!(longest_call(&report) <= duration + 500, "{duration}");
    }
}

#[test]
fn first_replica_is_not_promoted_unnoticed_while_the_sentinels_are_out_of_reach() {
    let plan = Plan {
        idle: (3000, 20_000),
        events: vec![(3000, SentinelsDie), (4000, back(1))],
        failovers: vec![Failover::planned(18_000, 1)],
        end: 30_000,
        ..Plan::quiet(Listed, Sentinel, 0)
    };
    let report = run(plan);
    assert!(report.lost(&report.log.promotions[0]).is_empty());
}

#[test]
fn healthy_client_makes_one_survey_a_second() {
    for topology in TOPOLOGIES {
        for replicas in 0..=2 {
            let plan = Plan {
                periods: vec![10; 3],
                ..Plan::quiet(Listed, topology, replicas)
            };
            let seconds = 20;
            let threads = plan.periods.len() as u32;
            let report = enduring(plan.start + seconds * 1000, &[], plan);
            assert!(report.surveys <= seconds as u32 + threads);
        }
    }
}
