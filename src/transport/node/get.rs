//! Reads a string without a fence.

use redis::Value;

use super::confirmation::{Operation, Reply, Stakes};
use super::routing::Addressing;
use super::{Node, direct};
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
        self.run_idempotent(budget, |connection| {
            let mut commands = redis::pipe();
            addressing.prepare(&mut commands);
            commands.get(key);
            let value = match direct::send_all(connection, commands, budget)
                .pop()
                .transpose()?
            {
                Some(Value::Nil) => Ok(None),
                Some(Value::BulkString(data)) => Ok(Some(data)),
                _ => connection.close_if_malformed(Err(Failure::malformed(&self.address(), "GET"))),
            };
            Ok(Reply::new(value?, connection.term(), None, budget))
        })
    }
}
