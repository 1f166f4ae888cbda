//! One call, which a rule can stop just before its request reaches the primary.

use std::thread::JoinHandle;

use crossbeam_channel::{Sender, bounded};
use leasehold::Result;
use test_support::prelude::*;

use super::ways::{Call, Effect, Evidence, Way, commits};
use crate::deployment::replicas::fixtures::shard::Shard;

pub(super) struct Trial {
    pub(super) client: Client,
    /// The rule that applies the action to the request.
    pub(super) request: RuleHandle,
    effect: Effect,
    resume: Option<Sender<()>>,
    call: JoinHandle<Result<Evidence>>,
}

impl Trial {
    /// Returns once the request is at the proxy, which applies `action` to it after
    /// [`send`](Self::send). The replicas have all earlier writes.
    pub(super) fn begin(
        shard: &Arc<Shard>,
        way: &Way,
        builder: ClientBuilder,
        action: Action,
    ) -> Self {
        let call = (way.prepare)(shard, builder).unwrap();
        Self::begin_call(shard, way, call, action)
    }

    /// Like [`begin`](Self::begin), for a `call` that has been prepared.
    pub(super) fn begin_call(shard: &Arc<Shard>, way: &Way, call: Call, action: Action) -> Self {
        let (arrived, arrival) = bounded(1);
        let (resume, resumed) = bounded::<()>(0);
        let is_request = call.is_request;
        let has_arrived = AtomicBool::new(false);
        let stop = move |request: &Request| {
            if !is_request(request) || has_arrived.swap(true, Ordering::SeqCst) {
                return false;
            }
            let _ = arrived.send(());
            // This returns once the sender is dropped, also by a test that has failed.
            resumed.recv().is_err()
        };
        let request = shard.primary.proxy.once(stop, action);
        let thread = thread::spawn(call.run);
        arrival.recv_timeout(TIMEOUT).expect("no request arrived");
        shard.wait_for_replication();
        Self {
            client: call.client,
            request,
            effect: way.effect,
            resume: Some(resume),
            call: thread,
        }
    }

    /// Lets the request continue, and waits until the action has hit it.
    pub(super) fn send(&mut self) {
        self.resume = None;
        assert!(self.request.wait_hit(TIMEOUT));
    }

    pub(super) fn has_returned(&self) -> bool {
        self.call.is_finished()
    }

    /// Delivers a withheld reply, and waits for the call to return.
    pub(super) fn finish(self) -> Outcome {
        self.request.remove();
        Outcome {
            effect: self.effect,
            result: join_thread(self.call),
        }
    }
}

pub(super) struct Outcome {
    effect: Effect,
    result: Result<Evidence>,
}

impl Outcome {
    /// Asserts that the call has succeeded, and that `primary` has its effect.
    #[track_caller]
    pub(super) fn assert_stored_on(self, primary: &ProxiedServer) {
        let is_stored = self.result.unwrap();
        assert!(is_stored(primary), "the primary lacks what was confirmed");
    }

    /// Like [`assert_stored_on`](Self::assert_stored_on), unless a commit cannot know its fate.
    #[track_caller]
    pub(super) fn assert_stored_or_indeterminate(self, primary: &ProxiedServer) {
        if self.effect == Effect::Commit && self.result.is_err() {
            assert_err(self.result, ErrorKind::Indeterminate);
        } else {
            self.assert_stored_on(primary);
        }
    }

    /// Asserts that a call whose first reply did not count has got through to `primary`, unless it
    /// is a commit. That is indeterminate and never resent, so `primary` has it `applied` times.
    #[track_caller]
    pub(super) fn assert_repeated_if_safe(self, primary: &ProxiedServer, applied: u32) {
        match self.effect {
            Effect::Commit => {
                assert_err(self.result, ErrorKind::Indeterminate);
                assert_eq!(commits(primary), applied);
            }
            // `extend` does not wait for an outage to end.
            Effect::Extension if self.result.is_err() => {
                assert_err(self.result, ErrorKind::Unavailable);
            }
            _ => self.assert_stored_on(primary),
        }
    }
}
