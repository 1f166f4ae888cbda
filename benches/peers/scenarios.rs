//! Defines the scenarios, which `runner.rs` runs. Keep `method.md` in sync with this file.

use std::time::Duration;

use crate::family::Primitive;
use crate::stock::Basket;

#[derive(Clone, Copy)]
pub(crate) struct Scenario {
    pub(crate) id: &'static str,
    pub(crate) description: &'static str,
    pub(crate) workload: Workload,
    pub(crate) workers: Workers,
    pub(crate) topology: Topology,
    /// The multiple of the network delay that applies to every server.
    pub(crate) distance: u32,
    /// The mean time for which a worker sleeps while it holds a lock.
    pub(crate) hold: Duration,
    /// The length of a round.
    pub(crate) duration: Duration,
}

#[derive(Clone, Copy)]
pub(crate) enum Workload {
    /// All workers share a lock, and pause for as long as they hold it.
    Contended(Primitive),
    /// Each worker has its own lock.
    Uncontended(Primitive),
    /// Every acquisition is of a mutex with a new name.
    NewNames,
    /// Each worker locks a random item, reads its count, and writes back one less.
    Stock { items: usize },
    /// Each worker locks random accounts, reads them, and moves money between them.
    Transfers(Basket),
    /// One worker holds a mutex for the whole round, and the others wait.
    Idle,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Workers {
    pub(crate) clients: usize,
    /// The number of threads that share each client.
    pub(crate) threads: usize,
}

impl Workers {
    /// This many clients, with one thread each.
    const fn clients(clients: usize) -> Self {
        Self {
            clients,
            threads: 1,
        }
    }

    /// This many threads, which share one client.
    const fn threads(threads: usize) -> Self {
        Self {
            clients: 1,
            threads,
        }
    }

    pub(crate) fn share_clients(self) -> bool {
        self.threads > 1
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Topology {
    Standalone,
    Redlock,
    /// One node is killed just before the measurement.
    DegradedRedlock,
}

pub(crate) const SCENARIOS: &[Scenario] = &[
    CONTENDED,
    LONG_HOLD,
    IDLE,
    UNCONTENDED,
    NEW_NAMES,
    STOCK_ONE,
    STOCK_HOT,
    STOCK_MANY,
    STOCK_UNCONTENDED,
    TRANSFER_UNCONTENDED,
    TRANSFER_PAIRS,
    TRANSFER_MANY,
    TRANSFER_WIDE,
    TRANSFER_FEE,
    SEMAPHORE,
    SEMAPHORE_UNCONTENDED,
    RWLOCK,
    MULTI_MUTEX,
    MULTI_MUTEX_WIDE,
    MULTI_MUTEX_UNCONTENDED,
    REENTRANT,
    BATCH_64,
    BATCH_256,
    BATCH_WATCHDOG,
    BATCH_FAR,
    REDLOCK_UNCONTENDED,
    REDLOCK_NEW_NAMES,
    REDLOCK_CONTENDED,
    REDLOCK_KILLED,
    REDLOCK_THREADS,
    REDLOCK_FAR,
];

pub(crate) const STOCK_SCENARIOS: &[Scenario] =
    &[STOCK_ONE, STOCK_HOT, STOCK_MANY, STOCK_UNCONTENDED];

pub(crate) const TRANSFER_SCENARIOS: &[Scenario] = &[
    TRANSFER_UNCONTENDED,
    TRANSFER_PAIRS,
    TRANSFER_MANY,
    TRANSFER_WIDE,
    TRANSFER_FEE,
];

/// The scenarios that protect data.
pub(crate) const DATA_SCENARIOS: &[Scenario] = &[
    STOCK_ONE,
    STOCK_HOT,
    STOCK_MANY,
    STOCK_UNCONTENDED,
    TRANSFER_UNCONTENDED,
    TRANSFER_PAIRS,
    TRANSFER_MANY,
    TRANSFER_WIDE,
    TRANSFER_FEE,
];

pub(crate) const CONTENDED: Scenario = Scenario {
    id: "contended",
    description: "Eight clients compete for one mutex",
    workload: Workload::Contended(Primitive::Mutex),
    workers: Workers::clients(8),
    topology: Topology::Standalone,
    distance: 1,
    hold: Duration::from_millis(1),
    duration: Duration::from_secs(2),
};

pub(crate) const LONG_HOLD: Scenario = Scenario {
    id: "long-hold",
    description: "Eight clients compete for one mutex, with 20 ms holds",
    hold: Duration::from_millis(20),
    ..CONTENDED
};

pub(crate) const IDLE: Scenario = Scenario {
    id: "idle",
    description: "One client holds a mutex while seven wait",
    workload: Workload::Idle,
    ..CONTENDED
};

pub(crate) const UNCONTENDED: Scenario = Scenario {
    id: "uncontended",
    description: "One client acquires and releases a mutex",
    workload: Workload::Uncontended(Primitive::Mutex),
    workers: Workers::clients(1),
    hold: Duration::ZERO,
    duration: Duration::from_millis(300),
    ..CONTENDED
};

pub(crate) const NEW_NAMES: Scenario = Scenario {
    id: "new-names",
    description: "Eight clients lock a new name each time",
    workload: Workload::NewNames,
    hold: Duration::ZERO,
    // python-redis-lock's leftovers expire after a second, and must still be there.
    duration: Duration::from_millis(700),
    ..CONTENDED
};

pub(crate) const STOCK_ONE: Scenario = Scenario {
    id: "stock-one",
    description: "Eight clients sell one item",
    workload: Workload::Stock { items: 1 },
    distance: 2,
    hold: Duration::ZERO,
    ..CONTENDED
};

pub(crate) const STOCK_HOT: Scenario = Scenario {
    id: "stock-hot",
    description: "Four clients of eight threads sell one item",
    workers: Workers {
        clients: 4,
        threads: 8,
    },
    ..STOCK_ONE
};

pub(crate) const STOCK_MANY: Scenario = Scenario {
    id: "stock-many",
    description: "64 threads sell many items",
    workload: Workload::Stock { items: 10_000 },
    workers: Workers::threads(64),
    ..STOCK_ONE
};

pub(crate) const STOCK_UNCONTENDED: Scenario = Scenario {
    id: "stock-uncontended",
    description: "One client sells many items",
    workers: Workers::clients(1),
    duration: UNCONTENDED.duration,
    ..STOCK_MANY
};

const TWO_OF_MANY: Basket = Basket {
    members: 2,
    out_of: 1000,
    has_fee: false,
};

pub(crate) const TRANSFER_UNCONTENDED: Scenario = Scenario {
    id: "transfer-uncontended",
    description: "One client transfers between two accounts",
    workload: Workload::Transfers(TWO_OF_MANY),
    workers: Workers::clients(1),
    distance: 20,
    ..STOCK_ONE
};

pub(crate) const TRANSFER_PAIRS: Scenario = Scenario {
    id: "transfer-pairs",
    description: "Eight clients transfer between two of eight accounts",
    workload: Workload::Transfers(Basket {
        out_of: 8,
        ..TWO_OF_MANY
    }),
    workers: Workers::clients(8),
    ..TRANSFER_UNCONTENDED
};

pub(crate) const TRANSFER_MANY: Scenario = Scenario {
    id: "transfer-many",
    description: "64 threads transfer between two of 1,000 accounts",
    workers: Workers::threads(64),
    ..TRANSFER_UNCONTENDED
};

pub(crate) const TRANSFER_WIDE: Scenario = Scenario {
    id: "transfer-wide",
    description: "64 threads transfer between five of 1,000 accounts",
    workload: Workload::Transfers(Basket {
        members: 5,
        ..TWO_OF_MANY
    }),
    ..TRANSFER_MANY
};

pub(crate) const TRANSFER_FEE: Scenario = Scenario {
    id: "transfer-fee",
    description: "Four clients of eight threads pay a fee to one account with each transfer",
    workload: Workload::Transfers(Basket {
        has_fee: true,
        ..TWO_OF_MANY
    }),
    workers: STOCK_HOT.workers,
    ..TRANSFER_UNCONTENDED
};

pub(crate) const SEMAPHORE: Scenario = Scenario {
    id: "semaphore",
    description: "Eight clients compete for three permits",
    workload: Workload::Contended(Primitive::Semaphore { permits: 3 }),
    distance: 2,
    ..CONTENDED
};

pub(crate) const SEMAPHORE_UNCONTENDED: Scenario = Scenario {
    id: "semaphore-uncontended",
    description: "One client acquires and releases a permit",
    workload: Workload::Uncontended(Primitive::Semaphore { permits: 8 }),
    distance: 2,
    ..UNCONTENDED
};

pub(crate) const RWLOCK: Scenario = Scenario {
    id: "rwlock",
    description: "Eight clients share a `RwLock`, with 10% writes",
    workload: Workload::Contended(Primitive::RwLock { percent_writes: 10 }),
    ..SEMAPHORE
};

const PAIR: Primitive = Primitive::MultiMutex {
    members: 2,
    out_of: 8,
};

pub(crate) const MULTI_MUTEX: Scenario = Scenario {
    id: "multi-mutex",
    description: "Eight clients each lock two of eight mutexes",
    workload: Workload::Contended(PAIR),
    ..SEMAPHORE
};

pub(crate) const MULTI_MUTEX_WIDE: Scenario = Scenario {
    id: "multi-mutex-wide",
    description: "Eight clients each lock eight of 1,000 mutexes",
    workload: Workload::Contended(Primitive::MultiMutex {
        members: 8,
        out_of: 1000,
    }),
    ..MULTI_MUTEX
};

pub(crate) const MULTI_MUTEX_UNCONTENDED: Scenario = Scenario {
    id: "multi-mutex-uncontended",
    description: "One client locks two free mutexes",
    workload: Workload::Uncontended(PAIR),
    ..SEMAPHORE_UNCONTENDED
};

pub(crate) const REENTRANT: Scenario = Scenario {
    id: "reentrant",
    description: "Eight clients compete for a `ReentrantMutex`, with three nested calls",
    workload: Workload::Contended(Primitive::ReentrantMutex),
    ..SEMAPHORE
};

pub(crate) const BATCH_64: Scenario = Scenario {
    id: "batch-64",
    description: "64 threads lock a new name each time",
    workers: Workers::threads(64),
    distance: 2,
    duration: Duration::from_secs(1),
    ..NEW_NAMES
};

pub(crate) const BATCH_256: Scenario = Scenario {
    id: "batch-256",
    description: "256 threads lock a new name each time",
    workers: Workers::threads(256),
    ..BATCH_64
};

pub(crate) const BATCH_WATCHDOG: Scenario = Scenario {
    id: "batch-watchdog",
    description: "64 threads hold new names for 200 ms, which starts the watchdog",
    hold: Duration::from_millis(200),
    ..BATCH_64
};

pub(crate) const BATCH_FAR: Scenario = Scenario {
    id: "batch-far",
    description: "32 threads lock new names on a distant server",
    workers: Workers::threads(32),
    distance: 20,
    ..BATCH_64
};

pub(crate) const REDLOCK_UNCONTENDED: Scenario = Scenario {
    id: "redlock-uncontended",
    description: "One client acquires and releases a mutex on three nodes",
    topology: Topology::Redlock,
    ..UNCONTENDED
};

pub(crate) const REDLOCK_NEW_NAMES: Scenario = Scenario {
    id: "redlock-new-names",
    description: "Eight clients lock new names on three nodes",
    topology: Topology::Redlock,
    ..NEW_NAMES
};

pub(crate) const REDLOCK_CONTENDED: Scenario = Scenario {
    id: "redlock-contended",
    description: "Eight clients compete for one mutex on three nodes",
    topology: Topology::Redlock,
    ..CONTENDED
};

pub(crate) const REDLOCK_KILLED: Scenario = Scenario {
    id: "redlock-killed",
    description: "Eight clients compete for one mutex after one of three nodes is killed",
    topology: Topology::DegradedRedlock,
    ..CONTENDED
};

pub(crate) const REDLOCK_THREADS: Scenario = Scenario {
    id: "redlock-threads",
    description: "16 threads each lock their own mutex on three nodes",
    workers: Workers::threads(16),
    duration: Duration::from_secs(1),
    ..REDLOCK_UNCONTENDED
};

pub(crate) const REDLOCK_FAR: Scenario = Scenario {
    id: "redlock-far",
    description: "64 threads lock new names on three distant nodes",
    workers: Workers::threads(64),
    topology: Topology::Redlock,
    ..BATCH_FAR
};
