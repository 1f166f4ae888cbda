//! A user's program, which is compiled against both versions of the library.
//!
//! It reads one command from each line, and replies with one line. It must use only the API that
//! the old version has.

use std::collections::BTreeMap;
use std::io::{self, BufRead, Write};
use std::sync::Once;
use std::time::Duration;
use std::{env, panic, sync};

use leasehold::inspect::{Attempt, LockInfo, Participant};
use leasehold::{Batch, Client, Job, Lease, LockOptions, Predecessor, Result, Wait};

pub(crate) const HOUR: Duration = Duration::from_secs(3600);
const TIMEOUT: Duration = Duration::from_secs(60);

/// A shared value with several of JSON's types.
type Value = BTreeMap<String, Vec<(u64, f64, Option<bool>)>>;

#[allow(dead_code)] // The new version runs in a thread of the tests, which calls `serve`.
fn main() {
    let spec = env::args().nth(1).unwrap();
    serve(&spec, io::stdin().lock(), io::stdout());
}

/// Returns a client for a URL, or for a topology's name followed by its addresses.
pub(crate) fn connect(spec: &str) -> Client {
    let builder = Client::builder().namespace("billing").label("50% off");
    let builder = match spec.split(' ').collect::<Vec<_>>()[..] {
        ["sentinel", primary, sentinel] => builder.sentinel(primary, [sentinel]),
        ["cluster", url] => builder.cluster([url]),
        ["redlock", ref urls @ ..] => builder.redlock(urls),
        _ => builder.url(spec),
    };
    let builder = builder.io_timeout(TIMEOUT).connect_timeout(TIMEOUT);
    builder.build().unwrap()
}

pub(crate) fn serve(spec: &str, input: impl BufRead, mut output: impl Write) {
    let mut program = Program {
        client: connect(spec),
        held: None,
    };
    for line in input.lines() {
        let reply = match program.execute(&line.unwrap()) {
            Ok(reply) => reply,
            Err(error) if error.is_busy() => "busy".into(),
            Err(error) => format!("error: {:?}: {:?}", error.kind(), error.to_string()),
        };
        writeln!(output, "{reply}").unwrap();
    }
}

/// A guard of any type.
struct Held {
    lease: Lease,
    unlock: Box<dyn FnOnce() -> Result<()>>,
}

struct Program {
    client: Client,
    held: Option<Held>,
}

impl Program {
    fn execute(&mut self, line: &str) -> Result<String> {
        let options = LockOptions::new();
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["lock", kind] => self.lock(kind, options, TIMEOUT.into()),
            ["try-lock", kind] => self.lock(kind, options, Wait::immediate()),
            ["lock-with-cooldown", kind] => {
                self.lock(kind, options.hold_at_least(HOUR), TIMEOUT.into())
            }
            ["token"] => Ok(self.lease().fencing_token().to_string()),
            ["predecessor"] => Ok(describe_predecessor(self.lease().predecessor())),
            ["verify"] => self.lease().verify().map(ok),
            ["unlock"] => (self.held.take().unwrap().unlock)().map(ok),
            ["abandon"] => {
                self.lease().abandon();
                self.held = None;
                Ok(ok(()))
            }
            ["panic"] => {
                let held = panic::AssertUnwindSafe(self.held.take());
                let unwind = move || {
                    let _held = held;
                    panic::resume_unwind(Box::new(()))
                };
                panic::catch_unwind(unwind).unwrap_err();
                Ok(ok(()))
            }
            ["inspect", kind] => Ok(describe_lock(&self.inspect(kind)?)),
            ["waiters", kind] => Ok(self.inspect(kind)?.waiter_count.to_string()),
            ["complete", job] => self.run_job(job, None),
            ["fail", job, ref reason @ ..] => self.run_job(job, Some(reason.join(" "))),
            ["describe-job", job] => describe_job(&self.job(job)),
            ["append", key] => {
                let append = |value: &mut Value| {
                    let entries = value.entry(key.into()).or_default();
                    entries.push((u64::MAX, 0.1 + 0.2, None));
                };
                self.client.shared_value("lock").update(append).map(ok)
            }
            ["get"] => {
                let value: Value = self.client.shared_value("lock").get()?;
                Ok(format!("{value:?}"))
            }
            ["batch", items] => self.run_batch(items.parse().unwrap()),
            _ => panic!("unknown command: {line}"),
        }
    }

    fn lease(&self) -> &Lease {
        &self.held.as_ref().unwrap().lease
    }

    fn lock(&mut self, kind: &str, options: LockOptions, wait: Wait) -> Result<String> {
        macro_rules! hold {
            ($guard:expr, $unlock:ident) => {{
                let guard = $guard;
                Held {
                    lease: guard.lease().clone(),
                    unlock: Box::new(|| guard.$unlock()),
                }
            }};
        }
        let client = &self.client;
        let rw_lock = client.rw_lock("lock").with_options(options.clone());
        let set = client.multi_mutex(["lock", "other"]);
        self.held = Some(match kind {
            "mutex" => {
                let mutex = client.mutex("lock").with_options(options);
                hold!(mutex.lock_with(wait)?, unlock)
            }
            "fair" => {
                let mutex = client.fair_mutex("lock").with_options(options);
                hold!(mutex.lock_with(wait)?, unlock)
            }
            "reentrant" => {
                let mutex = client.reentrant_mutex("lock").with_options(options);
                hold!(mutex.lock_with(wait)?, unlock)
            }
            "read" => hold!(rw_lock.read_with(wait)?, unlock),
            "write" => hold!(rw_lock.write_with(wait)?, unlock),
            "permits" => {
                let semaphore = client.semaphore("lock", 3).with_options(options);
                hold!(semaphore.acquire_many_with(2, wait)?, release)
            }
            "job" => {
                let job = client.job("lock").with_options(options);
                hold!(job.begin(wait)?.unwrap(), release_unused)
            }
            "any" => hold!(set.with_options(options).lock_any_with(wait)?, unlock),
            "set" => {
                let guard = set.with_options(options).lock_with(wait)?;
                Held {
                    lease: guard.leases()[0].clone(),
                    unlock: Box::new(|| guard.unlock()),
                }
            }
            _ => panic!("unknown kind of lock: {kind}"),
        });
        Ok(ok(()))
    }

    fn inspect(&self, kind: &str) -> Result<LockInfo> {
        match kind {
            "read" | "write" => self.client.rw_lock("lock").inspect(),
            "permits" => self.client.semaphore("lock", 3).inspect(),
            "job" => self.client.job("lock").inspect(),
            "any" => self.client.multi_mutex(["lock", "other"]).inspect_any(),
            _ => self.client.mutex("lock").inspect(),
        }
    }

    /// Returns a job whose name says how it is configured.
    fn job(&self, name: &str) -> Job {
        let job = self.client.job(name);
        match name {
            "permanent" => job.with_retention(Duration::MAX),
            "retained" => job.with_retention(48 * HOUR),
            "periodic" => job.every(300 * 24 * HOUR),
            "cron" => job.with_cron_in("0 3 1 7 *", "Asia/Tokyo"),
            "two-attempts" => job.with_max_attempts(2),
            _ => job,
        }
    }

    fn run_job(&self, name: &str, failure: Option<String>) -> Result<String> {
        let Some(run) = self.job(name).begin(TIMEOUT)? else {
            return Ok("skipped".into());
        };
        match failure {
            Some(reason) => run.fail(reason).map(ok),
            None => run.complete().map(ok),
        }
    }

    /// Returns the items that this host ran. Its first item waits until a second host has begun
    /// one, so that neither can finish the batch alone.
    fn run_batch(&self, items: u32) -> Result<String> {
        let hosts = self.client.shared_value::<u32>("hosts");
        let first_item = Once::new();
        let ran = sync::Mutex::new(Vec::new());
        Batch::new(0..items, |item| self.client.job(format!("item:{item}")))
            .with_threads(4)
            .run(|item, _| -> Result<()> {
                first_item.call_once(|| {
                    hosts.update(|count| *count += 1).unwrap();
                    hosts.wait_while_with(TIMEOUT, |count| *count < 2).unwrap();
                });
                ran.lock().unwrap().push(item.to_string());
                Ok(())
            })?;
        Ok(ran.into_inner().unwrap().join(" "))
    }
}

fn ok((): ()) -> String {
    "ok".into()
}

// The descriptions name each field, because a later version may add fields to the `Debug` output.

fn describe_participant(who: &Participant) -> String {
    format!(
        "label={:?} host={} pid={} thread={:?} since={:?} permits={} shared={}",
        who.label, who.host, who.pid, who.thread, who.since, who.permits, who.shared
    )
}

fn describe_predecessor(predecessor: &Predecessor) -> String {
    match predecessor {
        Predecessor::Panicked {
            fencing_token,
            holder,
            ..
        } => format!("panicked {fencing_token} {}", describe_participant(holder)),
        Predecessor::Abandoned {
            fencing_token,
            holder,
            ..
        } => format!("abandoned {fencing_token} {}", describe_participant(holder)),
        _ => "clean".into(),
    }
}

fn describe_lock(info: &LockInfo) -> String {
    let describe_all = |all: &[Participant]| all.iter().map(describe_participant).collect();
    let holders: Vec<_> = describe_all(&info.holders);
    let waiters: Vec<_> = describe_all(&info.waiters);
    let hours = info
        .expires_in
        .map(|left| left.div_duration_f64(HOUR).round());
    let permits = info.permits.map(|p| (p.available, p.limit));
    format!(
        "state={} hours={hours:?} token={:?} permits={permits:?} holders={holders:?} \
         waiters={waiters:?} predecessor={}",
        info.state,
        info.fencing_token.map(|token| token.get()),
        describe_predecessor(&info.predecessor),
    )
}

fn describe_attempt(attempt: &Attempt) -> String {
    format!(
        "(outcome={:?} reason={:?} occurrence={:?} duration={:?} {})",
        attempt.outcome,
        attempt.reason,
        attempt.occurrence,
        attempt.duration,
        describe_participant(&attempt.runner),
    )
}

fn describe_job(job: &Job) -> Result<String> {
    let mut parts = vec![describe_lock(&job.inspect()?)];
    if let Some(status) = job.status()? {
        parts.push(format!(
            "status={:?} success={:?} next={:?} failure={:?}",
            status.state,
            status.last_success,
            status.next_occurrence,
            status.last_failure.map(|attempt| attempt.runner.since),
        ));
    }
    parts.extend(job.history()?.iter().map(describe_attempt));
    Ok(parts.join(" "))
}
