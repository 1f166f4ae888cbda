//! Checks that the server that the sentinels name is a primary.
//!
//! They keep naming one that has been made a replica behind their backs. If it is writable, it would
//! grant locks that no other server knows of. Every new connection therefore asks for the role, with
//! `HELLO`, which unlike `ROLE` needs no ACL permission. The first request follows at once, and its
//! reply counts only if the answer is good.

use std::time::Instant;

use parking_lot::Mutex;
use redis::{RedisResult, Value};

use crate::backend::error_reply::ErrorReply;
use crate::timing::SUSPENSION;

/// Whether an endpoint's connections ask for the role. By default, they never do.
#[derive(Default)]
pub(super) struct RoleCheck {
    due_from: Mutex<Option<Instant>>,
}

pub(super) fn request() -> Vec<u8> {
    redis::cmd("HELLO").arg(2).get_packed_command()
}

impl RoleCheck {
    pub(super) fn enabled() -> Self {
        Self {
            due_from: Mutex::new(Some(Instant::now())),
        }
    }

    pub(super) fn is_due(&self) -> bool {
        self.due_from.lock().is_some_and(|at| Instant::now() >= at)
    }

    /// Interprets the result of reading the reply. An error is that of the first request.
    pub(super) fn conclude(&self, received: RedisResult<Value>) -> RedisResult<()> {
        match received.and_then(Value::extract_error) {
            Ok(reply) if is_replica(&reply) => {
                let detail = Some("its role is replica".into());
                Err(redis::make_extension_error("READONLY".into(), detail))
            }
            Ok(_) => Ok(()),
            // Some proxies hang up on a command that they do not know.
            Err(error) if error.is_connection_dropped() => {
                *self.due_from.lock() = Some(Instant::now() + SUSPENSION);
                Err(error)
            }
            Err(error) if error.code().is_none() => Err(error),
            // These two are not about `HELLO`, and come only once, before the server hangs up.
            Err(error) if error.code() == Some("DENIED") => Err(error),
            Err(error) if matches!(ErrorReply::of(&error), ErrorReply::TooManyClients) => {
                Err(error)
            }
            Err(_) => Ok(()),
        }
    }
}

fn is_replica(reply: &Value) -> bool {
    let text = |value| redis::from_redis_value_ref::<String>(value).unwrap_or_default();
    let mut fields = reply.as_map_iter().into_iter().flatten();
    fields.any(|(name, value)| text(name) == "role" && text(value) == "replica")
}
