//! One request, whichever thread sends it: its bytes, its replies, and when it is sent again.

use std::mem;
use std::time::Instant;

use redis::Value;

use crate::error::Delivery;
use crate::transport::budget::Budget;
use crate::transport::command::{Command, Lane, Scope};
use crate::transport::connection::{Endpoint, Term};
use crate::transport::failure::{Cause, Failure};
use crate::transport::invocation::Invocation;
use crate::transport::replication::Acks;

/// Gives a request at most one more attempt, on another socket to the same node.
#[derive(Default)]
pub(super) struct Resend {
    /// See [`Policy::is_retry_safe`](crate::transport::Policy::is_retry_safe).
    is_safe: bool,
    /// The delivery of the first attempt, once the second has been granted.
    earlier: Option<Delivery>,
}

impl Resend {
    /// Returns whether to try again after `failure`.
    ///
    /// | The first attempt | It was not applied | It may have been applied |
    /// |---|---|---|
    /// | Was disconnected | Retried | Retried if that is safe |
    /// | Timed out | Retried if the host has another address, and time is left | Fails |
    /// | Failed in another way | Fails | Fails |
    ///
    /// Another address helps because a socket that was open when its machine died just times out.
    /// A watchdog's renewal does without that retry; see `Driver::fail_unwritten`.
    pub(super) fn try_use(
        &mut self,
        endpoint: &Endpoint,
        failure: &Failure,
        budget: Budget,
    ) -> bool {
        let may_help = match (&failure.cause, failure.delivery) {
            (Cause::Disconnected, Delivery::NotApplied) => true,
            (Cause::Disconnected, Delivery::MaybeApplied) => self.is_safe,
            (Cause::TimedOut, Delivery::NotApplied) => {
                endpoint.has_several_addresses() && !budget.remaining().is_zero()
            }
            _ => false,
        };
        if !may_help || self.earlier.is_some() {
            return false;
        }
        self.earlier = Some(failure.delivery);
        true
    }
}

/// Commands that are written together, and fail or succeed together.
pub(super) struct Request {
    /// Plain commands. They precede the script, if there is one.
    pub(super) commands: redis::Pipeline,
    script: Option<ScriptCall>,
    pub(super) budget: Budget,
    /// Whether to check an idle socket with a `PING` first.
    pub(super) needs_ping: bool,
    pub(super) needs_eviction_check: bool,
    /// Whether the server delays the first reply on purpose, so that it says nothing about the link.
    pub(super) is_slow: bool,
    /// The replicas that the script needs.
    pub(super) scope: Scope,
    /// Whether the first command is the question about the replicas.
    pub(super) has_survey: bool,
    resend: Resend,

    // The remaining fields describe the latest attempt.
    /// When it was written, or else when the request was created.
    pub(super) since: Instant,
    /// The term of its connection.
    pub(super) term: Term,
    pub(super) replies: Vec<Result<Value, Failure>>,
    /// The result of the `WAIT` behind it, if there was one.
    pub(super) acks: Option<Result<Acks, Failure>>,
}

struct ScriptCall {
    invocation: Invocation,
    /// See [`Policy::is_blind`](crate::transport::Policy::is_blind).
    is_blind: bool,
    /// Whether to send the script itself rather than its hash.
    includes_source: bool,
}

impl Request {
    pub(super) fn new(commands: redis::Pipeline, budget: Budget) -> Self {
        Self {
            commands,
            script: None,
            budget,
            needs_ping: false,
            needs_eviction_check: false,
            is_slow: false,
            scope: Scope::None,
            has_survey: false,
            resend: Resend::default(),
            since: Instant::now(),
            term: Term::default(),
            replies: Vec::new(),
            acks: None,
        }
    }

    pub(super) fn script(command: &impl Command, budget: Budget) -> Self {
        let policy = command.policy();
        let mut request = Self::new(redis::pipe(), budget);
        request.script = Some(ScriptCall {
            invocation: command.invocation(),
            is_blind: policy.is_blind,
            includes_source: policy.is_blind,
        });
        // A blind command must be written even if no reply arrives, and a renewal can simply be
        // repeated.
        request.needs_ping = !policy.is_blind && policy.lane != Lane::Renewals;
        request.scope = policy.replicas;
        request.needs_eviction_check = policy.needs_eviction_check;
        request.resend.is_safe = policy.is_retry_safe;
        request
    }

    /// Omits the script if the `previous` request on the same connection has just loaded it.
    pub(super) fn follow(&mut self, previous: &Self) {
        if let (Some(call), Some(previous)) = (&mut self.script, &previous.script)
            && previous.is_blind
            && call.invocation.has_script_of(&previous.invocation)
        {
            call.includes_source = false;
        }
    }

    /// Omits the script from a resend if one of the `earlier` requests on its connection carries it.
    ///
    /// A server without the script rejects all requests that were written together. If each of them
    /// came back with the source, hundreds of renewals could fill a slow link until they time out.
    pub(super) fn share_source<'a>(&mut self, earlier: impl Iterator<Item = &'a Self>) {
        if let Some(call) = &mut self.script
            && call.includes_source
            && !call.is_blind
        {
            let mut calls = earlier.filter_map(|request| request.script.as_ref());
            call.includes_source = !calls.any(|other| {
                other.includes_source && call.invocation.has_script_of(&other.invocation)
            });
        }
    }

    /// Begins an attempt on a connection of `term`, and appends what to write there to `bytes`.
    pub(super) fn encode(&mut self, term: Term, bytes: &mut Vec<u8>) {
        self.since = Instant::now();
        self.term = term;
        self.replies.clear();
        self.acks = None;
        for command in self.commands.cmd_iter() {
            command.write_packed_command(bytes);
        }
        match &self.script {
            Some(call) if call.includes_source => bytes.extend(call.invocation.eval()),
            Some(call) => bytes.extend(call.invocation.evalsha()),
            None => {}
        }
    }

    /// Whether every command has its reply.
    pub(super) fn is_answered(&self) -> bool {
        self.replies.len() == self.commands.len() + usize::from(self.script.is_some())
    }

    /// Ends an attempt that has not been written.
    pub(super) fn fail(&mut self, failure: Failure) {
        self.replies = vec![Err(failure)];
    }

    /// Returns the failure of the last command, which is the one that the others are sent for.
    pub(super) fn failure(&self) -> Option<&Failure> {
        self.replies.last()?.as_ref().err()
    }

    /// Returns all replies, or else the first failure.
    pub(super) fn take_replies(&mut self) -> Result<Vec<Value>, Failure> {
        mem::take(&mut self.replies).into_iter().collect()
    }

    /// Returns whether to make another attempt, and prepares the request for that.
    pub(super) fn prepare_resend(&mut self, endpoint: &Endpoint) -> bool {
        let Some(Err(failure)) = self.replies.last() else {
            return false;
        };
        if let Some(call) = &mut self.script
            && failure.cause == Cause::NoScript
            && !call.includes_source
        {
            call.includes_source = true;
            return true;
        }
        self.resend.try_use(endpoint, failure, self.budget)
    }

    /// Returns whether an attempt before the latest may have been applied.
    pub(super) fn earlier_delivery(&self) -> Delivery {
        self.resend.earlier.unwrap_or(Delivery::NotApplied)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::exchange::Exchange;
    use super::*;
    use crate::transport::budget::Timeouts;

    static FIRST: &str = "return 'first'";
    static SECOND: &str = "return 'second'";

    /// Returns a request that the server has rejected with `NOSCRIPT`.
    fn resend(source: &'static str) -> Request {
        let timeouts = Timeouts {
            connect: Duration::from_secs(1),
            io: Duration::from_secs(1),
        };
        let mut request = Request::new(redis::pipe(), timeouts.budget());
        request.script = Some(ScriptCall {
            invocation: Invocation::script(source, "hash", &["key"]),
            is_blind: false,
            includes_source: true,
        });
        request
    }

    #[test]
    fn resends_on_one_connection_carry_each_script_once() {
        let requests = [FIRST, FIRST, SECOND, FIRST, SECOND].map(resend);
        let bytes = Exchange::new().send(requests, Term::default(), None);
        let text = String::from_utf8(bytes).unwrap();
        assert_eq!(text.matches(FIRST).count(), 1);
        assert_eq!(text.matches(SECOND).count(), 1);
        assert_eq!(text.matches("EVALSHA").count(), 3);
    }
}
