//! A Redlock node. Each request handler mirrors a Lua script.

use crate::model::{CLIENTS, Config, OwnerId, QUARANTINE, Safeguard, TTL, Tick, Token};

/// Leaves room for several acquisitions within one tick.
const TOKENS_PER_TICK: Token = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Reply {
    Granted(Token),
    Ack,
}

/// The marker of `lib/quarantine.lua`. The model writes it as soon as a node loses data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Quarantine {
    #[default]
    Never,
    Until(Tick),
    Lifted,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Data {
    /// The lock's owner and expiry time.
    lock: Option<(OwnerId, Tick)>,
    pub(crate) last_token: Token,
    pub(crate) quarantine: Quarantine,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Node {
    pub(crate) clock_skew: Tick,
    pub(crate) data: Data,
    /// The data that the next restart restores.
    pub(crate) snapshot: Option<Data>,
    /// This node's reply to each client. Stored here so that nodes can be sorted.
    pub(crate) replies: [Option<Reply>; CLIENTS],
    /// Bit set of the owners whose acquire has arrived.
    pub(crate) acquires_received: u8,
    /// Bit set of the owners whose grant was lost on its way to the client.
    pub(crate) grants_lost: u8,
    /// Bit set of the owners whose release or rollback is in flight or queued in the background.
    pub(crate) releases_sent: u8,
}

impl Node {
    pub(crate) fn owner(&self) -> Option<OwnerId> {
        self.data.lock.map(|(owner, _)| owner)
    }

    pub(crate) fn lost_grant_to(&self, owner: OwnerId) -> bool {
        self.grants_lost & (1 << owner) != 0
    }

    pub(crate) fn can_grant(&self, config: &Config) -> bool {
        let is_quarantined = matches!(self.data.quarantine, Quarantine::Until(_));
        self.owner().is_none() && !(is_quarantined && config.has(Safeguard::Quarantine))
    }

    /// Grants the lock. Requires [`can_grant`](Self::can_grant).
    pub(crate) fn acquire(&mut self, owner: OwnerId, now: Tick, config: &Config) -> Reply {
        let mut token = self.data.last_token + 1;
        if config.has(Safeguard::ClockBasedTokens) {
            token = token.max((now + self.clock_skew) * TOKENS_PER_TICK);
        }
        self.acquires_received |= 1 << owner;
        self.data.last_token = token;
        self.data.lock = Some((owner, now + TTL));
        Reply::Granted(token)
    }

    pub(crate) fn raise(&mut self, owner: OwnerId, token: Token, config: &Config) -> Option<Reply> {
        if config.has(Safeguard::RaiseChecksOwner) && self.owner() != Some(owner) {
            return None;
        }
        if !config.has(Safeguard::RaiseNeverLowers) || self.data.last_token < token {
            self.data.last_token = token;
        }
        Some(Reply::Ack)
    }

    pub(crate) fn renew(&mut self, owner: OwnerId, now: Tick) -> Option<Reply> {
        (self.owner() == Some(owner)).then(|| {
            self.data.lock = Some((owner, now + TTL));
            Reply::Ack
        })
    }

    pub(crate) fn release(&mut self, owner: OwnerId) -> Option<Reply> {
        let released = self.data.lock.take_if(|(holder, _)| *holder == owner);
        released.map(|_| Reply::Ack)
    }

    pub(crate) fn flush(&mut self, now: Tick) {
        self.data = Data::default();
        self.data.quarantine = Quarantine::Until(now + QUARANTINE);
    }

    pub(crate) fn restart(&mut self, now: Tick, config: &Config) {
        self.data = self.snapshot.take().expect("no snapshot to restore");
        if config.has(Safeguard::QuarantineAfterRestore) {
            self.data.quarantine = Quarantine::Until(now + QUARANTINE);
        }
    }

    pub(crate) fn expire(&mut self, now: Tick) {
        // Expiry times are absolute, so they apply to the snapshot too.
        for data in self.snapshot.iter_mut().chain([&mut self.data]) {
            data.lock.take_if(|(_, expires_at)| *expires_at <= now);
            if matches!(data.quarantine, Quarantine::Until(end) if end <= now) {
                data.quarantine = Quarantine::Lifted;
            }
        }
    }
}
