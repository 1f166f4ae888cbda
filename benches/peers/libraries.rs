//! The libraries under test and their configurations.

use crate::scenarios::*;
use crate::target::Target;
use crate::toolchain::Toolchain;

/// A configuration's part in the comparison.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Leasehold,
    /// Another build of leasehold.
    Baseline,
    /// Plain Redis commands instead of a lock library.
    Reference,
    Peer,
}

pub(crate) struct Config {
    /// Selects the configuration on the command line and in the worker.
    pub(crate) id: &'static str,
    /// The name in the report, in Markdown.
    pub(crate) label: &'static str,
    pub(crate) role: Role,
    pub(crate) toolchain: Toolchain,
    scenarios: &'static [Scenario],
}

impl Config {
    /// Returns the part of the label that all configurations of a peer share.
    pub(crate) fn library(&self) -> &'static str {
        self.label.split(',').next().unwrap_or(self.label)
    }

    pub(crate) fn is_peer(&self) -> bool {
        self.role == Role::Peer
    }

    pub(crate) fn runs(&self, scenario: Scenario) -> bool {
        self.scenarios.iter().any(|own| own.id == scenario.id)
    }

    /// Returns the kind of target with which this configuration sells some items.
    pub(crate) fn sale(&self) -> fn(Vec<String>) -> Target {
        let single_call = [SHARED_VALUE, BASELINE_VALUE, WATCH, WATCH_PIPELINED, LUA];
        if single_call.iter().any(|config| config.id == self.id) {
            Target::Update
        } else {
            |mut items| match items.len() {
                1 => Target::Sale(items.remove(0)),
                _ => Target::Transfer(items),
            }
        }
    }
}

/// The configuration that the reports compare with the peers. Its sales are fenced.
pub(crate) const LEASEHOLD: Config = Config {
    id: "leasehold",
    label: "leasehold",
    role: Role::Leasehold,
    toolchain: Toolchain::Leasehold,
    scenarios: SCENARIOS,
};

pub(crate) const SHARED_VALUE: Config = Config {
    id: "leasehold-value",
    label: "leasehold, `SharedValue`",
    role: Role::Leasehold,
    toolchain: Toolchain::Leasehold,
    scenarios: DATA_SCENARIOS,
};

pub(crate) const BASELINE_VALUE: Config = Config {
    id: "baseline-value",
    label: "baseline, `SharedValue`",
    role: Role::Baseline,
    toolchain: Toolchain::Baseline,
    ..SHARED_VALUE
};

pub(crate) const UNFENCED: Config = Config {
    id: "leasehold-unfenced",
    label: "leasehold, unfenced",
    role: Role::Leasehold,
    toolchain: Toolchain::Leasehold,
    scenarios: &[STOCK_ONE, STOCK_MANY],
};

pub(crate) const WATCH: Config = Config {
    id: "watch",
    label: "`WATCH` loop",
    role: Role::Reference,
    toolchain: Toolchain::Leasehold,
    scenarios: &[STOCK_ONE, STOCK_HOT, STOCK_MANY],
};

pub(crate) const WATCH_PIPELINED: Config = Config {
    id: "watch-pipelined",
    label: "`WATCH` loop, pipelined",
    scenarios: &[
        STOCK_ONE,
        STOCK_HOT,
        STOCK_MANY,
        TRANSFER_UNCONTENDED,
        TRANSFER_PAIRS,
        TRANSFER_MANY,
        TRANSFER_WIDE,
        TRANSFER_FEE,
    ],
    ..WATCH
};

pub(crate) const LUA: Config = Config {
    id: "lua",
    label: "Lua script",
    role: Role::Reference,
    toolchain: Toolchain::Leasehold,
    scenarios: DATA_SCENARIOS,
};

pub(crate) const RLOCK: Config = Config {
    id: "rlock-default",
    label: "rlock",
    role: Role::Peer,
    toolchain: Toolchain::Rust,
    scenarios: &[
        CONTENDED,
        LONG_HOLD,
        IDLE,
        UNCONTENDED,
        NEW_NAMES,
        RWLOCK,
        MULTI_MUTEX,
        MULTI_MUTEX_UNCONTENDED,
        BATCH_64,
        BATCH_256,
        BATCH_WATCHDOG,
        BATCH_FAR,
        TRANSFER_UNCONTENDED,
        TRANSFER_PAIRS,
        TRANSFER_MANY,
        TRANSFER_WIDE,
        TRANSFER_FEE,
    ],
};

pub(crate) const RLOCK_1MS: Config = Config {
    id: "rlock-1ms",
    label: "rlock, 1 ms retry",
    role: Role::Peer,
    toolchain: Toolchain::Rust,
    scenarios: &[
        CONTENDED,
        LONG_HOLD,
        RWLOCK,
        MULTI_MUTEX,
        MULTI_MUTEX_WIDE,
        TRANSFER_PAIRS,
        TRANSFER_MANY,
        TRANSFER_WIDE,
        TRANSFER_FEE,
    ],
};

pub(crate) const REDISSON: Config = Config {
    id: "redisson",
    label: "Redisson",
    role: Role::Peer,
    toolchain: Toolchain::Java,
    scenarios: &[
        CONTENDED,
        UNCONTENDED,
        NEW_NAMES,
        BATCH_64,
        STOCK_ONE,
        STOCK_HOT,
        STOCK_MANY,
        TRANSFER_UNCONTENDED,
        TRANSFER_PAIRS,
        TRANSFER_MANY,
        TRANSFER_WIDE,
        TRANSFER_FEE,
        SEMAPHORE,
        SEMAPHORE_UNCONTENDED,
        RWLOCK,
        MULTI_MUTEX,
        MULTI_MUTEX_UNCONTENDED,
        REENTRANT,
    ],
};

pub(crate) const CONFIGS: &[Config] = &[
    LEASEHOLD,
    SHARED_VALUE,
    UNFENCED,
    Config {
        id: "leasehold-fair",
        label: "leasehold, `FairMutex`",
        role: Role::Leasehold,
        toolchain: Toolchain::Leasehold,
        scenarios: &[CONTENDED],
    },
    Config {
        id: "baseline",
        label: "baseline",
        role: Role::Baseline,
        toolchain: Toolchain::Baseline,
        scenarios: SCENARIOS,
    },
    BASELINE_VALUE,
    Config {
        id: "blpop",
        label: "bare `BLPOP` (the limit)",
        role: Role::Reference,
        toolchain: Toolchain::Leasehold,
        scenarios: &[CONTENDED],
    },
    WATCH,
    WATCH_PIPELINED,
    LUA,
    Config {
        id: "rslock-default",
        label: "rslock",
        role: Role::Peer,
        toolchain: Toolchain::Rust,
        scenarios: &[
            CONTENDED,
            UNCONTENDED,
            NEW_NAMES,
            BATCH_64,
            BATCH_WATCHDOG,
            BATCH_FAR,
            REDLOCK_UNCONTENDED,
            REDLOCK_NEW_NAMES,
            REDLOCK_CONTENDED,
        ],
    },
    Config {
        id: "rslock-1ms",
        label: "rslock, 1 ms retry",
        role: Role::Peer,
        toolchain: Toolchain::Rust,
        scenarios: &[CONTENDED, LONG_HOLD, REDLOCK_KILLED],
    },
    Config {
        id: "rslock-spin",
        label: "rslock, busy retry",
        role: Role::Peer,
        toolchain: Toolchain::Rust,
        scenarios: &[REDLOCK_CONTENDED],
    },
    Config {
        id: "rslock-tasks",
        label: "rslock, runtime thread",
        role: Role::Peer,
        toolchain: Toolchain::Rust,
        scenarios: &[BATCH_64, BATCH_256, REDLOCK_THREADS, REDLOCK_FAR],
    },
    RLOCK,
    RLOCK_1MS,
    Config {
        id: "redsync-default",
        label: "redsync",
        role: Role::Peer,
        toolchain: Toolchain::Go,
        scenarios: &[CONTENDED, BATCH_64],
    },
    Config {
        id: "redsync-1ms-1p",
        label: "redsync, 1 ms retry",
        role: Role::Peer,
        toolchain: Toolchain::Go,
        scenarios: &[CONTENDED, UNCONTENDED, NEW_NAMES],
    },
    Config {
        id: "redsync-1ms-failfast-1p",
        label: "redsync, 1 ms retry, fail fast",
        role: Role::Peer,
        toolchain: Toolchain::Go,
        scenarios: &[REDLOCK_UNCONTENDED, REDLOCK_NEW_NAMES],
    },
    Config {
        id: "rueidislock",
        label: "rueidislock",
        role: Role::Peer,
        toolchain: Toolchain::Go,
        scenarios: &[UNCONTENDED, NEW_NAMES, BATCH_64],
    },
    Config {
        id: "rueidislock-1p",
        label: "rueidislock, one thread",
        role: Role::Peer,
        toolchain: Toolchain::Go,
        scenarios: &[CONTENDED],
    },
    REDISSON,
    Config {
        id: "redisson-fair",
        label: "Redisson, fair lock",
        role: Role::Peer,
        toolchain: Toolchain::Java,
        scenarios: &[CONTENDED, LONG_HOLD, STOCK_ONE, STOCK_HOT],
    },
    Config {
        id: "python-redis-lock",
        label: "python-redis-lock",
        role: Role::Peer,
        toolchain: Toolchain::Python,
        scenarios: &[CONTENDED, UNCONTENDED, NEW_NAMES, BATCH_64, LONG_HOLD, IDLE],
    },
];
