//! Checks that the server that the sentinels name is a primary.
//!
//! They keep naming one that has been made a replica behind their backs. If it is writable, it
//! would grant locks that no other server knows of. Every new connection therefore asks for the
//! role, with `HELLO`, which unlike `ROLE` needs no ACL permission, except on Redis 6.0. The first
//! request follows at once, and its reply counts only if the answer is good. A lookup without a lock
//! asks in the same way, on every topology.

use redis::{RedisResult, Value};

use crate::transport::error_reply::ErrorReply;

pub(in crate::transport) fn question() -> redis::Cmd {
    redis::cmd("HELLO").arg(2).clone()
}

/// Interprets the result of reading the reply. An error is that of the first request.
pub(in crate::transport) fn conclude(received: RedisResult<Value>) -> RedisResult<()> {
    match received.and_then(Value::extract_error) {
        Ok(reply) if is_replica(&reply) => {
            let detail = Some("its role is replica".into());
            Err(redis::make_extension_error("READONLY".into(), detail))
        }
        Err(error) if error.code().is_none() => Err(error),
        // These two are not about `HELLO`, and come only once, before the server hangs up.
        Err(error) if error.code() == Some("DENIED") => Err(error),
        Err(error) if matches!(ErrorReply::of(&error), ErrorReply::TooManyClients) => Err(error),
        _ => Ok(()),
    }
}

fn is_replica(reply: &Value) -> bool {
    let text = |value| redis::from_redis_value_ref::<String>(value).unwrap_or_default();
    let mut fields = reply.as_map_iter().into_iter().flatten();
    fields.any(|(name, value)| text(name) == "role" && text(value) == "replica")
}
