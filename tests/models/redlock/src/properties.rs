//! The invariants, the searches that verify them, and their negative controls.

use stateright::{Checker, HasDiscoveries, Model, Property};

use crate::client;
use crate::model::{CLIENTS, Config, Request, Safeguard};
use crate::node::{Quarantine, Reply};
use crate::state::{Phase, State, client_of};

const MUTUAL_EXCLUSION: &str = "at most one client holds the lock";
const MONOTONIC_TOKENS: &str = "fencing tokens are strictly increasing";
const NO_ORPHANS: &str = "every abandoned lock has a pending release";

// Witnesses, which show that a search reached the states that it is meant to cover.
const ONE_ROUND: &str = "a successor acquires the lock in one round";
const TWO_ROUNDS: &str = "a successor acquires the lock in two rounds";
const SECOND_ATTEMPT: &str = "a successor acquires the lock on its second attempt";
const EXTENDED: &str = "a renewal extends a lease";
const REJOINED: &str = "a node grants the lock after its quarantine";
const STALE_LOCK: &str = "a restart restores a stale lock";
const RENEWED_LOST_GRANT: &str = "a renewal counts a node whose grant was lost";
const LATE_ROLLBACK: &str = "a client holds the lock while an earlier attempt awaits its cleanup";

const BASE: Config = Config {
    disabled: None,
    ticks: 2,
    attempts: [1, 1],
    renewals: [0, 0],
    lost_grants: 0,
    data_losses: 0,
    snapshots: false,
};
const DATA_LOSS: Config = Config {
    ticks: 4,
    renewals: [1, 1],
    data_losses: 1,
    ..BASE
};
const RESTORE: Config = Config {
    renewals: [1, 0],
    data_losses: 1,
    snapshots: true,
    ..BASE
};
const RETRY: Config = Config {
    ticks: 0,
    attempts: [2, 1],
    ..BASE
};
const LOST_GRANTS: Config = Config {
    renewals: [1, 1],
    lost_grants: 2,
    ..BASE
};

pub(crate) fn all() -> Vec<Property<Config>> {
    vec![
        Property::always(MUTUAL_EXCLUSION, |_, state| holders(state).count() <= 1),
        Property::always(MONOTONIC_TOKENS, |_, state: &State| !state.token_regressed),
        Property::always(NO_ORPHANS, |_, state: &State| {
            state.nodes.iter().all(|node| {
                node.owner().is_none_or(|owner| {
                    state.is_active(owner) || state.is_in_flight(node, owner, Request::Release)
                })
            })
        }),
        Property::sometimes(ONE_ROUND, |_, state| {
            successors(state).any(|id| !state.sent_raise(state.owner(id)))
        }),
        Property::sometimes(TWO_ROUNDS, |_, state| {
            successors(state).any(|id| state.sent_raise(state.owner(id)))
        }),
        Property::sometimes(SECOND_ATTEMPT, |_, state| {
            successors(state).any(|id| state.clients[id].attempts > 1)
        }),
        Property::sometimes(EXTENDED, |_, state| {
            holders(state).any(|id| state.clients[id].is_extended)
        }),
        Property::sometimes(REJOINED, |_, state: &State| {
            state.nodes.iter().any(|node| {
                node.data.quarantine == Quarantine::Lifted
                    && holders(state).any(|id| node.owner() == Some(state.owner(id)))
            })
        }),
        Property::sometimes(STALE_LOCK, |_, state: &State| {
            state.nodes.iter().any(|node| {
                node.data.quarantine != Quarantine::Never
                    && node.owner().is_some()
                    && holders(state).any(|id| node.owner() != Some(state.owner(id)))
            })
        }),
        Property::sometimes(RENEWED_LOST_GRANT, |_, state: &State| {
            holders(state).any(|id| {
                matches!(state.clients[id].phase, Phase::Renewing { .. })
                    && state.nodes.iter().any(|node| {
                        node.lost_grant_to(state.owner(id)) && node.replies[id] == Some(Reply::Ack)
                    })
            })
        }),
        Property::sometimes(LATE_ROLLBACK, |_, state: &State| {
            let mut owners = state.nodes.iter().filter_map(|node| node.owner());
            owners
                .any(|owner| !state.is_active(owner) && state.clients[client_of(owner)].is_holder())
        }),
    ]
}

fn holders(state: &State) -> impl Iterator<Item = usize> {
    (0..CLIENTS).filter(|&id| state.clients[id].is_holder())
}

/// Returns the holders that acquired the lock after the other client.
fn successors(state: &State) -> impl Iterator<Item = usize> {
    holders(state).filter(|&id| state.clients[1 - id].token > 0)
}

/// Explores every reachable state, unless it makes the discoveries in `until` first.
fn search(config: Config, until: HasDiscoveries) -> impl Checker<Config> {
    let checker = config.checker().finish_when(until);
    let checker = checker.spawn_bfs().join();
    println!("{} states: {config:?}", checker.unique_state_count());
    checker
}

#[track_caller]
fn assert_safe(config: Config, witnesses: &[&'static str]) {
    let checker = search(config, HasDiscoveries::AnyFailures);
    for invariant in [MUTUAL_EXCLUSION, MONOTONIC_TOKENS, NO_ORPHANS] {
        if let Some(path) = checker.discovery(invariant) {
            panic!("counterexample to {invariant:?}: {:?}", path.into_actions());
        }
    }
    for witness in [ONE_ROUND, TWO_ROUNDS].iter().chain(witnesses) {
        assert!(checker.discovery(witness).is_some(), "missing: {witness}");
    }
}

#[track_caller]
fn assert_requires(invariant: &'static str, safeguard: Safeguard, mut config: Config) {
    config.disabled = Some(safeguard);
    let until = HasDiscoveries::AnyOf([invariant].into());
    let Some(path) = search(config, until).discovery(invariant) else {
        panic!("no counterexample to {invariant:?} without {safeguard:?}");
    };
    println!("counterexample to {invariant:?}: {:?}", path.into_actions());
}

#[test]
fn invariants_hold_after_one_data_loss() {
    assert_safe(DATA_LOSS, &[EXTENDED, REJOINED]);
}

#[test]
fn invariants_hold_after_two_data_losses() {
    let config = Config {
        data_losses: 2,
        ..DATA_LOSS
    };
    assert_safe(config, &[REJOINED]);
}

#[test]
fn invariants_hold_after_restoring_a_stale_snapshot() {
    assert_safe(RESTORE, &[EXTENDED, STALE_LOCK]);
}

#[test]
fn invariants_hold_across_repeated_attempts() {
    let config = Config {
        disabled: client::observe_retries(),
        ..RETRY
    };
    assert_safe(config, &[SECOND_ATTEMPT, LATE_ROLLBACK]);
}

#[test]
fn invariants_hold_when_grants_are_lost() {
    let config = Config {
        disabled: client::observe_lost_grant(),
        ..LOST_GRANTS
    };
    assert_safe(config, &[EXTENDED, RENEWED_LOST_GRANT]);
}

#[test]
fn mutual_exclusion_requires_deferring_the_rollback_of_a_lost_grant() {
    let config = Config {
        renewals: [1, 0],
        lost_grants: 1,
        ..BASE
    };
    assert_requires(MUTUAL_EXCLUSION, Safeguard::DeferredRollback, config);
}

#[test]
fn mutual_exclusion_requires_a_fresh_owner_id_after_a_rollback() {
    assert_requires(MUTUAL_EXCLUSION, Safeguard::FreshOwnerId, RETRY);
}

#[test]
fn mutual_exclusion_requires_the_quarantine() {
    assert_requires(MUTUAL_EXCLUSION, Safeguard::Quarantine, DATA_LOSS);
    assert_requires(MUTUAL_EXCLUSION, Safeguard::QuarantineAfterRestore, RESTORE);
}

#[test]
fn monotonic_tokens_require_the_second_round() {
    assert_requires(MONOTONIC_TOKENS, Safeguard::Raise, BASE);
    assert_requires(MONOTONIC_TOKENS, Safeguard::RaiseChecksOwner, BASE);
    assert_requires(MONOTONIC_TOKENS, Safeguard::RaiseNeverLowers, RETRY);
}

#[test]
fn monotonic_tokens_require_the_clock_after_data_loss() {
    assert_requires(MONOTONIC_TOKENS, Safeguard::ClockBasedTokens, DATA_LOSS);
}

#[test]
fn cleanup_requires_a_rollback_on_all_nodes() {
    assert_requires(NO_ORPHANS, Safeguard::RollbackOnAllNodes, BASE);
}

#[test]
fn cleanup_requires_a_release_on_all_nodes() {
    assert_requires(NO_ORPHANS, Safeguard::ReleaseOnAllNodes, LOST_GRANTS);
}

#[test]
fn cleanup_requires_repetition_in_the_background() {
    assert_requires(NO_ORPHANS, Safeguard::RepeatedCleanup, BASE);
}
