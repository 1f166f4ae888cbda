//! A client's workload, and its acquire loop, which mirrors `raw/acquire/waiter.rs`.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

use super::Rule;
use super::election::{Busy, Election, Grant, Verdict, tally};
use super::node::{Outcome, Request};
use super::scenario::{MS, Scenario};
use super::voter::{Report, Voter, rollback};
use super::world::World;
use crate::deadline::Deadline;
use crate::redis::Reply;
use crate::timing::{FAST_POLL_INTERVAL, FINAL_REQUEST_TIMEOUT, MAX_BLOCK, MIN_GRACE};
use crate::wait_state::{Action, Setback, WaitState};

/// The most calls that a client makes during the storm, and again during the calm.
const CALLS: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Wakeup {
    Next,
    Notified,
}

/// A process with one thread.
pub(super) struct Client {
    pub(super) id: usize,
    pub(super) voters: Vec<Rc<Voter>>,
    pub(super) has_crashed: Cell<bool>,
    /// The most important notification that has not been consumed.
    pub(super) wakeup: Cell<Option<Wakeup>>,
    owner: RefCell<String>,
}

impl Client {
    pub(super) fn new(id: usize, scenario: &Scenario) -> Rc<Self> {
        Rc::new(Self {
            id,
            voters: Vec::from_iter((0..scenario.nodes).map(|node| Voter::new(id, node))),
            has_crashed: Cell::new(false),
            wakeup: Cell::new(None),
            owner: RefCell::default(),
        })
    }

    pub(super) fn owner(&self) -> String {
        self.owner.borrow().clone()
    }

    pub(super) fn crash(&self, world: &World) {
        world.trace(format_args!("{} crashes", self.id));
        self.has_crashed.set(true);
        world.checks.on_leave(world, self.id);
    }

    pub(super) fn notify(&self, world: &World, owner: &str, wakeup: Wakeup) {
        if *self.owner.borrow() == owner {
            world.trace(format_args!("{} is woken: {wakeup:?}", self.id));
            self.wakeup.set(self.wakeup.get().max(Some(wakeup)));
        }
    }

    pub(super) async fn run(self: &Rc<Self>, world: &World<'_>) {
        for _ in 0..CALLS {
            if world.is_stormy() {
                self.call(world).await;
            }
        }
        let until_calm = world.scenario.calm().saturating_sub(world.elapsed());
        world.sleep(until_calm).await;
        for _ in 0..CALLS {
            self.call(world).await;
        }
    }

    /// Calls `lock`, `try_lock` or `try_lock_for`, and holds the lock for a while.
    async fn call(self: &Rc<Self>, world: &World<'_>) {
        let random = &world.random;
        let pause = Duration::ZERO..random.pick(&[0, 2, 30]) * MS;
        world.sleep(random.duration(pause)).await;
        let mut deadline = Deadline::without_timeout(world.now(), Duration::from_secs(3600));
        match random.below(6) {
            0 => deadline.is_immediate = true,
            1 => {
                deadline.at = Some(world.now() + random.delay());
                deadline.cutoff = deadline.at;
            }
            _ => {}
        }
        let (is_try, timeout) = (
            deadline.is_immediate,
            deadline.at.map(|at| at - world.now()),
        );
        world.trace(format_args!("{} calls: try {is_try}, {timeout:?}", self.id));
        self.change_owner(world, Rule::ReleaseEndsOwner);
        if !deadline.is_immediate {
            world.checks.on_wait(self.id);
        }
        match Waiter::new(world, self, deadline).run().await {
            Some((grant, sent_at)) => self.hold(world, grant, sent_at).await,
            None => {
                world.checks.on_leave(world, self.id);
                let cleanup = rollback(&self.owner());
                self.clean_up(world, cleanup, FINAL_REQUEST_TIMEOUT).await;
                self.change_owner(world, Rule::RollbackEndsOwner);
            }
        }
    }

    fn change_owner(&self, world: &World, rule: Rule) {
        if !world.breaks(rule) || self.owner.borrow().is_empty() {
            let owner = format!("{:08x}c{}", world.random.next() as u32, self.id);
            self.owner.replace(owner);
        }
        self.wakeup.set(None);
    }

    /// Renews the lease until the work is done or a renewal fails, and then releases the lock.
    async fn hold(&self, world: &World<'_>, grant: Grant, sent_at: Instant) {
        let (random, ttl) = (&world.random, world.scenario.ttl);
        world.checks.on_acquire(world, self.id, &grant, sent_at);
        // A long hold in the storm gives delayed requests time to do harm.
        let longest = if world.strikes(30) {
            400 * MS
        } else {
            random.pick(&[2, 2, 2, 2, 2, 20, 20, 100, 100, 2500]) * MS
        };
        let done_at = world.now() + random.duration(MS..longest);
        // An early renewal stands for `verify` or `extend`.
        let mut renew_at = sent_at + random.pick(&[Duration::ZERO, ttl / 3]);
        while renew_at < done_at {
            world.wait_for(renew_at, || None::<()>).await;
            let renew = Request {
                script: "mutex/renew",
                args: vec![grant.vote.clone(), ttl.as_millis().to_string()],
            };
            let (sent_at, deadline) = (world.now(), world.now() + ttl / 6);
            let send = |voter: &Rc<Voter>, ballot| {
                voter.bypass(world, renew.clone(), false, deadline, ballot);
            };
            // A holder whose renewal fails may use what is left of its lease.
            if let Some(nodes) = tally(world, self, Vec::new(), deadline, send).await {
                world.checks.on_renew(self.id, nodes, sent_at);
            }
            renew_at = sent_at + ttl / 3;
        }
        world.wait_for(done_at, || None::<()>).await;
        world.checks.on_leave(world, self.id);
        let (none, token) = (|| "none".into(), grant.token.to_string());
        let release = Request {
            script: "redlock/release",
            args: vec![self.owner(), none(), none(), token],
        };
        self.clean_up(world, release, ttl / 6).await;
    }

    /// Sends a release or a rollback to every node, and waits for a quorum to reply.
    async fn clean_up(&self, world: &World<'_>, cleanup: Request, timeout: Duration) {
        let send = |voter: &Rc<Voter>, ballot: Box<dyn Report>| {
            voter.clean_up(world, cleanup.clone(), |world, outcome: Outcome| {
                ballot(world, outcome.map(|_| Reply::Text("held".into())));
            });
        };
        world.checks.on_cleanup(self.id, cleanup.owner());
        tally(world, self, Vec::new(), world.now() + timeout, send).await;
    }
}

struct Waiter<'a> {
    world: &'a World<'a>,
    client: &'a Rc<Client>,
    deadline: Deadline,
    state: WaitState,
    election: Election<'a>,
    has_blocked: bool,
}

impl<'a> Waiter<'a> {
    fn new(world: &'a World<'a>, client: &'a Rc<Client>, deadline: Deadline) -> Self {
        Self {
            world,
            client,
            deadline,
            state: WaitState::new(deadline),
            election: Election::new(world, client, !deadline.is_immediate),
            has_blocked: false,
        }
    }

    /// Returns the grant and the time from which its lease counts. Otherwise, the caller rolls back.
    async fn run(mut self) -> Option<(Grant, Instant)> {
        let (world, mut blocks) = (self.world, false);
        loop {
            let (sent_at, deadline) = (world.now(), world.now() + self.timeout());
            self.election.may_block = self.may_block();
            self.has_blocked |= blocks;
            let busy = match self.election.acquire(blocks, deadline).await {
                Verdict::Granted(grant) => return Some((grant, sent_at)),
                Verdict::Busy(busy) => Some(busy),
                Verdict::NoQuorum => None,
            };
            blocks = match self.election.retry_in() {
                Some(pause) => {
                    world.sleep(pause).await;
                    false
                }
                None => self.prepare_retry(busy).await?,
            };
            if world.breaks(Rule::YieldedAttemptNeverWins)
                && self.election.has_late_quorum()
                && let Verdict::Granted(grant) = self.election.agree_on_token(deadline).await
            {
                return Some((grant, sent_at));
            }
        }
    }

    /// Waits until the next attempt is due, and returns whether it is a blocked claim. Returns
    /// `None` to give up.
    async fn prepare_retry(&mut self, busy: Option<Busy>) -> Option<bool> {
        let (world, client) = (self.world, self.client);
        let setback = match busy {
            Some(_) => Setback::Busy,
            None if world.strikes(50) => Setback::Disconnected,
            None => Setback::Indeterminate,
        };
        let delay = match self.state.on(setback, world.now()) {
            Action::Pause(delay) => delay,
            Action::Restart(delay) => {
                self.restart(self.grace()).await;
                delay
            }
            Action::RestartNow => {
                self.restart(world.scenario.ttl / 6).await;
                return Some(false);
            }
            Action::GiveUp(_) => return None,
        };
        let until = world.now() + busy.map_or(delay, |busy| delay.min(time_until_expiry(busy)));
        let recv = || world.wait_for(until, || client.wakeup.take());
        let awaits_release =
            |busy: Busy| busy.is_head && busy.is_held && busy.expires_in > MAX_BLOCK;
        let mut wakeup = if busy.is_some_and(awaits_release) {
            Some(Wakeup::Next)
        } else {
            recv().await
        };
        let is_ready = busy.is_some() && self.election.may_block;
        while wakeup == Some(Wakeup::Next) && !(is_ready && self.may_block()) {
            wakeup = recv().await;
        }
        let has_time = self.state.expired(world.now()).is_none();
        has_time.then_some(wakeup == Some(Wakeup::Next))
    }

    async fn restart(&self, timeout: Duration) {
        let (world, client) = (self.world, self.client);
        let cleanup = rollback(&client.owner());
        client.clean_up(world, cleanup, timeout).await;
        client.change_owner(world, Rule::RollbackEndsOwner);
    }

    fn may_block(&self) -> bool {
        let can_afford = self.timeout().saturating_sub(self.grace()) > MAX_BLOCK;
        self.world.scenario.allows_blocking && !self.has_blocked && can_afford
    }

    /// Returns the time limit of an attempt.
    fn timeout(&self) -> Duration {
        let limit = self.world.scenario.ttl / 6;
        let left = |at: Instant| at.saturating_duration_since(self.world.now()) + self.grace();
        self.deadline.cutoff.map_or(limit, |at| limit.min(left(at)))
    }

    fn grace(&self) -> Duration {
        let latencies = self.client.voters.iter().map(|voter| voter.round_trip());
        let mut known = Vec::from_iter(latencies.filter(|latency| !latency.is_zero()));
        known.sort_unstable();
        known.truncate(self.world.scenario.quorum());
        MIN_GRACE + 2 * known.pop().unwrap_or_default()
    }
}

fn time_until_expiry(busy: Busy) -> Duration {
    let expiry = busy.expires_in + MS;
    if busy.is_head {
        expiry
    } else {
        expiry.max(FAST_POLL_INTERVAL)
    }
}
