//! Reads a string without a fence.

use std::mem;

use redis::Value;

use super::confirmation::{Operation, Reply, Stakes};
use super::routing::Addressing;
use super::{Node, direct, lookup};
use crate::transport::budget::Budget;
use crate::transport::command::Scope;
use crate::transport::failure::Failure;

pub(crate) struct Get;

impl Operation for Get {
    type Reply = Option<Vec<u8>>;

    fn stakes(&self, _: &Self::Reply) -> Stakes<'_> {
        Stakes {
            written: None,
            replicas: Scope::None,
            is_durable: false,
            is_tracked: false,
        }
    }
}

impl Node {
    pub(in crate::transport) fn get(
        &self,
        addressing: Addressing,
        key: &str,
        budget: Budget,
    ) -> Result<Reply<Option<Vec<u8>>>, Failure> {
        let mut commands = redis::pipe();
        addressing.prepare(&mut commands);
        commands.get(key);
        let mut pooled = self.pool.checkout(budget)?;
        let mut is_retry = false;
        direct::run_idempotent(&self.endpoint, budget, || {
            self.pool.connect(&mut pooled, budget)?;
            if mem::replace(&mut is_retry, true) {
                lookup::check_role(&self.pool, &mut pooled, budget)?;
            }
            let connection = pooled.managed.connection()?;
            let reply = lookup::send(connection, &commands, budget)?.pop();
            let value = match reply.map(|reply| connection.check(reply)).transpose()? {
                Some(Value::Nil) => Ok(None),
                Some(Value::BulkString(data)) => Ok(Some(data)),
                _ => connection.close_if_malformed(Err(Failure::malformed(&self.address(), "GET"))),
            };
            Ok(Reply::new(value?, connection.term(), None, budget))
        })
    }
}
