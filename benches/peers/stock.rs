//! Stocks the items that workers sell, and checks the final counts against the sales.

use std::collections::BTreeMap;

use redis::{Commands, Connection};

use crate::protocol::Result;
use crate::target::{Target, stock_key};
use crate::workload::{History, unique_name};

/// Large enough that no round sells out, which the Lua script treats as an error.
const INITIAL_COUNT: i64 = 1_000_000_000;
/// The number of sales after which a worker's random choices repeat.
const PERIOD: usize = 100;

pub(crate) struct Stock {
    /// The sales that each worker cycles through.
    pub(crate) plans: Vec<Vec<Target>>,
    /// The expected count for each key.
    counts: BTreeMap<String, i64>,
}

impl Stock {
    /// `sale` returns the target that sells an item.
    pub(crate) fn create(
        server: &mut Connection,
        items: usize,
        workers: usize,
        sale: fn(String) -> Target,
    ) -> Result<Self> {
        let prefix = unique_name();
        let mut plans = vec![Vec::new(); workers];
        let mut counts = BTreeMap::new();
        for plan in &mut plans {
            for _ in 0..PERIOD {
                let item = format!("{prefix}-{}", fastrand::usize(..items));
                counts.insert(stock_key(&item), INITIAL_COUNT);
                plan.push(sale(item));
            }
        }
        redis::cmd("MSET").arg(&counts).exec(server)?;
        Ok(Self { plans, counts })
    }

    /// Fails unless each item's count has dropped by exactly the number of its sales.
    pub(crate) fn verify(mut self, server: &mut Connection, history: &History) -> Result<()> {
        for sample in &history.samples {
            for item in sample.target(&self.plans).names() {
                *self.counts.entry(stock_key(item)).or_default() -= 1;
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
