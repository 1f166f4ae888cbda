//! The global state and its transitions.

use crate::model::{
    CLIENTS, Config, Event, MAX_ATTEMPTS, NODES, OWNERS, OwnerId, QUORUM, Request, Safeguard, TTL,
    Tick, Token,
};
use crate::node::{Node, Reply};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) enum Phase {
    #[default]
    Idle,
    Acquiring,
    /// The second round, which stores the highest fencing token on a quorum.
    Raising,
    Holding,
    Renewing {
        sent_at: Tick,
    },
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Client {
    pub(crate) phase: Phase,
    /// When the lease expires, measured from the time that the request was sent.
    deadline: Tick,
    pub(crate) attempts: u8,
    /// The number of owner IDs that it has generated.
    owner_ids: u8,
    pub(crate) renewals: u8,
    pub(crate) is_extended: bool,
    /// The fencing token of its most recent lease.
    pub(crate) token: Token,
}

impl Client {
    pub(crate) fn is_holder(&self) -> bool {
        matches!(self.phase, Phase::Holding | Phase::Renewing { .. })
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct State {
    pub(crate) now: Tick,
    /// Sorted, so that permutations of the nodes count as one state.
    pub(crate) nodes: [Node; NODES],
    pub(crate) clients: [Client; CLIENTS],
    /// The token that each owner sent in its second round.
    raises: [Token; OWNERS as usize],
    pub(crate) data_losses: u8,
    pub(crate) token_regressed: bool,
}

impl State {
    /// Returns the next state, or `None` if the event is not possible yet.
    pub(crate) fn apply(mut self, event: Event, config: &Config) -> Option<Self> {
        match event {
            Event::Tick => self.tick(config),
            Event::Flush(id) => {
                self.data_losses += 1;
                self.nodes[id].flush(self.now);
            }
            Event::Snapshot(id) => {
                self.data_losses += 1;
                self.nodes[id].snapshot = Some(self.nodes[id].data);
            }
            Event::Restart(id) => self.nodes[id].restart(self.now, config),
            Event::Acquire(id) => self.acquire(id, config),
            Event::TallyGrants(id, quorum) => self.tally_grants(id, quorum, config)?,
            Event::TallyAcks(id) => self.tally_acks(id)?,
            Event::Renew(id) => {
                self.clients[id].renewals += 1;
                self.enter(id, Phase::Renewing { sent_at: self.now });
            }
            Event::Release(id) => self.release(id, config),
            Event::Deliver(id, owner, request) => self.deliver(id, owner, request, config),
            Event::LoseGrant(id, owner) => self.lose_grant(id, owner, config),
        }
        self.nodes.sort_unstable();
        Some(self)
    }

    /// Returns the owner ID of a client's latest attempt.
    pub(crate) fn owner(&self, id: usize) -> OwnerId {
        id as OwnerId * MAX_ATTEMPTS + self.clients[id].owner_ids - 1
    }

    pub(crate) fn is_active(&self, owner: OwnerId) -> bool {
        self.clients[client_of(owner)].phase != Phase::Idle && self.owner(client_of(owner)) == owner
    }

    pub(crate) fn sent_raise(&self, owner: OwnerId) -> bool {
        self.raises[usize::from(owner)] > 0
    }

    pub(crate) fn lost_grants(&self) -> u32 {
        let counts = self.nodes.iter().map(|node| node.grants_lost.count_ones());
        counts.sum()
    }

    /// An acquire is delivered at most once. Other requests can be duplicated, which for a release
    /// or rollback includes its repetition in the background.
    pub(crate) fn is_in_flight(&self, node: &Node, owner: OwnerId, request: Request) -> bool {
        match request {
            Request::Acquire => {
                owner % MAX_ATTEMPTS < self.clients[client_of(owner)].owner_ids
                    && node.acquires_received & (1 << owner) == 0
            }
            // The real client skips the nodes that issued the token, where a raise is a no-op.
            Request::Raise => self.sent_raise(owner),
            // A late renewal can only delay the next holder.
            Request::Renew => self.is_awaiting(owner, request),
            Request::Release => node.releases_sent & (1 << owner) != 0,
        }
    }

    fn is_awaiting(&self, owner: OwnerId, request: Request) -> bool {
        let awaited = match self.clients[client_of(owner)].phase {
            Phase::Idle | Phase::Holding => return false,
            Phase::Acquiring => Request::Acquire,
            Phase::Raising => Request::Raise,
            Phase::Renewing { .. } => Request::Renew,
        };
        request == awaited && self.is_active(owner)
    }

    /// Moves a client to `phase` and discards the replies of its previous phase.
    fn enter(&mut self, id: usize, phase: Phase) {
        self.clients[id].phase = phase;
        for node in &mut self.nodes {
            node.replies[id] = None;
        }
    }

    fn tick(&mut self, config: &Config) {
        self.now += 1;
        self.nodes.iter_mut().for_each(|node| node.expire(self.now));
        for id in 0..CLIENTS {
            if self.clients[id].phase != Phase::Idle && self.clients[id].deadline <= self.now {
                self.release(id, config);
            }
        }
    }

    fn acquire(&mut self, id: usize, config: &Config) {
        let client = &mut self.clients[id];
        let was_rolled_back = client.attempts > 0 && client.token == 0;
        if !was_rolled_back || config.has(Safeguard::FreshOwnerId) {
            client.owner_ids += 1;
        }
        client.attempts += 1;
        client.deadline = self.now + TTL;
        let owner = self.owner(id);
        for node in &mut self.nodes {
            node.acquires_received &= !(1 << owner);
        }
        self.enter(id, Phase::Acquiring);
    }

    fn lose_grant(&mut self, id: usize, owner: OwnerId, config: &Config) {
        let node = &mut self.nodes[id];
        node.acquire(owner, self.now, config);
        node.grants_lost |= 1 << owner;
        if !config.has(Safeguard::DeferredRollback) {
            node.releases_sent |= 1 << owner;
        }
    }

    /// Mirrors `Redlock::agree_on_token`.
    fn tally_grants(&mut self, id: usize, quorum: [usize; QUORUM], config: &Config) -> Option<()> {
        let replies = quorum.map(|node| self.nodes[node].replies[id]);
        let [Some(Reply::Granted(first)), Some(Reply::Granted(second))] = replies else {
            return None;
        };
        let highest = first.max(second);
        if first == second || !config.has(Safeguard::Raise) {
            self.hold(id, highest);
        } else {
            self.enter(id, Phase::Raising);
            self.raises[usize::from(self.owner(id))] = highest;
            // The issuer counts toward the quorum without being contacted again.
            let issuer = if first > second { quorum[0] } else { quorum[1] };
            self.nodes[issuer].replies[id] = Some(Reply::Ack);
        }
        Some(())
    }

    fn tally_acks(&mut self, id: usize) -> Option<()> {
        let acks = self.nodes.iter().filter_map(|node| node.replies[id]);
        if acks.count() < QUORUM {
            return None;
        }
        let client = &mut self.clients[id];
        if let Phase::Renewing { sent_at } = client.phase {
            client.is_extended |= sent_at + TTL > client.deadline;
            client.deadline = sent_at + TTL;
            self.enter(id, Phase::Holding);
        } else {
            self.hold(id, self.raises[usize::from(self.owner(id))]);
        }
        Some(())
    }

    fn hold(&mut self, id: usize, token: Token) {
        self.token_regressed |= self.clients.iter().any(|client| client.token >= token);
        self.clients[id].token = token;
        self.enter(id, Phase::Holding);
    }

    /// Also models a crash, which is equivalent to a release that is never delivered.
    fn release(&mut self, id: usize, config: &Config) {
        let (owner, client) = (self.owner(id), self.clients[id]);
        for node in &mut self.nodes {
            let has_replied = node.replies[id].take().is_some();
            let is_sent = if client.phase == Phase::Acquiring {
                has_replied || config.has(Safeguard::RollbackOnAllNodes)
            } else {
                !node.lost_grant_to(owner) || config.has(Safeguard::ReleaseOnAllNodes)
            };
            if is_sent {
                node.releases_sent |= 1 << owner;
            }
        }
        self.clients[id] = Client {
            attempts: client.attempts,
            owner_ids: client.owner_ids,
            token: client.token,
            ..Client::default()
        };
    }

    fn deliver(&mut self, id: usize, owner: OwnerId, request: Request, config: &Config) {
        let node = &mut self.nodes[id];
        let reply = match request {
            Request::Acquire => Some(node.acquire(owner, self.now, config)),
            Request::Raise => node.raise(owner, self.raises[usize::from(owner)], config),
            Request::Renew => node.renew(owner, self.now),
            Request::Release => {
                if !config.has(Safeguard::RepeatedCleanup) {
                    node.releases_sent &= !(1 << owner);
                }
                node.release(owner)
            }
        };
        if reply.is_some() && self.is_awaiting(owner, request) {
            self.nodes[id].replies[client_of(owner)] = reply;
        }
    }
}

pub(crate) fn client_of(owner: OwnerId) -> usize {
    usize::from(owner / MAX_ATTEMPTS)
}
