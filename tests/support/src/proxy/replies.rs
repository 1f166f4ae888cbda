//! Matches replies to the requests that are in flight on a connection.

use std::collections::{HashSet, VecDeque};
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
    Replace(Vec<u8>),
    /// Withholds the reply until the server has also executed the duplicate request.
    Buffer,
    /// Sends the withheld reply in place of the duplicate's.
    SendBuffered,
}

pub(super) struct MatchedReply {
    pub(super) action: ReplyAction,
    /// The rule to credit with a hit. Set only for the first reply to a request.
    pub(super) rule: Option<Arc<Rule>>,
    /// Whether this reply completes the request. Pub/Sub commands get one reply per channel.
    pub(super) is_last: bool,
}

#[derive(Debug)]
struct PendingRequest {
    action: ReplyAction,
    rule: Option<Arc<Rule>>,
    is_pubsub: bool,
    remaining: ReplyCount,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum ReplyCount {
    Exactly(usize),
    /// One reply per subscription of this kind, and at least one.
    PerSubscription(&'static str),
}

#[derive(Debug, Default)]
pub(super) struct ReplyTracker {
    pending: VecDeque<PendingRequest>,
    /// The kind (such as `psubscribe`) and channel of each active subscription.
    subscriptions: HashSet<(String, Vec<u8>)>,
}

impl ReplyTracker {
    pub(super) fn push(&mut self, request: &Request, action: ReplyAction, rule: Option<Arc<Rule>>) {
        let is_pubsub = request.name().ends_with("SUBSCRIBE");
        let remaining = match (request.name(), request.args.len() - 1) {
            ("UNSUBSCRIBE", 0) => ReplyCount::PerSubscription("subscribe"),
            ("PUNSUBSCRIBE", 0) => ReplyCount::PerSubscription("psubscribe"),
            ("SUNSUBSCRIBE", 0) => ReplyCount::PerSubscription("ssubscribe"),
            (_, channels @ 1..) if is_pubsub => ReplyCount::Exactly(channels),
            _ => ReplyCount::Exactly(1),
        };
        self.pending.push_back(PendingRequest {
            action,
            rule,
            is_pubsub,
            remaining,
        });
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Attributes `frame` to the oldest pending request. Returns `None` for an unsolicited frame,
    /// such as a Pub/Sub message or an error that rejects the connection.
    pub(super) fn match_reply(&mut self, frame: &[u8]) -> Option<MatchedReply> {
        let fields = resp::bulk_strings(frame);
        let kind = String::from_utf8_lossy(fields.first().copied().unwrap_or_default());
        let is_push = frame.starts_with(b">") && !kind.ends_with("subscribe");
        let is_message = matches!(&*kind, "message" | "pmessage" | "smessage");
        if is_push || (is_message && !self.subscriptions.is_empty()) {
            return None;
        }
        let request = self.pending.front_mut()?;
        let remaining = match request.remaining {
            ReplyCount::Exactly(n) => n,
            ReplyCount::PerSubscription(kind) => {
                let active = self.subscriptions.iter().filter(|(k, _)| k == kind);
                active.count().max(1)
            }
        };
        request.remaining = ReplyCount::Exactly(remaining - 1);
        if request.is_pubsub
            && let Some(channel) = fields.get(1)
        {
            let subscription = (kind.replace("unsubscribe", "subscribe"), channel.to_vec());
            if kind.ends_with("unsubscribe") {
                self.subscriptions.remove(&subscription);
            } else {
                self.subscriptions.insert(subscription);
            }
        }
        let action = match &mut request.action {
            // The replacement is sent once, even if the request has several replies.
            ReplyAction::Replace(bytes) => ReplyAction::Replace(std::mem::take(bytes)),
            action => action.clone(),
        };
        Some(MatchedReply {
            action,
            rule: request.rule.take(),
            is_last: remaining == 1,
        })
    }

    /// Removes the oldest request if all of its replies have arrived. Call this before forwarding
    /// the reply, so that the client's next request counts as a new round trip.
    pub(super) fn pop_completed(&mut self) {
        let oldest = self.pending.front();
        if oldest.is_some_and(|request| request.remaining == ReplyCount::Exactly(0)) {
            self.pending.pop_front();
        }
    }
}
