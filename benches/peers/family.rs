//! The primitives, and what a worker acquires for each.

use std::iter;

use crate::target::Target;

/// The number of acquisitions after which a worker's random choices repeat.
const PERIOD: usize = 100;

#[derive(Clone, Copy)]
pub(crate) enum Primitive {
    Mutex,
    Semaphore { permits: u32 },
    RwLock { percent_writes: usize },
    MultiMutex { members: usize, out_of: usize },
    ReentrantMutex,
}

impl Primitive {
    /// Returns the targets that one worker cycles through.
    pub(crate) fn targets(self, name: &str) -> Vec<Target> {
        match self {
            Self::Mutex => vec![Target::Mutex(name.into())],
            Self::Semaphore { permits } => vec![Target::Permit(name.into(), permits)],
            Self::RwLock { percent_writes } => {
                let mut targets = vec![Target::Read(name.into()); PERIOD];
                targets[..PERIOD * percent_writes / 100].fill(Target::Write(name.into()));
                fastrand::shuffle(&mut targets);
                targets
            }
            Self::MultiMutex { members, out_of } => {
                let sets = iter::repeat_with(|| random_set(name, members, out_of));
                sets.take(PERIOD).collect()
            }
            Self::ReentrantMutex => vec![Target::Nested(name.into())],
        }
    }
}

fn random_set(name: &str, members: usize, out_of: usize) -> Target {
    let mut accounts = fastrand::choose_multiple(0..out_of, members);
    // Redisson locks in the given order, and would otherwise deadlock until it times out.
    accounts.sort_unstable();
    Target::Set(accounts.iter().map(|id| format!("{name}-{id}")).collect())
}
