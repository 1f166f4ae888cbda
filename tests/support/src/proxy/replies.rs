//! Matches replies to the requests that are in flight on a connection.
//!
//! Every request has exactly one reply, because clients and sentinels subscribe to a single channel
//! and never unsubscribe.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use super::resp;
use super::rules::{Request, Rule};

#[derive(Clone, Debug)]
pub(super) enum ReplyAction {
    Forward,
    Drop,
    Disconnect,
    Delay(Duration),
    Withhold,
    Replace(Vec<u8>),
    Edit(fn(&[u8]) -> Vec<u8>),
    /// Withholds the reply until the server has also executed the duplicate request.
    Buffer,
    /// Sends the withheld reply in place of the duplicate's.
    SendBuffered,
}

#[derive(Clone, Debug)]
pub(super) struct PendingReply {
    pub(super) action: ReplyAction,
    /// The rule to credit with a hit.
    pub(super) rule: Option<Arc<Rule>>,
    /// The script that the request loads.
    pub(super) script: Option<&'static str>,
}

#[derive(Debug, Default)]
pub(super) struct ReplyTracker {
    pending: VecDeque<PendingReply>,
    is_subscriber: bool,
}

impl ReplyTracker {
    pub(super) fn push(&mut self, request: &Request, reply: PendingReply) {
        self.is_subscriber |= request.name() == "SUBSCRIBE";
        self.pending.push_back(reply);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Attributes `frame` to the oldest pending request. Returns `None` for an unsolicited frame,
    /// such as a Pub/Sub message or an error that rejects the connection.
    pub(super) fn match_reply(&self, frame: &[u8]) -> Option<PendingReply> {
        let fields = resp::bulk_strings(frame);
        let kind = fields.first().copied().unwrap_or_default();
        let is_push = frame.starts_with(b">") && kind != b"subscribe";
        if is_push || (self.is_subscriber && kind == b"message") {
            return None;
        }
        self.pending.front().cloned()
    }

    /// Removes the oldest request. Call this before forwarding its reply, so that the client's next
    /// request counts as a new round trip.
    pub(super) fn pop_completed(&mut self) {
        self.pending.pop_front();
    }
}
