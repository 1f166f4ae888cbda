//! Waits for replicas with `WAIT`, which covers every earlier write on its own socket.
//!
//! It follows those writes in the same round trip, and a survey of the replicas may follow it. If
//! fewer replicas acknowledge than `min_replicas` requires, the request fails. If only optional
//! ones are missing, [`replicas`](super::replicas) decides whether its reply counts.

use std::sync::Arc;
use std::time::{Duration, Instant};

use redis::Value;

use super::replicas::{Replicas, question};
use crate::error::{Delivery, Error, ErrorKind};
use crate::transport::connection::{Capability, Term};
use crate::transport::failure::{Cause, Failure};
use crate::transport::replication::{Acks, BRIEF_WAIT, Trailer};

/// How long before a deadline the server should end a `WAIT`. An idle one can be 100 ms late with
/// that, and the reply still has to arrive.
const MARGIN: Duration = Duration::from_millis(300);

/// The commands of one [`Trailer`]. They are never resent, because on a new socket a `WAIT` would
/// succeed without confirming anything.
pub(super) struct ReplicaWait {
    replicas: Arc<Replicas>,
    term: Term,
    trailer: Trailer,
    /// The number of replicas below which the request fails.
    required: u32,
    /// How long the server waits.
    pub(super) duration: Duration,
    /// How long it then waits for the optional replicas, if they have a `WAIT` of their own. The
    /// reply to the first one clears this.
    optional: Option<Duration>,
    /// When this was created, which is just before it is sent together with its writes.
    sent_at: Instant,
    /// The result of the `WAIT`, until the survey behind it has a reply too.
    count: Option<Result<u32, Failure>>,
}

impl ReplicaWait {
    pub(super) fn new(
        replicas: Arc<Replicas>,
        term: Term,
        trailer: Trailer,
        required: u32,
        duration: Duration,
    ) -> Self {
        Self {
            replicas,
            term,
            trailer,
            required,
            duration,
            optional: None,
            sent_at: Instant::now(),
            count: (trailer.replicas == 0).then_some(Ok(0)),
        }
    }

    /// Gives the optional replicas only a brief part of the time that is `left`. That cannot make a
    /// write count, and the prober gives a slow one the rest. The required ones keep their time.
    pub(super) fn fit_into(&mut self, left: Duration) {
        let brief = self.duration.min(BRIEF_WAIT).min(longest_wait(left));
        if self.required == 0 {
            self.duration = brief;
        } else if self.trailer.replicas > self.required {
            self.optional = Some(brief);
        }
    }

    /// Whether this has a `WAIT`, and not only a survey.
    pub(super) fn waits(&self) -> bool {
        self.trailer.replicas > 0
    }

    pub(super) fn encode(&self, bytes: &mut Vec<u8>) {
        if let Some(brief) = self.optional {
            encode_wait(self.required, self.duration, bytes);
            encode_wait(self.trailer.replicas, brief, bytes);
        } else if self.waits() {
            encode_wait(self.trailer.replicas, self.duration, bytes);
        }
        if self.trailer.has_survey {
            question(&self.replicas.primacy.endpoint).write_packed_command(bytes);
        }
    }

    /// Takes the next `reply`, for writes that the primary had applied by `written_at`. Returns the
    /// result once no further reply is expected.
    pub(super) fn receive(
        &mut self,
        written_at: Instant,
        reply: Result<Value, Failure>,
    ) -> Option<Result<Acks, Failure>> {
        if self.optional.take().is_some() {
            // The second `WAIT` counts the required replicas too, so it alone decides.
            return None;
        }
        let mut is_surveyed = None;
        if self.count.is_some() {
            let reply = reply.as_ref();
            is_surveyed = Some(self.replicas.record_answer(self.term, self.sent_at, reply));
        } else {
            self.count = Some(self.conclude(written_at, reply));
        }
        if self.trailer.has_survey && is_surveyed.is_none() {
            return None;
        }
        Some(self.count.take()?.map(|count| Acks {
            count,
            is_surveyed,
            sent_at: self.sent_at,
            written_at,
        }))
    }

    /// Interprets the `reply` to the `WAIT`. Every failure says that the writes may have been
    /// applied.
    fn conclude(&self, written_at: Instant, reply: Result<Value, Failure>) -> Result<u32, Failure> {
        let endpoint = &self.replicas.primacy.endpoint;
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
        if count >= self.trailer.replicas {
            self.replicas.warnings.acknowledged(delay);
        }
        if count >= self.required {
            // A wait for optional replicas is either brief or the prober's, which reports its own.
            if !is_optional {
                self.replicas.warnings.waited(delay);
            }
            endpoint.health.record_replica_wait(delay);
            return Ok(count);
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

fn encode_wait(replicas: u32, duration: Duration, bytes: &mut Vec<u8>) {
    // To `WAIT`, zero means forever.
    let millis = duration.as_millis().max(1);
    let mut wait = redis::cmd("WAIT");
    wait.arg(replicas).arg(millis).write_packed_command(bytes);
}

/// Returns how long a `WAIT` may take if this much time is `left`. It gets at least a quarter, so
/// that a nearby replica can answer even if there is no time for the [`MARGIN`].
fn longest_wait(left: Duration) -> Duration {
    left.saturating_sub(MARGIN).max(left / 4)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::timing::{MAX_OVERRUN, ROLLBACK_RESERVE};

    #[test]
    fn shortest_call_has_time_for_a_whole_wait_and_a_shorter_one() {
        let lateness = Duration::from_millis(100);
        let budget = MAX_OVERRUN - ROLLBACK_RESERVE;
        assert!(longest_wait(budget) >= BRIEF_WAIT);

        let left = budget - (BRIEF_WAIT + lateness);
        assert!(!longest_wait(left).is_zero());
        assert!(longest_wait(left) + lateness < left);
    }
}
