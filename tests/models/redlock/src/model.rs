//! The bounds of a search, and the events that are enabled in each state.

use stateright::{Model, Property};

use crate::properties;
use crate::state::{Phase, State};

/// The unit of time, one minute.
pub(crate) type Tick = u8;
/// A fencing token, or 0 for none.
pub(crate) type Token = u8;
/// Identifies one attempt by one client.
pub(crate) type OwnerId = u8;
type NodeId = usize;
type ClientId = usize;

pub(crate) const CLIENTS: usize = 2;
pub(crate) const NODES: usize = 3;
pub(crate) const QUORUM: usize = 2;
pub(crate) const MAX_ATTEMPTS: u8 = 2;
pub(crate) const OWNERS: u8 = CLIENTS as u8 * MAX_ATTEMPTS;
pub(crate) const TTL: Tick = 2;
pub(crate) const MAX_CLOCK_SKEW: Tick = 1;
pub(crate) const QUARANTINE: Tick = TTL + MAX_CLOCK_SKEW;

/// A part of the protocol that a negative control can disable.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Safeguard {
    /// A node that lost its data grants nothing until every forgotten lease has expired.
    Quarantine,
    /// The quarantine also applies after a restart from a snapshot.
    QuarantineAfterRestore,
    /// Unless a quorum issued the same token, a second round stores the highest one on a quorum.
    Raise,
    RaiseChecksOwner,
    RaiseNeverLowers,
    ClockBasedTokens,
    /// A failed acquire is rolled back even on nodes that have not replied.
    RollbackOnAllNodes,
    /// The lock is released even on nodes whose grant was lost.
    ReleaseOnAllNodes,
    /// A rollback or release is repeated in the background where the acquire may arrive after it.
    RepeatedCleanup,
    /// A node whose reply was lost is not rolled back until the attempt or acquisition has ended.
    DeferredRollback,
    /// An owner ID that has been rolled back is never used again.
    FreshOwnerId,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Request {
    Acquire,
    Raise,
    Renew,
    /// A release or a rollback. Both delete the lock if it has the sender's owner ID.
    Release,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Event {
    Tick,
    Flush(NodeId),
    Snapshot(NodeId),
    Restart(NodeId),
    Acquire(ClientId),
    /// The client proceeds with the grants of these nodes, which were the first to reply.
    TallyGrants(ClientId, [NodeId; QUORUM]),
    /// The client counts the acknowledgments of a raise or renewal.
    TallyAcks(ClientId),
    Renew(ClientId),
    /// The client releases the lock or rolls back its attempt.
    Release(ClientId),
    /// The node executes a request, and the client receives the reply.
    Deliver(NodeId, OwnerId, Request),
    /// The node grants the lock, but the reply is lost, so the client's request times out.
    LoseGrant(NodeId, OwnerId),
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Config {
    pub(crate) disabled: Option<Safeguard>,
    pub(crate) ticks: Tick,
    pub(crate) attempts: [u8; CLIENTS],
    /// Maximum number of renewals per lease.
    pub(crate) renewals: [u8; CLIENTS],
    /// Maximum number of [`Event::LoseGrant`]. Other lost replies need no event, because a client
    /// can ignore any reply.
    pub(crate) lost_grants: u32,
    pub(crate) data_losses: u8,
    /// Whether a data loss can be a restart from a stale snapshot.
    pub(crate) snapshots: bool,
}

impl Model for Config {
    type State = State;
    type Action = Event;

    fn init_states(&self) -> Vec<State> {
        let mut state = State::default();
        state.nodes[NODES - 1].clock_skew = MAX_CLOCK_SKEW;
        vec![state]
    }

    fn actions(&self, state: &State, events: &mut Vec<Event>) {
        // Only a new acquisition can violate mutual exclusion or token order.
        let can_acquire = |id: usize| match state.clients[id].phase {
            Phase::Acquiring | Phase::Raising => true,
            _ => state.clients[id].attempts < self.attempts[id],
        };
        if !(0..CLIENTS).any(can_acquire) {
            return;
        }
        if state.now < self.ticks {
            events.push(Event::Tick);
        }
        self.client_events(state, 0, events);
        // Symmetry reduction: if the clients are interchangeable, client 0 starts first.
        let bounds = |id: usize| (self.attempts[id], self.renewals[id]);
        if state.clients[0].attempts > 0 || bounds(0) != bounds(1) {
            self.client_events(state, 1, events);
        }
        for id in 0..NODES {
            self.node_events(state, id, events);
        }
    }

    fn next_state(&self, state: &State, event: Event) -> Option<State> {
        let next = state.clone().apply(event, self)?;
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        properties::all()
    }
}

impl Config {
    pub(crate) fn has(&self, safeguard: Safeguard) -> bool {
        self.disabled != Some(safeguard)
    }

    fn client_events(&self, state: &State, id: ClientId, events: &mut Vec<Event>) {
        let client = state.clients[id];
        match client.phase {
            Phase::Idle if client.attempts < self.attempts[id] => events.push(Event::Acquire(id)),
            Phase::Idle | Phase::Holding => {}
            Phase::Acquiring => {
                events.extend([[0, 1], [0, 2], [1, 2]].map(|nodes| Event::TallyGrants(id, nodes)));
            }
            Phase::Raising | Phase::Renewing { .. } => events.push(Event::TallyAcks(id)),
        }
        if client.is_holder() && client.renewals < self.renewals[id] {
            events.push(Event::Renew(id));
        }
        if client.phase != Phase::Idle {
            events.push(Event::Release(id));
        }
    }

    fn node_events(&self, state: &State, id: NodeId, events: &mut Vec<Event>) {
        use Request::{Acquire, Raise, Release, Renew};

        let node = &state.nodes[id];
        if node.snapshot.is_some() {
            events.push(Event::Restart(id));
        } else if state.data_losses < self.data_losses {
            // A node that stays quarantined to the end is equivalent to an unreachable one.
            let rejoins = !self.has(Safeguard::Quarantine) || state.now + QUARANTINE <= self.ticks;
            if rejoins && node.data.last_token > 0 {
                events.push(Event::Flush(id));
            }
            if self.snapshots {
                events.push(Event::Snapshot(id));
            }
        }
        for owner in 0..OWNERS {
            for request in [Acquire, Raise, Renew, Release] {
                // A refused request is equivalent to a dropped one.
                let is_refused = match request {
                    Acquire => !node.can_grant(self),
                    Release => node.owner() != Some(owner) && self.has(Safeguard::RepeatedCleanup),
                    Raise | Renew => false,
                };
                if !is_refused && state.is_in_flight(node, owner, request) {
                    events.push(Event::Deliver(id, owner, request));
                    if request == Acquire && state.lost_grants() < self.lost_grants {
                        events.push(Event::LoseGrant(id, owner));
                    }
                }
            }
        }
    }
}
