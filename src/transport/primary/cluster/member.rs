//! A node of the cluster, and what the client has lately seen of it.

use std::ptr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::timing::SUSPENSION;
use crate::transport::connection::Endpoint;
use crate::transport::node::Node;
use crate::util::clock::BootTime;

/// How long a reply shows that a primary has not been replaced. A cluster waits for at least its
/// node timeout before it replaces one that has stopped replying.
const MAX_REPLY_AGE: Duration = Duration::from_secs(1);

pub(crate) struct Member {
    pub(crate) node: Arc<Node>,
    /// Whether the application has configured this address.
    pub(super) is_seed: bool,
    standing: Mutex<Standing>,
}

#[derive(Default)]
struct Standing {
    /// When the latest request that succeeded was sent, unless another has failed since. A query
    /// for the slot map does not count, because a replica or a stranger would answer that too.
    served_at: Option<BootTime>,
    /// When a request last failed or was redirected, which puts all earlier slot maps in doubt.
    doubted_at: Option<BootTime>,
    /// When this node last became a poor source for the slot map.
    passed_over_at: Option<BootTime>,
}

/// Sorts nodes in the order in which to ask them for the slot map.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum QueryOrder {
    /// A seed that was once passed over follows the other seeds, so that a dead one does not delay
    /// every call of an idle client.
    Seed { passed_over_at: Option<BootTime> },
    /// These follow the seeds, because their addresses may have new owners.
    Discovered { passed_over_at: Option<BootTime> },
    /// These take turns at the end.
    RecentlyPassedOver { at: BootTime },
}

impl Member {
    pub(super) fn new(node: Node, is_seed: bool) -> Arc<Self> {
        Arc::new(Self {
            node: Arc::new(node),
            is_seed,
            standing: Mutex::default(),
        })
    }

    pub(super) fn is(&self, endpoint: &Endpoint) -> bool {
        ptr::eq(&*self.node.endpoint, endpoint)
    }

    pub(super) fn record_success(&self, sent_at: BootTime) {
        let mut standing = self.standing.lock();
        // Concurrent requests can finish in any order.
        standing.served_at = standing.served_at.max(Some(sent_at));
    }

    pub(super) fn record_redirect(&self, now: BootTime) {
        self.standing.lock().doubted_at = Some(now);
    }

    pub(super) fn record_failure(&self, now: BootTime) {
        *self.standing.lock() = Standing {
            served_at: None,
            doubted_at: Some(now),
            passed_over_at: Some(now),
        };
    }

    /// Whether this node has served a request so recently that it is still worth sending it one.
    pub(super) fn is_responsive(&self, now: BootTime) -> bool {
        let served_at = self.standing.lock().served_at;
        served_at.is_some_and(|at| now.since(at) < MAX_REPLY_AGE)
    }

    /// Whether a request has failed or been redirected at `time` or later.
    pub(super) fn is_doubted_since(&self, time: BootTime) -> bool {
        let doubted_at = self.standing.lock().doubted_at;
        doubted_at.is_some_and(|at| at >= time)
    }

    /// Makes this node the last to be asked for the slot map.
    pub(super) fn pass_over(&self, now: BootTime) {
        self.standing.lock().passed_over_at = Some(now);
    }

    /// Undoes [`pass_over`](Self::pass_over).
    pub(super) fn reinstate(&self) {
        self.standing.lock().passed_over_at = None;
    }

    pub(super) fn query_order(&self, now: BootTime) -> QueryOrder {
        match self.standing.lock().passed_over_at {
            Some(at) if now.since(at) < SUSPENSION => QueryOrder::RecentlyPassedOver { at },
            passed_over_at if self.is_seed => QueryOrder::Seed { passed_over_at },
            passed_over_at => QueryOrder::Discovered { passed_over_at },
        }
    }
}
