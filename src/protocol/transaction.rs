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
//! The transaction of `Client::query` has no fences, so its first half is only the `MULTI`.

use std::any::type_name;
use std::sync::Arc;
use std::time::Instant;

use redis::{
    Arg, Cmd, ConnectionLike, FromRedisValue, Pipeline, RedisResult, Value, from_redis_value_ref,
};

use super::command_keys::keys_of;
use super::command_reads::is_read;
use super::keys::{DataKeys, Keys};
use super::record::Owner;
use crate::error::{Delivery, Error, ErrorKind, KeyProblem, Result};
use crate::transport::{KeyGroup, Watched};

/// Commands that would escape the transaction, change the state of a pooled connection, or delete
/// the lock without naming it.
const FORBIDDEN: &str = "ASKING AUTH CLIENT DISCARD EXEC FLUSHALL FLUSHDB HELLO MONITOR MULTI \
    PSUBSCRIBE PSYNC PUNSUBSCRIBE QUIT READONLY READWRITE REPLCONF RESET SCRIPT SELECT SFLUSH \
    SSUBSCRIBE SUBSCRIBE SUNSUBSCRIBE SWAPDB SYNC TRIMSLOTS UNSUBSCRIBE UNWATCH WATCH";

/// A lock that must still be held when a transaction commits.
pub(crate) struct Fence {
    pub(crate) keys: Arc<Keys>,
    pub(crate) owner: Owner,
}

/// What a shared value must still hold when an update writes it. Its lock does not stop another
/// program from writing it.
#[derive(Clone)]
pub(crate) struct Expected {
    pub(crate) key: Arc<str>,
    /// `None` if there was no value.
    pub(crate) data: Option<Arc<Vec<u8>>>,
    /// From when on a value that is gone counts as expired, rather than as deleted.
    pub(crate) may_expire_from: Option<Instant>,
}

impl Expected {
    pub(super) fn may_be_missing(&self) -> bool {
        self.data.is_none() || self.may_expire_from.is_some_and(|at| Instant::now() >= at)
    }

    fn is_met_by(&self, reply: &Value) -> bool {
        match reply {
            Value::BulkString(stored) => self.data.as_deref() == Some(stored),
            Value::Nil => self.may_be_missing(),
            _ => false,
        }
    }

    pub(crate) fn unmet() -> Error {
        let message = "the value has changed during the update, so nothing was written";
        Error::new(ErrorKind::Changed, message)
    }
}

pub(crate) struct Transaction<'a> {
    /// Selects the node.
    keys: Arc<dyn KeyGroup>,
    fences: Vec<Fence>,
    /// Makes the commit depend on a shared value too.
    pub(crate) expected: Option<&'a Expected>,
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
        for command in pipeline.cmd_iter() {
            check_command(command, &fences)?;
        }
        Ok(Self {
            keys,
            fences,
            expected: None,
            pipeline,
        })
    }

    pub(crate) fn has_key(&self) -> bool {
        first_key(self.pipeline).is_some()
    }

    /// Converts the results of a successful `EXEC` as `Pipeline::query` would.
    pub(crate) fn decode<T: FromRedisValue>(&self, mut results: Vec<Value>) -> Result<T> {
        // Drop the result of any `EXISTS` that `commit` has appended.
        results.truncate(self.pipeline.len());
        let failed = describe_first_error(&results);
        let key_problem = results.iter().find_map(key_problem);
        let has_nil = results.iter().any(contains_nil);
        if self.pipeline.is_transaction() {
            // An atomic pipeline expects its results as the reply to its own `EXEC`.
            results = vec![Value::Array(results)];
        }
        // The errors of redis-rs are dropped because they quote the data, which may be secret.
        let replies = self.pipeline.query::<Value>(&mut Replay(results));
        let is_single = matches!(&replies, Ok(Value::Array(replies)) if replies.len() == 1);
        if let Ok(replies) = replies
            && let Ok(output) = T::from_redis_value(replies)
        {
            return Ok(output);
        }

        let problem = failed.unwrap_or_else(|| {
            let expected = type_name::<T>();
            let mut problem = format!("the replies are not a `{expected}`");
            let is_collection = T::from_redis_value(Value::Array(Vec::new())).is_ok();
            if is_single && !is_collection && !expected.starts_with('(') {
                problem +=
                    &format!("; even a single reply comes in a tuple, as in `({expected},)`");
            }
            if has_nil {
                problem += "; one is nil, as for a missing key, which may need an `Option`";
            }
            problem
        });
        let error = if self.is_read() {
            Error::new(ErrorKind::Command, problem)
        } else {
            let message = format!("the transaction committed, but {problem}");
            Error::new(ErrorKind::Command, message).with_delivery(Delivery::MaybeApplied)
        };
        Err(error.with_key_problem(key_problem))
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
        let commands = self.pipeline.cmd_iter().map(words_of);
        commands.filter(|words| !loads_script(words)).count() == 1
    }

    fn is_read(&self) -> bool {
        self.pipeline.cmd_iter().all(|command| {
            let Some(Arg::Simple(name)) = command.args_iter().next() else {
                return false;
            };
            is_read(name)
        })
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
        if let Some(Expected { key, .. }) = self.expected {
            // A `WATCH` covers only what follows it, so the value has to be read again. A script
            // could return a digest instead, but hashing a long value would stall the server.
            requests.cmd("WATCH").arg(&**key).get(&**key);
        }
        requests.cmd("MULTI");
    }

    /// The conditions are the fences, and then the shared value.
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
        let broken_fence = fences.position(|(fence, reply)| !is_held(fence, reply));
        // Only the reply to `MULTI` follows the value.
        let stored = &replies[replies.len() - 2];
        let has_changed = self.expected.is_some_and(|it| !it.is_met_by(stored));
        broken_fence.or(has_changed.then_some(self.fences.len()))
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

fn contains_nil(value: &Value) -> bool {
    match value {
        Value::Array(values) => values.iter().any(contains_nil),
        _ => *value == Value::Nil,
    }
}

fn key_problem(result: &Value) -> Option<KeyProblem> {
    match result {
        Value::ServerError(error) if error.code() == "WRONGTYPE" => Some(KeyProblem::WrongType),
        _ => None,
    }
}

fn describe_first_error(results: &[Value]) -> Option<String> {
    for (index, result) in results.iter().enumerate() {
        if let Value::ServerError(error) = result {
            let number = index + 1;
            let code = error.code();
            let details = error.details().unwrap_or("");
            return Some(format!("command {number} failed: {code} {details}"));
        }
    }
    None
}

fn words_of(command: &Cmd) -> Vec<&[u8]> {
    let words = command.args_iter().map(|arg| match arg {
        Arg::Simple(bytes) => bytes,
        // The cursor of a scan.
        _ => b"0",
    });
    words.collect()
}

/// `Pipeline::load_script` adds such a command, which has no key and changes no data.
fn loads_script(words: &[&[u8]]) -> bool {
    let [name, subcommand, ..] = words else {
        return false;
    };
    name.eq_ignore_ascii_case(b"SCRIPT") && subcommand.eq_ignore_ascii_case(b"LOAD")
}

fn first_key(pipeline: &Pipeline) -> Option<&[u8]> {
    let commands = pipeline.cmd_iter().map(words_of);
    let mut commands = commands.filter(|words| !loads_script(words));
    commands.find_map(|words| {
        let (name, args) = words.split_first()?;
        keys_of(name, args).first().copied()
    })
}

/// Rejects a command that is forbidden, or that uses a key of one of the locks.
fn check_command(command: &Cmd, fences: &[Fence]) -> Result<()> {
    let words = words_of(command);
    if loads_script(&words) {
        return Ok(());
    }
    let Some((name, args)) = words.split_first() else {
        return Err(Error::invalid("a command in the transaction is empty"));
    };
    // Redis compares some command names only up to the first NUL.
    let name = name.split(|byte| *byte == 0).next().unwrap_or(name);
    let subcommand = args.first().copied().unwrap_or_default();
    if name.eq_ignore_ascii_case(b"CLUSTER") && subcommand.eq_ignore_ascii_case(b"FLUSHSLOT") {
        let message = "CLUSTER FLUSHSLOT is not allowed in a transaction";
        return Err(Error::invalid(message));
    }
    if let Some(forbidden) = FORBIDDEN
        .split(' ')
        .find(|other| name.eq_ignore_ascii_case(other.as_bytes()))
    {
        return Err(Error::invalid(format!(
            "{forbidden} is not allowed in a transaction"
        )));
    }

    let used = keys_of(name, args);
    let mut reserved = fences.iter().flat_map(|fence| fence.keys.all());
    if let Some(key) = reserved.find(|key| used.contains(&key.as_bytes())) {
        let message = format!("the transaction uses the key {key:?}, which stores the lock itself");
        return Err(Error::invalid(message)
            .with_hint("name the lock differently from its data, such as lock:{stock} for stock"));
    }
    Ok(())
}

/// Feeds received replies to `Pipeline::query`, which alone knows the ignored commands.
struct Replay(Vec<Value>);

impl ConnectionLike for Replay {
    fn req_packed_commands(&mut self, _: &[u8], _: usize, _: usize) -> RedisResult<Vec<Value>> {
        Ok(std::mem::take(&mut self.0))
    }

    fn req_packed_command(&mut self, _: &[u8]) -> RedisResult<Value> {
        unreachable!("a pipeline sends its commands together")
    }

    fn get_db(&self) -> i64 {
        0
    }

    fn check_connection(&mut self) -> bool {
        true
    }

    fn is_open(&self) -> bool {
        true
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
