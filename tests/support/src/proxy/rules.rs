//! Fault injection rules.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use super::resp;
use super::shared::Shared;

/// A command sent by a client.
#[derive(Clone, Debug)]
pub struct Request {
    name: String,
    /// The command name, followed by its arguments.
    pub args: Vec<Vec<u8>>,
    /// Whether this is one of the commands with which a client checks that `WATCH` works.
    pub is_probe: bool,
}

impl Request {
    /// Returns `None` for an empty request, which Redis ignores.
    pub(super) fn parse(raw: &[u8]) -> Option<Request> {
        let args = resp::args(raw);
        Some(Request {
            name: String::from_utf8_lossy(args.first()?).to_uppercase(),
            args: args.into_iter().map(Vec::from).collect(),
            is_probe: false,
        })
    }

    /// Returns the command name in uppercase.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether any argument, including the script source of an `EVAL`, contains `text`.
    pub fn contains(&self, text: &str) -> bool {
        let text = text.as_bytes();
        text.is_empty()
            || self
                .args
                .iter()
                .any(|arg| arg.windows(text.len()).any(|window| window == text))
    }

    /// Returns the approximate memory usage in bytes.
    pub(super) fn size(&self) -> usize {
        self.args.iter().map(|arg| arg.len() + 32).sum()
    }
}

/// The fault to inject into a matching request.
#[derive(Clone, Debug)]
pub enum Action {
    /// Drops the request before it reaches the server.
    DropRequest,
    /// Forwards the request and drops its reply.
    DropReply,
    /// Answers the request with a transient error instead of forwarding it. Unlike a disconnect,
    /// this spares the other requests on its connection.
    Reject,
    /// Answers the request with `OK` instead of forwarding it.
    Ignore,
    /// Disconnects the client instead of forwarding the request.
    DisconnectBeforeRequest,
    /// Forwards the request, then disconnects the client instead of forwarding the reply.
    DisconnectBeforeReply,
    /// Delays the request and those queued behind it. They are delivered even if the client
    /// disconnects in the meantime.
    DelayRequest(Duration),
    /// Delays the reply and those queued behind it.
    DelayReply(Duration),
    /// Withholds the reply and those queued behind it until the rule is removed.
    WithholdReply,
    /// Forwards the request twice. The client receives only the first reply.
    DuplicateRequest,
    /// Withholds this and all subsequent requests on the connection until the client disconnects,
    /// then forwards them and drops their replies.
    DeliverAfterClose,
    /// Forwards the request and replaces its reply with these raw bytes.
    ReplaceReply(Vec<u8>),
    /// Forwards the request and passes the raw bytes of its reply through this function.
    EditReply(fn(&[u8]) -> Vec<u8>),
}

/// How many matching requests a rule applies to.
#[derive(Clone, Copy, Debug)]
pub enum Times {
    Once,
    N(usize),
    Always,
}

/// A predicate that selects the requests to which a rule applies.
pub trait Matcher: Fn(&Request) -> bool + Send + Sync + 'static {}

impl<F: Fn(&Request) -> bool + Send + Sync + 'static> Matcher for F {}

/// Matches a command by its uppercase name. It skips a [probe](Request::is_probe), so that a fault
/// hits the real transaction.
pub fn named(name: &'static str) -> impl Fn(&Request) -> bool {
    move |request| request.name() == name && !request.is_probe
}

/// Replaces a reply with `resp`, followed by CRLF.
pub fn reply_with(resp: &str) -> Action {
    Action::ReplaceReply(format!("{resp}\r\n").into())
}

/// Replaces a reply with a transient error.
pub fn loading_error() -> Action {
    reply_with("-LOADING try again")
}

pub(super) struct Rule {
    matches: Box<dyn Matcher>,
    pub(super) action: Action,
    remaining: AtomicUsize,
    hits: AtomicUsize,
    array_replies: AtomicUsize,
}

impl fmt::Debug for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Rule")
            .field("action", &self.action)
            .field("hits", &self.hits)
            .finish_non_exhaustive()
    }
}

impl Rule {
    pub(super) fn new(matches: impl Matcher, action: Action, times: Times) -> Rule {
        let remaining = match times {
            Times::Once => 1,
            Times::N(n) => n,
            Times::Always => usize::MAX,
        };
        Rule {
            matches: Box::new(matches),
            action,
            remaining: AtomicUsize::new(remaining),
            hits: AtomicUsize::new(0),
            array_replies: AtomicUsize::new(0),
        }
    }

    /// Consumes one use of the rule if it matches `request` and is not exhausted.
    pub(super) fn try_claim(&self, request: &Request) -> bool {
        self.remaining.load(Ordering::SeqCst) > 0
            && (self.matches)(request)
            && self
                .remaining
                .try_update(Ordering::SeqCst, Ordering::SeqCst, |n| n.checked_sub(1))
                .is_ok()
    }

    pub(super) fn record_reply(&self, frame: &[u8]) {
        if !resp::bulk_strings(frame).is_empty() {
            self.array_replies.fetch_add(1, Ordering::SeqCst);
        }
    }

    pub(super) fn record_hit(&self, shared: &Shared) {
        shared.update(|_| self.hits.fetch_add(1, Ordering::SeqCst));
    }
}

/// A handle to a proxy rule. The rule stays active when this is dropped.
#[derive(Debug)]
pub struct RuleHandle {
    pub(super) rule: Arc<Rule>,
    pub(super) shared: Arc<Shared>,
}

impl RuleHandle {
    /// Returns how many times the fault was injected. A hit is counted before the client can
    /// observe it and, for reply faults, after the server has executed the request.
    pub fn hits(&self) -> usize {
        self.rule.hits.load(Ordering::SeqCst)
    }

    /// Returns how many hits of a reply fault were on an array of strings, such as the reply to a
    /// `BLPOP` that did not time out.
    pub fn array_replies(&self) -> usize {
        self.rule.array_replies.load(Ordering::SeqCst)
    }

    /// Waits for the first hit. Returns `false` on timeout.
    pub fn wait_hit(&self, timeout: Duration) -> bool {
        self.wait_hits(1, timeout)
    }

    /// Waits until there have been at least `hits` hits. Returns `false` on timeout.
    pub fn wait_hits(&self, hits: usize, timeout: Duration) -> bool {
        self.shared.wait_until(timeout, |_| self.hits() >= hits)
    }

    /// Removes the rule. Requests that already matched are still affected.
    pub fn remove(&self) {
        self.rule.remaining.store(0, Ordering::SeqCst);
        self.shared
            .update(|state| state.rules.retain(|rule| !Arc::ptr_eq(rule, &self.rule)));
    }
}
