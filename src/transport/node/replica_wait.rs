//! Waits for replicas with `WAIT`, which covers every earlier write on its own socket.
//!
//! It follows those writes in the same round trip. If fewer replicas acknowledge than `min_replicas`
//! requires, the request fails. If only optional ones are missing, [`replicas`](super::replicas)
//! decides whether its reply counts.

use std::sync::Arc;
use std::time::{Duration, Instant};

use redis::Value;

use super::primacy::Primacy;
use super::replica_warnings::Warnings;
use crate::error::{Delivery, Error, ErrorKind};
use crate::transport::connection::Capability;
use crate::transport::failure::{Cause, Failure};

/// How many replicas have acknowledged a write.
#[derive(Clone, Copy)]
pub(super) struct Acks {
    pub(super) count: u32,
    /// When the write was sent, and when the primary had applied it at the latest.
    pub(super) sent_at: Instant,
    pub(super) written_at: Instant,
}

impl Acks {
    /// For a write whose reply has just arrived, and that no `WAIT` has followed.
    pub(super) fn none() -> Self {
        let now = Instant::now();
        Self {
            count: 0,
            sent_at: now,
            written_at: now,
        }
    }
}

/// One `WAIT` command. It is never resent, because on a new socket it would succeed without
/// confirming anything.
pub(super) struct ReplicaWait {
    pub(super) primacy: Arc<Primacy>,
    pub(super) warnings: Arc<Warnings>,
    /// The number to wait for.
    pub(super) wanted: u32,
    /// The number below which the request fails.
    pub(super) required: u32,
    /// How long the server waits.
    pub(super) duration: Duration,
    /// When this was created, which is just before it is sent together with its writes.
    pub(super) sent_at: Instant,
}

impl ReplicaWait {
    pub(super) fn encode(&self) -> Vec<u8> {
        // To `WAIT`, zero means forever.
        let millis = self.duration.as_millis().max(1);
        redis::cmd("WAIT")
            .arg(self.wanted)
            .arg(millis)
            .get_packed_command()
    }

    /// Interprets the `reply`, for writes that the primary had applied by `written_at`. Every
    /// failure therefore says that they may have been applied.
    pub(super) fn conclude(
        &self,
        written_at: Instant,
        reply: Result<Value, Failure>,
    ) -> Result<Acks, Failure> {
        let endpoint = &self.primacy.endpoint;
        let is_optional = self.required == 0;
        let count = match reply {
            Ok(Value::Int(count)) => count.try_into().unwrap_or(0),
            Ok(_) => return Err(Failure::malformed(&endpoint.address(), "WAIT")),
            // The primary has just replied, and checks the timeout of `WAIT` only now and then. If
            // it has died instead, the prober finds that out.
            Err(failure) if failure.cause == Cause::TimedOut => 0,
            Err(failure) if is_optional && failure.error.kind() == ErrorKind::Unsupported => {
                endpoint.capabilities.forget(Capability::Wait);
                0
            }
            Err(failure) => return Err(failure.with_delivery(Delivery::MaybeApplied)),
        };
        let delay = written_at.elapsed();
        if count >= self.wanted {
            self.warnings.acknowledged(delay);
        }
        if count >= self.required {
            // A wait for optional replicas is either brief or the prober's, which reports its own.
            if !is_optional {
                self.warnings.waited(delay);
            }
            endpoint.health.record_replica_wait(delay);
            return Ok(Acks {
                count,
                sent_at: self.sent_at,
                written_at,
            });
        }
        let address = endpoint.address();
        let message = format!(
            "{count} of the {} required replicas of {address} acknowledged within {} ms",
            self.required,
            self.duration.as_millis()
        );
        let error = Error::new(ErrorKind::Replication, message);
        Err(Failure::maybe_applied(error.on_node(&address)))
    }
}
