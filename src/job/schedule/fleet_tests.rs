//! Hosts in several time zones call one job, in virtual time.
//!
//! The occurrences come from the real schedules, and a real server runs the real scripts. Only its
//! clock is replaced. A seed chooses the schedule, the zones, the failures and the manual calls.

use std::time::UNIX_EPOCH;

use jiff::Timestamp;
use redis::{Connection, Script, Value, from_redis_value_ref};

use super::cron::Crontab;
use super::*;
use crate::protocol::{JOB_ACQUIRE, JOB_RELEASE};
use crate::testing::Server;

const SEEDS: u64 = 120;
const MINUTE: u64 = 60_000;
const ROUNDS: usize = 14;
const KEYS: [&str; 7] = [
    "lock",
    "record",
    "waiters",
    "queue",
    "wake",
    "completion",
    "history",
];
const NONE: &str = "none";
const YEAR_MS: &str = "31536000000";

const DAILY: [&str; 3] = ["0 3 * * *", "30 2 * * *", "@daily"];
const OTHERS: [&str; 4] = ["0 9-17 * * *", "0 6,18 * * *", "0 3 * * 1-5", "@hourly"];
const ZONES: [&str; 7] = [
    "UTC",
    "Europe/Berlin",
    "America/New_York",
    "America/Los_Angeles",
    "Asia/Kolkata",
    "Asia/Tokyo",
    "Australia/Sydney",
];
/// Shortly before the clocks change in America, Europe or Australia, and before a new year.
const STARTS: [&str; 6] = ["03-07", "03-28", "04-03", "10-24", "10-31", "12-30"];

/// A linear congruential generator.
struct Random(u64);

impl Random {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (self.0 >> 33) % limit
    }

    fn choose<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len() as u64) as usize]
    }

    fn start(&mut self) -> u64 {
        let time = format!("2026-{}T12:00Z", self.choose(&STARTS));
        time.parse::<Timestamp>().unwrap().as_millisecond() as u64
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Call {
    Succeeds,
    Fails,
    Forced,
}

struct Host(Crontab);

impl Host {
    fn new(expression: &str, zone: &str) -> Self {
        Self(Crontab::new(expression, Some(zone)).unwrap())
    }

    fn occurrence(&self, now: u64) -> Occurrence {
        let schedule = Schedule::Cron(Ok(self.0.clone()));
        let now = UNIX_EPOCH + Duration::from_millis(now);
        schedule.occurrence(now).unwrap()
    }

    fn first_after(&self, now: u64) -> Occurrence {
        self.occurrence(self.0.latest(now).unwrap().next)
    }
}

struct Job {
    connection: Connection,
    acquire: Script,
    release: Script,
    calls: u64,
}

impl Job {
    fn new(server: &Server) -> Self {
        let with_virtual_clock = |source: &str| {
            assert!(source.contains("redis.call('TIME')"));
            Script::new(&source.replace(
                "redis.call('TIME')",
                "redis.call('MGET', 'seconds', 'micros')",
            ))
        };
        let client = redis::Client::open(server.url()).unwrap();
        Self {
            connection: client.get_connection().unwrap(),
            acquire: with_virtual_clock(JOB_ACQUIRE.source),
            release: with_virtual_clock(JOB_RELEASE.source),
            calls: 0,
        }
    }

    fn reset(&mut self) {
        redis::cmd("FLUSHALL").exec(&mut self.connection).unwrap();
    }

    /// Calls the job as `Job::admit` does, and returns the occurrence that has run, if any.
    fn call(&mut self, host: &Host, now: u64, call: Call) -> Option<Occurrence> {
        self.calls += 1;
        let owner = format!("{:032x}", self.calls);
        // No two calls read the same time from a real clock.
        let set_clock = redis::Cmd::mset(&[("seconds", now / 1000), ("micros", self.calls)]);
        set_clock.exec(&mut self.connection).unwrap();
        let mut occurrence = host.occurrence(now);
        let mut zone = host
            .0
            .zone_id(Timestamp::from_millisecond(now as i64).unwrap());
        let token: u64 = loop {
            let force = if call == Call::Forced { "1" } else { NONE };
            let mut acquire = self.acquire.key(&KEYS);
            acquire.arg(&[&owner, "3600000", "host=test", NONE, NONE]);
            acquire.arg(occurrence.time).arg(occurrence.next);
            acquire.arg(&[NONE, YEAR_MS, NONE, NONE, NONE, force]);
            acquire.arg(&[&host.0.id(), NONE, &zone]);
            let reply: Vec<Value> = acquire.invoke(&mut self.connection).unwrap();
            let number = |index| from_redis_value_ref::<u64>(&reply[index]).unwrap();
            match &*from_redis_value_ref::<String>(&reply[0]).unwrap() {
                "granted" => break number(1),
                "completed" | "other_schedule" => return None,
                "other_zone" => {
                    occurrence.time = number(1);
                    occurrence.next = number(2);
                    zone = from_redis_value_ref(&reply[3]).unwrap();
                }
                _ => panic!("{reply:?}"),
            }
        };
        let mut release = self.release.key(&KEYS);
        release.arg(&[&owner, NONE, NONE]);
        if call == Call::Fails {
            release.arg("outcome=failed");
        } else {
            release.arg("outcome=succeeded");
            release.arg(format!("token={token} owner={owner}"));
            release.arg(occurrence.time).arg(&[YEAR_MS, NONE]);
            release.arg(occurrence.next).arg(host.0.id());
        }
        let reply: String = release.invoke(&mut self.connection).unwrap();
        assert_eq!(reply, "held");
        Some(occurrence)
    }
}

#[test]
#[ignore = "long level"]
fn fleet_in_one_zone_misses_no_run_because_of_another_zone() {
    let server = Server::start().unwrap();
    let mut job = Job::new(&server);
    for seed in 0..SEEDS {
        job.reset();
        let mut random = Random(seed);
        let expression = random.choose(&[&DAILY[..], &OTHERS].concat());
        let fleet = Host::new(expression, random.choose(&ZONES));
        let mut period = fleet.first_after(random.start());
        for round in 0..ROUNDS {
            let context = format!("seed {seed}, round {round}, {expression}");
            // The fleet may be down. Otherwise, it is on time at first, and later perhaps not.
            let is_down = round > 0 && random.below(4) == 0;
            let delay = if round == 0 {
                0
            } else {
                random.choose(&[0, 1, 20])
            };
            let mut now = period.time + delay * MINUTE;
            let mut is_complete = false;
            if !is_down {
                let call = random.choose(&[Call::Succeeds, Call::Fails]);
                assert_eq!(job.call(&fleet, now, call), Some(period), "{context}");
                is_complete = call == Call::Succeeds;
            }
            for _ in 0..random.below(4) {
                now += random.below((period.next - now) / MINUTE) * MINUTE;
                let laptop = Host::new(expression, random.choose(&ZONES));
                let call = random.choose(&[Call::Succeeds, Call::Fails, Call::Forced]);
                let ran = job.call(&laptop, now, call);
                if !is_down {
                    let runs = !is_complete || call == Call::Forced;
                    assert_eq!(ran, runs.then_some(period), "{context}");
                    is_complete |= call != Call::Fails;
                }
            }
            if is_complete {
                assert_eq!(job.call(&fleet, now, Call::Succeeds), None, "{context}");
            }
            period = fleet.occurrence(period.next);
        }
    }
}

#[test]
fn manual_first_run_in_another_zone_does_not_cancel_the_fleets() {
    let server = Server::start().unwrap();
    let mut job = Job::new(&server);
    for seed in 0..SEEDS {
        job.reset();
        let mut random = Random(seed);
        let expression = random.choose(&DAILY);
        let [fleet, laptop] = [(); 2].map(|()| Host::new(expression, random.choose(&ZONES)));
        let now = laptop.first_after(random.start()).time + (11 + random.below(1200)) * MINUTE;
        assert!(job.call(&laptop, now, Call::Succeeds).is_some());
        let first = fleet.first_after(now);
        let ran = job.call(&fleet, first.time, Call::Succeeds);
        assert_eq!(ran, Some(first), "seed {seed}");
    }
}

#[test]
#[ignore = "long level"]
fn fleet_in_several_zones_runs_each_occurrence_once() {
    let server = Server::start().unwrap();
    let mut job = Job::new(&server);
    for seed in 0..SEEDS {
        job.reset();
        let mut random = Random(seed);
        let expression = random.choose(&[&DAILY[..], &OTHERS].concat());
        let hosts = [(); 3].map(|()| Host::new(expression, random.choose(&ZONES)));
        let start = random.start();
        let mut due = hosts.each_ref().map(|host| host.first_after(start).time);
        // The period of the latest run, and whether it has completed.
        let mut current: Option<(Occurrence, bool)> = None;
        for step in 0..hosts.len() * ROUNDS {
            let index = (0..hosts.len()).min_by_key(|&index| due[index]).unwrap();
            let host = &hosts[index];
            let now = due[index];
            due[index] = host.occurrence(now).next;
            let call = random.choose(&[Call::Succeeds, Call::Succeeds, Call::Fails]);
            let expected = match current {
                Some((period, true)) if now < period.next => None,
                Some((period, false)) if now < period.next => Some(period),
                _ => Some(host.occurrence(now)),
            };
            let ran = job.call(host, now, call);
            let context = format!("seed {seed}, step {step}, {expression}");
            // Two zones can share an occurrence, and disagree only about the next one.
            let time = |period: Occurrence| period.time;
            assert_eq!(ran.map(time), expected.map(time), "{context}");
            if let Some(period) = ran {
                current = Some((period, call == Call::Succeeds));
            }
        }
    }
}
