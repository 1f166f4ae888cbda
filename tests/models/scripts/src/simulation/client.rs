//! A model of the client's side of the protocol, driven by the library's real `WaitState`.

use std::time::Duration;

use super::{EXTENDED_TTL, Kind, Request, SHORT_TTL, Simulation};
use crate::deadline::{Action, Deadline, Setback, WaitState};
use crate::redis::{Reply, Result};

/// Each local handoff consumes a fencing token without contacting the server.
const MAX_LOCAL_HANDOFFS: i64 = 31;
const RESTART_DELAY: i64 = 7000;

#[derive(Default)]
pub(super) enum State {
    #[default]
    Idle,
    Waiting {
        wait: WaitState,
        poll_at: i64,
    },
    Holding {
        deadline: i64,
        token: i64,
        granted_at: i64,
        confirmed_at: i64,
    },
    Crashed {
        until: i64,
    },
}

#[derive(Default)]
pub(super) struct Client {
    pub(super) state: State,
    pub(super) permits: i64,
    pub(super) limit: i64,
    /// The owner ID, in the format `PERMITS/LIMIT:UNIQUE`.
    owner: String,
    /// The ID of the request that is awaiting a reply.
    pending: Option<u32>,
    /// Whether a notification has arrived since the last poll was sent.
    is_notified: bool,
    /// What the last refusal has said about the holder.
    sighting: Option<String>,
}

/// Cleans up an abandoned owner ID. Retried until acknowledged, then repeated a second later.
#[derive(Clone)]
pub(super) struct Rollback {
    client: usize,
    owner: String,
    pending: Option<u32>,
    repeat_at: Option<i64>,
}

impl Simulation<'_> {
    /// Takes one of the actions that are possible in the client's state.
    pub(super) fn act(&mut self, id: usize, choice: u8) {
        let (now, instant) = (self.now(), self.instant());
        let client = &mut self.clients[id];
        match client.state {
            State::Crashed { until } if now < until => {}
            State::Idle | State::Crashed { .. } => {
                let wait =
                    WaitState::new(Deadline::without_timeout(instant, Duration::from_secs(60)));
                client.state = State::Waiting { wait, poll_at: now };
                client.sighting = None;
                client.limit = 1 + i64::from(choice / 2) % self.max_limit;
                client.permits = [1, client.limit][usize::from(choice % 2)];
                self.assign_owner(id);
                self.poll(id);
            }
            // With the long TTL, a crashed holder's lease would outlast the liveness check.
            _ if choice == 0 && self.ttl == SHORT_TTL => {
                if let State::Holding { .. } = client.state {
                    self.crashed = Some(client.owner.clone());
                }
                let until = now + RESTART_DELAY;
                client.state = State::Crashed { until };
                client.pending = None;
                self.log(format!("client {id} crashes"));
            }
            _ if client.pending.is_some() => self.on_timeout(id),
            State::Waiting { .. } if choice % 5 == 1 => {
                client.state = State::Idle;
                self.log(format!("client {id} cancels its wait"));
                self.schedule_rollback(id);
            }
            State::Waiting { .. } => self.poll(id),
            State::Holding { .. } => match choice % 3 {
                0 => self.renew(id, self.ttl),
                1 => self.renew(id, self.ttl.max(EXTENDED_TTL)),
                _ => self.release_if_held(id, choice % 4 == 1),
            },
        }
    }

    fn renew(&mut self, id: usize, ttl: i64) {
        let owner = self.clients[id].owner.clone();
        let testimony = format!("{} owner={owner} term={ttl}", self.testimony(id));
        let request = self.send(id, "renew", &[&owner, &ttl.to_string(), &testimony]);
        self.clients[id].pending = Some(request);
    }

    fn testimony(&self, id: usize) -> String {
        let State::Holding {
            deadline,
            token,
            granted_at,
            confirmed_at,
        } = self.clients[id].state
        else {
            panic!("client {id} holds nothing");
        };
        let confirmed_ms = token / 1000 + confirmed_at - granted_at;
        format!("{token} {confirmed_ms} {}", deadline - confirmed_at)
    }

    fn assign_owner(&mut self, id: usize) {
        self.next_id += 1;
        let client = &mut self.clients[id];
        client.owner = format!("{}/{}:owner{}", client.permits, client.limit, self.next_id);
    }

    pub(super) fn poll(&mut self, id: usize) {
        let owner = self.clients[id].owner.clone();
        let ttl = self.ttl.to_string();
        // A blocked claim is an acquire that arrives late, so only the wake key is left to model.
        let blocks = match self.kind {
            Kind::Mutex => "shared",
            Kind::Semaphore => "own",
        };
        let contact = format!("channel={id} blocks={blocks}");
        let sighting = self.clients[id].sighting.clone();
        let mut args = vec![&*owner, &ttl, "pid=1", &contact];
        if let Some(sighting) = &sighting {
            args.extend(["none", sighting]);
        }
        let request = self.send(id, "acquire", &args);
        self.clients[id].pending = Some(request);
        self.clients[id].is_notified = false;
    }

    pub(super) fn poll_if_due(&mut self, id: usize) {
        let now = self.now();
        let client = &mut self.clients[id];
        if let State::Waiting { poll_at, .. } = &mut client.state
            && client.pending.is_none()
            && (client.is_notified || now >= *poll_at)
        {
            self.poll(id);
        }
    }

    pub(super) fn on_notification(&mut self, channel: &str, owner: &str) {
        let id: usize = channel.parse().unwrap();
        if self.clients[id].owner == owner {
            self.log(format!("client {id} is notified"));
            self.clients[id].is_notified = true;
            self.poll_if_due(id);
        }
    }

    pub(super) fn on_timeout(&mut self, id: usize) {
        if let Some(request) = self.clients[id].pending.take() {
            self.log(format!("request #{request} times out"));
            self.on_failed_attempt(id, Setback::Indeterminate);
        }
    }

    fn on_failed_attempt(&mut self, id: usize, setback: Setback) {
        let (now, instant) = (self.now(), self.instant());
        let State::Waiting { wait, poll_at } = &mut self.clients[id].state else {
            return;
        };
        match wait.on(setback, None, instant) {
            Action::Pause(delay) => *poll_at = now + delay.as_millis() as i64,
            Action::Restart(delay) => {
                *poll_at = now + delay.as_millis() as i64;
                self.schedule_rollback(id);
                self.assign_owner(id);
            }
            other => panic!("unexpected action: {other:?}"),
        }
    }

    pub(super) fn on_reply(&mut self, request: &Request, reply: Result<Reply>) -> Result {
        let (id, now) = (request.client, self.now());
        let is_answered = |pending: &mut u32| *pending == request.id;
        // The first acknowledgment schedules the repeat, and the second completes the rollback.
        self.rollbacks.retain_mut(|rollback| {
            rollback.pending.take_if(is_answered).is_none()
                || rollback.repeat_at.replace(now + 1000).is_none()
        });
        if self.clients[id].pending.take_if(is_answered).is_none() {
            return Ok(());
        }
        // Only an acquire or a renewal can be pending, and both have the TTL in this place.
        let ttl: i64 = request.args[1].parse().unwrap();
        let drift_margin = ttl / 100 + 2;
        let expiry = request.sent_at + ttl - drift_margin;
        match (request.script, reply) {
            ("acquire", Ok(Reply::List(fields))) => match (fields[0].status(), &fields[1]) {
                (Some("granted"), &Reply::Int(token)) if now < expiry => {
                    self.on_grant(id, token, fields.get(2), expiry)?;
                }
                (Some("granted"), _) => self.on_failed_attempt(id, Setback::Indeterminate),
                _ => {
                    self.clients[id].sighting = fields[6].status().map(String::from);
                    self.on_failed_attempt(id, Setback::Busy);
                }
            },
            ("acquire", _) => self.on_failed_attempt(id, Setback::Rejected),
            ("renew", Ok(reply)) if reply.status() == Some("held") => {
                if let State::Holding {
                    deadline,
                    confirmed_at,
                    ..
                } = &mut self.clients[id].state
                {
                    *confirmed_at = request.sent_at.max(*confirmed_at);
                    *deadline = expiry.max(*deadline);
                }
            }
            ("renew", Ok(_)) => self.on_loss(id),
            _ => {}
        }
        Ok(())
    }

    fn on_grant(&mut self, id: usize, token: i64, crash: Option<&Reply>, deadline: i64) -> Result {
        self.log(format!("client {id} acquires the lock with token {token}"));
        self.clients[id].state = State::Holding {
            deadline,
            token,
            granted_at: self.now(),
            confirmed_at: self.now(),
        };
        if self.kind == Kind::Mutex && token <= self.highest_token {
            return Err(format!("fencing: {token} follows {}", self.highest_token));
        }
        self.highest_token = token + MAX_LOCAL_HANDOFFS;

        let expected = self.crashed.as_deref();
        let reported = match crash {
            Some(Reply::Text(record)) => {
                let mut fields = record.split(' ');
                fields.find_map(|field| field.strip_prefix("owner="))
            }
            _ => None,
        };
        if self.is_reliable && reported != expected {
            return Err(format!("crash report: {reported:?}, expected {expected:?}"));
        }
        Ok(())
    }

    pub(super) fn on_loss(&mut self, id: usize) {
        self.log(format!("client {id} loses the lock"));
        self.crashed = Some(self.clients[id].owner.clone());
        self.clients[id] = Client::default();
    }

    pub(super) fn release_if_held(&mut self, id: usize, is_panicking: bool) {
        let State::Holding { token, .. } = self.clients[id].state else {
            return;
        };
        let owner = self.clients[id].owner.clone();
        let testimony = self.testimony(id);
        if is_panicking {
            let crash = format!("cause=panicked token={token} owner={owner}");
            self.send(id, "release", &[&owner, &crash, "none", &testimony]);
        } else {
            self.send(id, "release", &[&owner, "none", "none", &testimony]);
        }
        self.crashed = is_panicking.then_some(owner);
        // Stands in for the background retry of a release that gets no reply.
        self.schedule_rollback(id);
        self.clients[id] = Client::default();
    }

    fn schedule_rollback(&mut self, id: usize) {
        self.rollbacks.push(Rollback {
            client: id,
            owner: self.clients[id].owner.clone(),
            pending: None,
            repeat_at: None,
        });
    }

    pub(super) fn send_rollbacks(&mut self) {
        for (index, rollback) in self.rollbacks.clone().into_iter().enumerate() {
            let owner = rollback.owner;
            match rollback.repeat_at {
                Some(at) if self.now() < at => continue,
                // The model assumes that no request is delayed past its final rollback.
                Some(_) => {
                    self.requests.retain(|request| request.args[0] != owner);
                    self.executed.retain(|request| request.args[0] != owner);
                }
                None => {}
            }
            let request = self.send(rollback.client, "rollback", &[&owner]);
            self.rollbacks[index].pending = Some(request);
        }
    }
}
