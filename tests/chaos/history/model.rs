//! Models of locks: the operations that each kind allows, one after the other.

use super::check::{Step, What};
use super::{HoldId, Mode, Owner};

/// The kind of a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Model {
    /// One holder at a time. Only the holder can release the lock.
    Mutex,
    /// Like `Mutex`, and each acquisition has a higher fencing token than all earlier ones.
    Fenced,
    /// Like `Fenced`, but the holder may acquire the lock again, with the same token.
    Reentrant,
    /// Readers or one writer. Upgrades and downgrades let no other thread in. A reader may read again, with the same token. All
    /// other acquisitions have rising tokens.
    RwLock,
    /// At most this many permits are taken at a time. Any thread may release them. Tokens rise.
    Permits(u32),
}

impl Model {
    pub(crate) fn has_tokens(self) -> bool {
        self != Model::Mutex
    }

    fn is_nested(self, mode: Mode) -> bool {
        match self {
            Model::Reentrant => true,
            Model::RwLock => mode == Mode::Shared,
            _ => false,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Held {
    hold: HoldId,
    owner: Owner,
    rank: usize,
    mode: Mode,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct State {
    /// The rank of the next token.
    next: usize,
    limit: u32,
    /// Sorted by hold, so that equal states compare as equal.
    held: Vec<Held>,
}

impl State {
    pub(crate) fn new(model: Model) -> State {
        let limit = match model {
            Model::Permits(limit) => limit,
            _ => 0,
        };
        State {
            next: 0,
            limit,
            held: Vec::new(),
        }
    }

    /// The state after this step, or `None` if the model forbids the step now.
    pub(crate) fn after(&self, step: &Step, model: Model) -> Option<State> {
        let mut state = self.clone();
        let allowed = match step.what {
            What::Take { hold, mode, rank } => state.take(step.owner, hold, mode, rank, model),
            What::Swap {
                from,
                hold,
                mode,
                rank,
            } => {
                let is_same = |h: &Held| (h.hold, h.owner, h.rank) == (from, step.owner, rank);
                let is_possible =
                    state.held.iter().any(is_same) && state.end(from) && state.has_room(mode);
                state.insert(step.owner, hold, mode, rank);
                is_possible
            }
            What::Give { hold } => {
                let anybody = matches!(model, Model::Permits(_));
                (anybody || state.is_held_by(hold, step.owner)) && state.end(hold)
            }
            What::Confirm { hold } => state.held.iter().any(|h| h.hold == hold),
            What::Over { hold } => {
                state.lose(hold);
                true
            }
        };
        allowed.then_some(state)
    }

    fn take(&mut self, owner: Owner, hold: HoldId, mode: Mode, rank: usize, model: Model) -> bool {
        let outer = |h: &&Held| h.owner == owner && h.mode == mode;
        if model.is_nested(mode)
            && let Some(outer) = self.held.iter().find(outer)
        {
            let same_token = outer.rank == rank;
            if same_token {
                self.insert(owner, hold, mode, rank);
            }
            return same_token;
        }
        self.has_room(mode) && self.enter(owner, hold, mode, rank, model)
    }

    fn has_room(&self, mode: Mode) -> bool {
        match mode {
            Mode::Exclusive => self.held.is_empty(),
            Mode::Shared => self.held.iter().all(|h| h.mode == Mode::Shared),
            Mode::Permits(n) => self.used().saturating_add(n) <= self.limit,
        }
    }

    fn enter(&mut self, owner: Owner, hold: HoldId, mode: Mode, rank: usize, model: Model) -> bool {
        if model.has_tokens() {
            // Each token must be used in order, because a skipped token could never be used later.
            if rank != self.next {
                return false;
            }
            self.next += 1;
        }
        self.insert(owner, hold, mode, rank);
        true
    }

    fn insert(&mut self, owner: Owner, hold: HoldId, mode: Mode, rank: usize) {
        let place = self.held.partition_point(|h| h.hold < hold);
        let held = Held {
            hold,
            owner,
            rank,
            mode,
        };
        self.held.insert(place, held);
    }

    fn used(&self) -> u32 {
        let weight = |h: &Held| match h.mode {
            Mode::Permits(n) => n,
            _ => 1,
        };
        self.held.iter().map(weight).sum()
    }

    fn is_held_by(&self, hold: HoldId, owner: Owner) -> bool {
        self.held.iter().any(|h| h.hold == hold && h.owner == owner)
    }

    fn end(&mut self, hold: HoldId) -> bool {
        let before = self.held.len();
        self.held.retain(|h| h.hold != hold);
        self.held.len() < before
    }

    /// Ends a hold because its lease is over, with all holds that are nested in it.
    pub(crate) fn lose(&mut self, hold: HoldId) {
        let lost = self.held.iter().find(|h| h.hold == hold).cloned();
        if let Some(lost) = lost {
            self.held
                .retain(|h| h.hold != hold && (h.owner, h.rank) != (lost.owner, lost.rank));
        }
    }

    pub(crate) fn holds(&self) -> impl Iterator<Item = HoldId> {
        self.held.iter().map(|h| h.hold)
    }
}
