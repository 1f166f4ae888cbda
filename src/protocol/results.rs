//! Converts the results of an application's commands, or says what has gone wrong.

use std::any::type_name;

use redis::{ConnectionLike, FromRedisValue, Pipeline, RedisResult, Value};

use crate::error::{Delivery, Error, ErrorKind, KeyProblem, Result};

/// What the commands have changed, even if one has failed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    None,
    /// Whatever a single command, such as a script, has written until then.
    OneCommand {
        may_stop_halfway: bool,
    },
    /// All that the other commands of a transaction write.
    Commit,
}

/// Converts the `results` of `pipeline` as `Pipeline::query` would.
pub(super) fn decode<T: FromRedisValue>(
    pipeline: &Pipeline,
    mut results: Vec<Value>,
    effect: Effect,
) -> Result<T> {
    // Drop the result of any `EXISTS` that a fenced transaction has appended.
    results.truncate(pipeline.len());
    let failed = describe_first_error(&results);
    let key_problem = results.iter().find_map(key_problem);
    let has_nil = results.iter().any(contains_nil);
    let lacks_script = results.iter().any(lacks_script);
    if pipeline.is_transaction() {
        // An atomic pipeline expects its results as the reply to its own `EXEC`.
        results = vec![Value::Array(results)];
    }
    // The errors of redis-rs are dropped because they quote the data, which may be secret.
    let replies = pipeline.query::<Value>(&mut Replay(results));
    let is_single = matches!(&replies, Ok(Value::Array(replies)) if replies.len() == 1);
    if let Ok(replies) = replies
        && let Ok(output) = T::from_redis_value(replies)
    {
        return Ok(output);
    }

    let (message, delivery) = match (effect, failed) {
        (Effect::None, Some(failed)) => (failed, Delivery::NotApplied),
        (Effect::None, None) => (mismatch::<T>(is_single, has_nil), Delivery::NotApplied),
        (Effect::OneCommand { may_stop_halfway }, Some(failed))
            if lacks_script || !may_stop_halfway =>
        {
            (failed, Delivery::NotApplied)
        }
        (Effect::OneCommand { .. }, Some(failed)) => (
            format!("{failed}; what it wrote before the error remains"),
            Delivery::MaybeApplied,
        ),
        (Effect::OneCommand { .. }, None) => (
            format!("the command ran, but {}", mismatch::<T>(is_single, has_nil)),
            Delivery::MaybeApplied,
        ),
        (Effect::Commit, failed) => {
            let problem = failed.unwrap_or_else(|| mismatch::<T>(is_single, has_nil));
            let message = format!("the transaction committed, but {problem}");
            (message, Delivery::MaybeApplied)
        }
    };
    let hint = lacks_script.then_some("put load_script() ahead of the script, or use EVAL");
    let error = Error::new(ErrorKind::Command, message).with_hint(hint);
    Err(error.with_delivery(delivery).with_key_problem(key_problem))
}

/// Says why the replies are not a `T`.
fn mismatch<T: FromRedisValue>(is_single: bool, has_nil: bool) -> String {
    let expected = type_name::<T>();
    let mut problem = format!("the replies are not a `{expected}`");
    let is_collection = T::from_redis_value(Value::Array(Vec::new())).is_ok();
    if is_single && !is_collection && !expected.starts_with('(') {
        problem += &format!("; even a single reply comes in a tuple, as in `({expected},)`");
    }
    if has_nil {
        problem += "; one is nil, as for a missing key, which may need an `Option`";
    }
    problem
}

/// The words are checked too, because a script can reply with any code.
fn lacks_script(result: &Value) -> bool {
    matches!(result, Value::ServerError(error) if error.code() == "NOSCRIPT"
        && error.details().is_some_and(|text| text.starts_with("No matching script")))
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
