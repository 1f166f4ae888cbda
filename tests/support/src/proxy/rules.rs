//! Rules: which commands meet which fault, and how often.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use super::shared::Shared;

/// A command as a client sent it.
#[derive(Clone, Debug)]
pub struct Request {
    name: String,
    /// The arguments, beginning with the command's name.
    pub args: Vec<Vec<u8>>,
}

impl Request {
    pub(super) fn new(args: Vec<Vec<u8>>) -> Request {
        let name = args
            .first()
            .map(|name| String::from_utf8_lossy(name).to_uppercase());
        Request {
            name: name.unwrap_or_default(),
            args,
        }
    }

    /// The name in capitals.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether an argument contains the text. The source of an EVAL is an argument, too.
    pub fn contains(&self, text: &str) -> bool {
        let text = text.as_bytes();
        text.is_empty()
            || self
                .args
                .iter()
                .any(|arg| arg.windows(text.len()).any(|window| window == text))
    }

    pub(super) fn size(&self) -> usize {
        self.args.iter().map(|arg| arg.len() + 32).sum()
    }
}

/// The fault to inject into a matching request.
#[derive(Clone, Debug)]
pub enum Action {
    /// The request never reaches the server, and there is no reply.
    DropRequest,
    /// The server executes the command, but the reply never reaches the client.
    DropReply,
    /// The client's connection is closed, and the command never reaches the server.
    DisconnectBeforeRequest,
    /// The server executes the command. When the reply comes, the client's connection is closed
    /// instead.
    DisconnectBeforeReply,
    /// The request reaches the server this much later, even if the client has hung up. Later
    /// requests on the same connection wait behind it.
    DelayRequest(Duration),
    /// The reply, and all later ones on the connection, reach the client this much later.
    DelayReply(Duration),
    /// The request reaches the server twice. The client gets the first reply.
    DuplicateRequest,
    /// The request, and all later ones on the connection, reach the server after the client has
    /// closed the connection. The replies are dropped.
    DeliverAfterClose,
    /// The server executes the command, but the client gets these bytes as the reply. They should
    /// be valid RESP.
    ReplaceReply(Vec<u8>),
}

#[derive(Clone, Copy, Debug)]
pub enum Times {
    Once,
    N(usize),
    Always,
}

type Matcher = Box<dyn Fn(&Request) -> bool + Send + Sync>;

pub(super) struct Rule {
    matches: Matcher,
    action: Action,
    left: AtomicUsize,
    hits: AtomicUsize,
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
    pub(super) fn new(
        matches: impl Fn(&Request) -> bool + Send + Sync + 'static,
        action: Action,
        times: Times,
    ) -> Rule {
        let left = match times {
            Times::Once => 1,
            Times::N(n) => n,
            Times::Always => usize::MAX,
        };
        Rule {
            matches: Box::new(matches),
            action,
            left: AtomicUsize::new(left),
            hits: AtomicUsize::new(0),
        }
    }

    /// Returns the fault if `command` matches, and uses up one of the rule's times.
    pub(super) fn take(&self, command: &Request) -> Option<&Action> {
        if self.left.load(Ordering::SeqCst) == 0 || !(self.matches)(command) {
            return None;
        }
        let less = |left: usize| match left {
            usize::MAX => Some(left),
            _ => left.checked_sub(1),
        };
        self.left
            .fetch_update(Ordering::SeqCst, Ordering::SeqCst, less)
            .ok()
            .map(|_| &self.action)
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

    pub fn wait_hit(&self, timeout: Duration) -> bool {
        self.wait_hits(1, timeout)
    }

    pub fn wait_hits(&self, hits: usize, timeout: Duration) -> bool {
        self.shared.wait_until(timeout, |_| self.hits() >= hits)
    }

    /// Removes the rule. Requests that already matched are still affected.
    pub fn remove(&self) {
        self.rule.left.store(0, Ordering::SeqCst);
        self.shared.forget(&self.rule);
    }
}

impl Shared {
    pub(super) fn hit(&self, rule: Option<&Arc<Rule>>) {
        if let Some(rule) = rule {
            self.change(|_| rule.hits.fetch_add(1, Ordering::SeqCst));
        }
    }
}
