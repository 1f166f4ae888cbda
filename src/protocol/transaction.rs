//! The two round trips of a fenced transaction.
//!
//! The first watches the lock keys, reads their owners and sends `MULTI`. The application's
//! commands follow only once the server has confirmed all of that, so they can never run outside
//! the transaction. Any later change to a lock key aborts the `EXEC`.
//!
//! If Redis rejects `MULTI`, for example because of an ACL, commands pipelined behind it run
//! unfenced. Probing with `MULTI` and `DISCARD` would not prevent that, because the real `MULTI`
//! could still fail a round trip later.
//!
//! Commands that only read do no harm if they run without the lock, so they can be sent ahead of
//! the first half, in the same round trip. The client discards their results unless the fences
//! hold.
//!
//! The transaction of `Client::query` has no fences, so its first half is only the `MULTI`. A
//! single read needs not even that.

use std::sync::Arc;

use redis::{Cmd, FromRedisValue, Pipeline, Value, from_redis_value_ref};

use super::command_reads::is_read;
use super::commands::{self, first_key, main_commands, may_stop_halfway};
use super::keys::{DataKeys, Keys};
use super::record::Owner;
use super::results::{self, Effect};
use crate::error::Result;
use crate::transport::{KeyGroup, Watched};

/// A lock that must still be held when a transaction commits.
#[derive(Clone)]
pub(crate) struct Fence {
    pub(crate) keys: Arc<Keys>,
    pub(crate) owner: Owner,
}

pub(crate) struct Transaction<'a> {
    /// Selects the node.
    keys: Arc<dyn KeyGroup>,
    fences: Vec<Fence>,
    /// See [`Watched::is_durable`].
    pub(crate) is_durable: bool,
    /// See [`Watched::is_all_or_nothing`].
    pub(crate) is_all_or_nothing: bool,
    pipeline: &'a Pipeline,
}

impl<'a> Transaction<'a> {
    /// There must be at least one fence. Its lock selects the node.
    pub(crate) fn fenced(fences: Vec<Fence>, pipeline: &'a Pipeline) -> Result<Self> {
        Self::new(fences[0].keys.clone(), fences, pipeline)
    }

    /// The first key in `pipeline` selects the node. If it has none, any node does.
    pub(crate) fn unfenced(namespace: &str, pipeline: &'a Pipeline) -> Result<Self> {
        let keys = DataKeys::new(namespace, first_key(pipeline).unwrap_or_default());
        Self::new(Arc::new(keys), Vec::new(), pipeline)
    }

    fn new(keys: Arc<dyn KeyGroup>, fences: Vec<Fence>, pipeline: &'a Pipeline) -> Result<Self> {
        let reserved: Vec<_> = fences.iter().flat_map(|fence| fence.keys.all()).collect();
        commands::check(pipeline, &reserved)?;
        Ok(Self {
            keys,
            fences,
            is_durable: true,
            is_all_or_nothing: false,
            pipeline,
        })
    }

    pub(crate) fn has_key(&self) -> bool {
        first_key(self.pipeline).is_some()
    }

    /// Converts the results of a successful `EXEC` as `Pipeline::query` would.
    pub(crate) fn decode<T: FromRedisValue>(&self, results: Vec<Value>) -> Result<T> {
        let effect = if self.is_read() {
            Effect::None
        } else if self.is_single() && !self.is_conditional() {
            let may_stop_halfway = self.may_stop_halfway();
            Effect::OneCommand { may_stop_halfway }
        } else {
            Effect::Commit
        };
        results::decode(self.pipeline, results, effect)
    }

    fn lock_keys(&self) -> Vec<&str> {
        self.fences.iter().map(|fence| &*fence.keys.lock).collect()
    }
}

impl Watched for Transaction<'_> {
    fn keys(&self) -> &dyn KeyGroup {
        &*self.keys
    }

    fn is_conditional(&self) -> bool {
        !self.fences.is_empty()
    }

    fn is_single(&self) -> bool {
        main_commands(self.pipeline).count() == 1
    }

    fn is_read(&self) -> bool {
        main_commands(self.pipeline).all(|words| words.first().is_some_and(|name| is_read(name)))
    }

    fn is_durable(&self) -> bool {
        self.is_durable
    }

    fn is_all_or_nothing(&self) -> bool {
        self.is_all_or_nothing
    }

    fn may_stop_halfway(&self) -> bool {
        main_commands(self.pipeline).any(|words| may_stop_halfway(words[0]))
    }

    fn commands(&self) -> &Pipeline {
        self.pipeline
    }

    fn prepare(&self, requests: &mut Pipeline) {
        if self.is_conditional() {
            requests.cmd("WATCH").arg(self.lock_keys()).cmd("TIME");
        }
        for Fence { keys, owner } in &self.fences {
            if keys.kind.is_exclusive() {
                requests.cmd("GET").arg(&*keys.lock);
            } else {
                requests.cmd("ZSCORE").arg(&*keys.lock).arg(owner);
            }
        }
        requests.cmd("MULTI");
    }

    fn unmet_condition(&self, replies: &[Value]) -> Option<usize> {
        if !self.is_conditional() {
            return None;
        }
        // The replies are those to `WATCH`, to `TIME`, and then one for each fence.
        let now_ms = match from_redis_value_ref::<(f64, f64)>(&replies[1]) {
            Ok((seconds, micros)) => seconds * 1e3 + micros / 1e3,
            // Without the time, no expiry can be confirmed to lie in the future.
            Err(_) => f64::INFINITY,
        };
        let is_held = |fence: &Fence, reply| {
            if fence.keys.kind.is_exclusive() {
                from_redis_value_ref::<String>(reply)
                    .is_ok_and(|value| Owner::parse(&value) == Some(fence.owner))
            } else {
                // An expired writer stays in the sorted set until the next script removes it.
                from_redis_value_ref::<f64>(reply).is_ok_and(|expiry_ms| expiry_ms > now_ms)
            }
        };
        let mut fences = self.fences.iter().zip(&replies[2..]);
        fences.position(|(fence, reply)| !is_held(fence, reply))
    }

    fn commit(&self, requests: &mut Pipeline) {
        for command in self.pipeline.cmd_iter() {
            requests.add_command(Cmd::clone(command));
        }
        if self.is_conditional() {
            // Makes a cluster verify that the data and the locks are in one slot and on one node.
            requests.cmd("EXISTS").arg(self.lock_keys());
        }
        requests.cmd("EXEC");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::{LockKind, Mode};

    #[test]
    fn fence_of_a_writer_breaks_at_its_expiry() {
        let fence = Fence {
            keys: Arc::new(Keys::new("", "job".into(), LockKind::RwLock).unwrap()),
            owner: Owner::generate(Mode::Write),
        };
        let pipeline = redis::pipe();
        let transaction = Transaction::fenced(vec![fence], &pipeline).unwrap();
        for (expiry, expected) in [(7250, Some(0)), (7251, None)] {
            let time = Value::Array(vec![Value::Int(7), Value::Int(250_000)]);
            let replies = [Value::Okay, time, Value::Int(expiry)];
            assert_eq!(transaction.unmet_condition(&replies), expected);
        }
    }

    #[test]
    fn error_identifies_the_failed_command() {
        let mut pipeline = redis::pipe();
        pipeline.set("a", "text").incr("a", 1);
        let failure = redis::parse_redis_value(b"-ERR not an integer\r\n").unwrap();
        let transaction = Transaction::unfenced("", &pipeline).unwrap();
        let result = transaction.decode::<()>(vec![Value::Okay, failure]);
        let message = result.unwrap_err().to_string();
        assert!(message.contains("command 2 failed: ERR not"), "{message}");
    }
}
