//! Stocks the items that workers sell, and checks the final counts against the sales.
//!
//! An account is an item too, and a transfer is a sale of several.

use std::collections::BTreeMap;

use redis::{Commands, Connection};

use crate::protocol::Result;
use crate::target::{Target, settle, stock_key};
use crate::workload::{History, unique_name};

/// Large enough that no round sells out, which the Lua script treats as an error.
const INITIAL_COUNT: i64 = 1_000_000_000;
/// The number of sales after which a worker's random choices repeat.
const PERIOD: usize = 100;

/// The items of one sale.
#[derive(Clone, Copy)]
pub(crate) struct Basket {
    pub(crate) members: usize,
    pub(crate) out_of: usize,
    /// Whether every sale also has one common item, as a fee account is.
    pub(crate) has_fee: bool,
}

impl Basket {
    /// Redisson locks in the given order, so the names are sorted. That of the fee account is the
    /// last and the shortest, so every library holds it as briefly as it can.
    fn choose(self, prefix: &str) -> Vec<String> {
        let mut numbers = fastrand::choose_multiple(0..self.out_of, self.members);
        numbers.sort_unstable();
        let names = numbers.iter().map(|number| format!("{prefix}-{number:04}"));
        let fee = self.has_fee.then(|| format!("{prefix}-fee"));
        names.chain(fee).collect()
    }
}

pub(crate) struct Stock {
    /// The sales that each worker cycles through.
    pub(crate) plans: Vec<Vec<Target>>,
    /// The expected count for each key.
    counts: BTreeMap<String, i64>,
}

impl Stock {
    /// `sale` returns the target that sells some items.
    pub(crate) fn create(
        server: &mut Connection,
        basket: Basket,
        workers: usize,
        sale: fn(Vec<String>) -> Target,
    ) -> Result<Self> {
        let prefix = unique_name();
        let mut plans = vec![Vec::new(); workers];
        let mut counts = BTreeMap::new();
        for plan in &mut plans {
            for _ in 0..PERIOD {
                let items = basket.choose(&prefix);
                counts.extend(items.iter().map(|item| (stock_key(item), INITIAL_COUNT)));
                plan.push(sale(items));
            }
        }
        redis::cmd("MSET").arg(&counts).exec(server)?;
        Ok(Self { plans, counts })
    }

    /// Fails unless each item's count has changed by exactly its sales, which implies that
    /// transfers have kept the sum.
    pub(crate) fn verify(mut self, server: &mut Connection, history: &History) -> Result<()> {
        for sample in &history.samples {
            let items = sample.target(&self.plans).names();
            let mut changes = vec![0; items.len()];
            settle(&mut changes);
            for (item, change) in items.iter().zip(changes) {
                *self.counts.entry(stock_key(item)).or_default() += change;
            }
        }
        let keys: Vec<_> = self.counts.keys().collect();
        let counts: Vec<i64> = server.mget(keys)?;
        for ((key, expected), count) in self.counts.into_iter().zip(counts) {
            if count != expected {
                return Err(format!("{key} is {count}, but its sales leave {expected}").into());
            }
        }
        Ok(())
    }
}
