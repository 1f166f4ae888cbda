//! A node that runs the real scripts.

use std::cell::{Cell, Ref, RefCell};
use std::mem;
use std::rc::Rc;
use std::time::Instant;

use super::checks::Property;
use super::client::Wakeup;
use super::network::{Exchange, Link};
use super::scenario::Health;
use super::world::World;
use crate::redis::{Redis, Reply, Value};
use crate::timing::{BLOCK_TIMEOUT, ROLLBACK_REPEAT_DELAY};

const KEYS: &[&str] = &["lock", "record", "waiters", "queue", "wake", "marker"];

/// A call of a script. The first argument is an owner ID, with or without an attempt number.
#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) script: &'static str,
    pub(super) args: Vec<String>,
}

impl Request {
    pub(super) fn owner(&self) -> &str {
        owner_of(&self.args[0])
    }

    pub(super) fn attempt(&self) -> Option<u32> {
        self.args[0].split_once('#')?.1.parse().ok()
    }
}

pub(super) fn owner_of(vote: &str) -> &str {
    vote.split_once('#').map_or(vote, |(owner, _)| owner)
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Failure {
    NotApplied,
    MaybeApplied,
}

pub(super) type Outcome = Result<Reply, Failure>;

pub(super) struct Node {
    id: usize,
    pub(super) health: Cell<Health>,
    pub(super) restarted_at: Cell<Option<Instant>>,
    redis: RefCell<Redis>,
    /// What a restart restores.
    snapshot: RefCell<Redis>,
    blocked: RefCell<Vec<Rc<Exchange>>>,
}

impl Node {
    pub(super) fn new(id: usize) -> Self {
        Self {
            id,
            health: Cell::new(Health::Up),
            restarted_at: Cell::new(None),
            redis: RefCell::default(),
            snapshot: RefCell::default(),
            blocked: RefCell::default(),
        }
    }

    pub(super) fn boot(&self, world: &World) {
        let result = self.eval(world, "mutex/end_quarantine", &["marker"], &[]);
        result.unwrap();
    }

    /// Starts the quarantine of a restarted node that no client has asked yet.
    pub(super) fn probe(&self, world: &World) {
        let quarantine = [world.scenario.quarantine().as_millis().to_string()];
        let _ = self.eval(world, "mutex/check_quarantine", &["marker"], &quarantine);
    }

    pub(super) fn save(&self) {
        self.snapshot.replace(self.redis.borrow().clone());
    }

    pub(super) fn restart(&self, world: &World) {
        world.trace(format_args!("node {} restarts", self.id));
        let mut redis = self.snapshot.borrow().clone();
        redis.run_id = self.redis.borrow().run_id + 1;
        self.redis.replace(redis);
        self.blocked.take();
        self.restarted_at.set(Some(world.now()));
        world.checks.on_restart(self.id);
        if let Some(owner) = self.voted_for(world) {
            world.checks.excuse(self.id, &owner);
        }
    }

    /// Runs `redlock/force_unlock`.
    pub(super) fn revoke(&self, world: &World, request: &Request) {
        if self.health.get() == Health::Up {
            let reply = self.eval(world, request.script, KEYS, &request.args);
            world.trace(format_args!("operator > {} {request:?} {reply:?}", self.id));
            world.checks.on_revoke(self.id, request.owner());
            if reply.unwrap().status() == Some("held") {
                world.checks.on_delete(request.owner());
            }
            self.publish(world);
            self.unblock(world, |_| false);
        }
    }

    pub(super) fn delete_lock(&self, world: &World) {
        let Some(owner) = self.voted_for(world).map(|owner| owner.to_owned()) else {
            return;
        };
        world.trace(format_args!("the key on {} is deleted", self.id));
        self.redis.borrow_mut().call("DEL", &["lock"]).unwrap();
        world.checks.on_delete(&owner);
    }

    /// Returns this node's vote, as `OWNER#ATTEMPT`.
    pub(super) fn vote(&self, world: &World) -> Option<Ref<'_, str>> {
        self.set_clock(world);
        let vote = Ref::filter_map(self.redis.borrow(), |redis| match redis.get("lock")? {
            Value::Text(value) if value.contains('#') => Some(value.as_str()),
            _ => None,
        });
        vote.ok()
    }

    /// Returns the owner ID that has this node's vote.
    pub(super) fn voted_for(&self, world: &World) -> Option<Ref<'_, str>> {
        Some(Ref::map(self.vote(world)?, owner_of))
    }

    pub(super) fn stored_token(&self) -> Option<i64> {
        match self.redis.borrow().get("record")? {
            Value::Hash(record) => record.get("fencing")?.parse().ok(),
            _ => None,
        }
    }

    pub(super) fn receive(&self, world: &World, exchange: Exchange) {
        if exchange.blocks {
            let exchange = Rc::new(exchange);
            self.blocked.borrow_mut().push(exchange.clone());
            let id = self.id;
            world.after(BLOCK_TIMEOUT, move |world| {
                world.nodes[id].unblock(world, |other| Rc::ptr_eq(other, &exchange));
            });
        } else {
            self.execute(world, &exchange);
        }
        self.unblock(world, |_| false);
    }

    /// Runs the blocked claims that have timed out, or whose wake key has an element.
    fn unblock(&self, world: &World, has_timed_out: impl Fn(&Rc<Exchange>) -> bool) {
        let pop = |key: String| self.redis.borrow_mut().call("DEL", &[&key]) == Ok(Reply::Int(1));
        let is_due = |claim: &Rc<Exchange>| pop(claim.wake_key()) || has_timed_out(claim);
        loop {
            self.set_clock(world);
            let Some(index) = self.blocked.borrow().iter().position(is_due) else {
                return;
            };
            let claim = self.blocked.borrow_mut().remove(index);
            self.execute(world, &claim);
        }
    }

    fn execute(&self, world: &World, exchange: &Exchange) {
        if self.health.get() != Health::Up {
            return;
        }
        let Link { client, node: id } = exchange.socket.link;
        let request = &exchange.request;
        let Request { script, args } = request;
        let token = self.stored_token();
        let had_vote = self.vote(world).is_some_and(|vote| *vote == args[0]);
        let result = self.eval(world, script, KEYS, args);
        if self.stored_token() < token {
            let message = format!("{script} lowers the token on {id}");
            world.checks.fail(Property::Tokens, message);
        }
        world.trace(format_args!("{client} > {id} {script} {args:?} {result:?}"));
        if world.now() - exchange.sent_at >= ROLLBACK_REPEAT_DELAY {
            world.checks.excuse(id, request.owner());
        }
        if let Ok(reply) = &result {
            world.checks.on_executed(world, client, id, request, reply);
            if *script == "redlock/restore" && reply.status() == Some("held") && !had_vote {
                world.checks.on_restore(world, id, request);
            }
        }
        let outcome = result.map_err(|error| {
            assert!(error.starts_with("QUARANTINE"), "{script}: {error}");
            Failure::NotApplied
        });
        self.publish(world);
        exchange.reply(world, outcome);
    }

    fn publish(&self, world: &World) {
        for (channel, payload) in mem::take(&mut self.redis.borrow_mut().published) {
            let client = channel.parse().unwrap();
            let (wakeup, owner) = match payload.strip_prefix("next ") {
                Some(owner) => (Wakeup::Next, owner.to_owned()),
                None => (Wakeup::Notified, payload),
            };
            let link = Link {
                client,
                node: self.id,
            };
            if let Some(delay) = link.transit(world) {
                world.after(delay, move |w| w.clients[client].notify(w, &owner, wakeup));
            }
        }
    }

    /// All nodes share one Lua interpreter, which is costly to create.
    fn eval(
        &self,
        world: &World,
        script: &str,
        keys: &[&str],
        args: &[String],
    ) -> Result<Reply, String> {
        self.set_clock(world);
        let swap = || mem::swap(&mut *world.server.redis(), &mut self.redis.borrow_mut());
        swap();
        let result = world.server.eval_on(script, keys, args);
        swap();
        result
    }

    fn set_clock(&self, world: &World) {
        let clock = world.elapsed() + world.scenario.skews[self.id];
        self.redis.borrow_mut().elapsed_ms = clock.as_millis() as i64;
    }
}
