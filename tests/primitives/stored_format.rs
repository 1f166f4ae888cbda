//! The stored format, which the old and new versions of a program share during a rollout.
//!
//! The expectations here may gain fields. Any other change needs a semver-incompatible release, and
//! a changelog entry that says which versions cannot share a lock.

use std::collections::BTreeMap;
use std::time::SystemTime;

use leasehold::inspect::AttemptOutcome;

use crate::helpers::*;

const OWNER: &str = "0123456789abcdef0123456789abcdef";

/// Replaces the parts of a stored value that differ between runs.
fn mask(value: &str) -> String {
    let mask_word = |word: &str| {
        if let Some((name @ ("host" | "pid" | "thread" | "run_id"), _)) = word.split_once('=') {
            return format!("{name}=*");
        }
        let (prefix, value) = word.split_at(word.rfind(['=', ':', '-']).map_or(0, |at| at + 1));
        let masked = match value.bytes().take_while(u8::is_ascii_digit).count() {
            _ if value.len() == OWNER.len() => "ID",
            13 => "MILLIS",
            16 => "MICROS",
            _ => value,
        };
        format!("{prefix}{masked}")
    };
    Vec::from_iter(value.split(' ').map(mask_word)).join(" ")
}

/// Asserts the server's whole contents, given as one line per string, field or member.
#[track_caller]
fn assert_stored(server: &ProxiedServer, expected: &[&str]) {
    let mut lines = Vec::new();
    for key in server.query::<Vec<String>>("KEYS *") {
        let kind: String = server.query(&format!("TYPE {key}"));
        let pairs: BTreeMap<String, String> = match &*kind {
            "hash" => server.query(&format!("HGETALL {key}")),
            "zset" => server.query(&format!("ZRANGE {key} 0 -1 WITHSCORES")),
            _ => [(String::new(), server.query(&format!("GET {key}")))].into(),
        };
        for (field, value) in pairs {
            lines.push(format!("{kind} {key}[{}] {}", mask(&field), mask(&value)));
        }
    }
    let mut expected = expected.to_vec();
    expected.sort_unstable();
    lines.sort_unstable();
    assert_eq!(lines, expected);
}

fn store(server: &ProxiedServer, key: &str, field: &str, entry: &str) {
    let mut write = redis::pipe();
    write.hset(key, field, entry).expire(key, 3600);
    write.exec(&mut server.connection()).unwrap();
}

/// Returns a holder as a later version might store it, with other fields and in another order.
fn future_holder() -> String {
    format!(
        "old_owner=x pid=7 zone=a thread=main%201 owner={OWNER} note=host=b host=web-1 flag \
         label=50%25"
    )
}

/// Leaves a waiter in the queue of the mutex `a` that stays live but never claims the lock.
fn enqueue_future_waiter(server: &ProxiedServer) {
    let entry = format!(
        "priority=1 channel=c {} polled=9000000000000",
        future_holder()
    );
    store(server, "{a}:lh:waiters", OWNER, &entry);
    server.query::<()>(&format!("ZADD {{a}}:lh:queue 1 {OWNER}"));
}

#[test]
fn mutex_format_is_stable() -> TestResult {
    let server = ProxiedServer::start();
    let client = server.builder().label("50% off").build()?;
    // With a fixed lease, the waiter's entry does not depend on the latency.
    let mutex = client.fair_mutex("a").with_options(fixed_lease(HOUR));
    let guard = mutex.lock()?;
    let waiter = enqueue(&server, &mutex, |mutex| {
        let _guard = mutex.lock();
        std::panic::resume_unwind(Box::new(()));
    });
    let identity = "host=* pid=* thread=* label=50%25%20off";
    assert_stored(
        &server,
        &[
            "string a[] ID",
            "hash {a}:lh[fencing] MICROS",
            &format!("hash {{a}}:lh[holder] owner=ID {identity} term=3600000"),
            "zset {a}:lh:queue[ID] MICROS",
            &format!("hash {{a}}:lh:waiters[ID] polled=MILLIS channel=leasehold:ID {identity}"),
        ],
    );

    guard.unlock()?;
    waiter.join().unwrap_err();
    assert_stored(
        &server,
        &[
            "hash {a}:lh[fencing] MICROS",
            &format!("hash {{a}}:lh[crashed] cause=panicked token=MICROS owner=ID {identity}"),
        ],
    );

    let mutex = mutex.with_options(LockOptions::new().hold_at_least(HOUR));
    mutex.lock()?.unlock()?;
    let expected = ["string a[] cooldown ID", "hash {a}:lh[fencing] MICROS"];
    assert_stored(&server, &expected);
    Ok(())
}

#[test]
fn redlock_format_is_stable() -> TestResult {
    let redlock = RedlockFixture::start(3);
    // The other two nodes must then both take part.
    redlock.set_partitioned(2, true);
    redlock.client().mutex("a").lock()?.unlock()?;
    assert_stored(
        &redlock.nodes[0],
        &[
            "string leasehold:lh:boot[] since=0 run_id=*",
            "hash {a}:lh[fencing] MICROS",
            "hash {a}:lh[released] token=MICROS owner=ID",
        ],
    );
    Ok(())
}

#[test]
fn permits_format_is_stable() -> TestResult {
    let server = ProxiedServer::start();
    let client = server.builder().label("app").build()?;
    let semaphore = client.semaphore("a", 3).with_ttl(HOUR);
    let _permits = semaphore.acquire_many(2)?;
    let rw_lock = client.rw_lock("a");
    let _writer = rw_lock.write()?;
    assert!(rw_lock.force_unlock()?);
    assert_stored(
        &server,
        &[
            "zset {a}:lh:sem[2/3:ID] MILLIS",
            "zset {a}:lh:sem[used] 2",
            "hash {a}:lh:sem:record[fencing] MICROS",
            "hash {a}:lh:sem:record[limit] 3",
            "hash {a}:lh:sem:record[ended] gaps=0-MICROS ",
            "hash {a}:lh:rw:record[ended] gaps=0-MICROS ",
            "hash {a}:lh:sem:record[holder:2/3:ID] token=MICROS owner=2/3:ID host=* pid=* \
             thread=* label=app ttl=3600000 term=3600000",
            "hash {a}:lh:rw:record[fencing] MICROS",
            "hash {a}:lh:rw:record[limit] 1000000",
            "hash {a}:lh:rw:record[whole] 1000000/1000000:ID",
            "hash {a}:lh:rw:record[crashed] cause=expired token=MICROS owner=1000000/1000000:ID \
             host=* pid=* thread=* label=app ttl=30000 term=30000",
        ],
    );
    Ok(())
}

/// Never change these keys and values, not even in an incompatible release. A version that did not
/// recognize them would repeat a migration.
#[test]
fn completions_of_0_1_are_read_by_every_version() -> TestResult {
    let server = ProxiedServer::start();
    let completion = [
        (
            "holder",
            "token=1767225600000000 owner=0123456789abcdef0123456789abcdef host=web-1 pid=7 \
             thread=main label=migrate ttl=30000",
        ),
        ("completed", "1767225601000000"),
        ("expires", "253402300800000"),
    ];
    for (namespace, name, key) in [
        ("", "migrate", "{migrate}:lh:job:completion"),
        (
            "app:prod",
            "migrate",
            "{app:prod:migrate}:lh:job:completion",
        ),
        (
            "app",
            "{db}:migrate",
            "app:{db}:migrate:lh:t:job:completion",
        ),
    ] {
        redis::Cmd::hset_multiple(key, &completion).exec(&mut server.connection())?;
        let job = server.builder().namespace(namespace).build()?.job(name);
        assert!(job.begin(TIMEOUT)?.is_none(), "{key}");
    }
    Ok(())
}

#[test]
fn job_format_is_stable() -> TestResult {
    let (server, client) = setup();
    let now = SystemTime::now();
    let job = client.job("a").with_options(max_hold(HOUR).label("report"));
    let job = job.for_occurrence(now, now + HOUR);
    let panics = || job.run::<(), leasehold::Error>(|_| std::panic::resume_unwind(Box::new(())));
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(panics)).unwrap_err();
    job.forget()?;
    job.begin(TIMEOUT)?.unwrap().fail("disk full")?;
    job.begin(TIMEOUT)?.unwrap().complete()?;
    let run = "token=MICROS owner=ID host=* pid=* thread=* label=report ttl=30000 max_hold=3563998";
    let attempt = format!("hash {{a}}:lh:job:history[ID] {run} occurrence=MILLIS next=MILLIS");
    assert_stored(
        &server,
        &[
            "hash {a}:lh:job:record[fencing] MICROS",
            &format!("hash {{a}}:lh:job:completion[holder] {run}"),
            "hash {a}:lh:job:completion[occurrence] MILLIS",
            "hash {a}:lh:job:completion[next] MILLIS",
            "hash {a}:lh:job:completion[completed] MICROS",
            "hash {a}:lh:job:completion[expires] MILLIS",
            &format!("{attempt} outcome=failed reason=disk%20full work_done=0 ended=MICROS"),
            &format!("{attempt} outcome=failed panicked=1 ended=MICROS forgotten=1"),
            &format!("{attempt} outcome=succeeded ended=MICROS"),
        ],
    );
    Ok(())
}

#[cfg(feature = "cron")]
#[test]
fn attempt_names_its_cron_schedule_and_time_zone() -> TestResult {
    let (server, client) = setup();
    // Every call of this schedule is on time, which makes its zone the job's home.
    let job = client.job("a").with_cron_in("*/5 * * * *", "Asia/Tokyo");
    job.begin(TIMEOUT)?.unwrap().complete()?;
    let [attempt]: [String; 1] = server.query("HVALS {a}:lh:job:history");
    let fields = " cron=84210842108421_ffffff_fffffffe_1ffe_7f_both zone=32400/32400 \
        home=32400/32400 ";
    assert!(attempt.contains(fields), "{attempt}");
    Ok(())
}

#[test]
fn unknown_fields_of_a_lock_are_ignored() -> TestResult {
    let (server, client) = setup();
    let mutex = client.mutex("a");
    server.query::<()>(&format!("SET a {OWNER} PX 3600000"));
    store(&server, "{a}:lh", "fencing", "42");
    store(&server, "{a}:lh", "holder", &future_holder());
    store(&server, "{a}:lh", "unknown", "kept");
    enqueue_future_waiter(&server);

    let info = mutex.inspect()?;
    assert_eq!(info.state, LockState::Held);
    assert_eq!(info.holders[0].to_string(), "50%@web-1/7/main 1");
    assert_eq!(info.waiters[0].to_string(), "50%@web-1/7/main 1");

    server.query::<()>("DEL a {a}:lh:queue");
    let guard = mutex.try_lock()?;
    let Predecessor::Abandoned {
        fencing_token,
        holder,
        ..
    } = guard.predecessor()
    else {
        panic!("{:?}", guard.predecessor());
    };
    assert_eq!((fencing_token.get(), &*holder.host), (42, "web-1"));
    guard.unlock()?;
    assert_eq!(server.query::<String>("HGET {a}:lh unknown"), "kept");
    Ok(())
}

#[test]
fn unknown_fields_of_an_attempt_are_ignored_and_kept() -> TestResult {
    const HISTORY: &str = "{a}:lh:job:history";
    let (server, client) = setup();
    let job = client.job("a");
    let run = job.begin(TIMEOUT)?.unwrap();
    let (owner, attempt): (String, String) = server.query(&format!("HGETALL {HISTORY}"));
    let extended = format!("last_outcome=succeeded {attempt} priority=5");
    store(&server, HISTORY, &owner, &extended);
    assert_eq!(job.history()?[0].outcome, AttemptOutcome::Running);

    run.fail(3)?;
    assert_eq!(job.history()?[0].reason.as_deref(), Some("3"));
    let stored: String = server.query(&format!("HGET {HISTORY} {owner}"));
    assert!(stored.starts_with(&extended), "{stored}");
    Ok(())
}

#[test]
fn reservation_is_distinguished_from_a_foreign_lock() -> TestResult {
    let (server, client) = setup();
    server.query::<()>("SET a holder PX 3600000");
    enqueue_future_waiter(&server);
    // Extend the reservation atomically, because it could otherwise expire on a loaded machine.
    let keys = ["a", "{a}:lh", "{a}:lh:waiters", "{a}:lh:queue"];
    let mut release = redis::pipe();
    release.atomic().cmd("EVAL");
    release.arg((script_source("mutex/release"), 4, &keys, "holder"));
    release.expire("a", 3600).exec(&mut server.connection())?;

    assert_eq!(server.query::<String>("GET a"), format!("reserved {OWNER}"));
    let mutex = client.mutex("a");
    let info = mutex.inspect()?;
    assert!(info.is_locked());
    assert_eq!(
        (info.state, info.foreign_value),
        (LockState::Reserved, None)
    );
    let message = error_text(mutex.try_lock(), WouldBlock);
    assert!(message.contains("reserved for"), "{message}");

    for value in [OWNER, "reserved by someone else"] {
        let mut set = redis::cmd("SET");
        set.arg(("a", value, "KEEPTTL"))
            .exec(&mut server.connection())?;
        assert_eq!(mutex.inspect()?.state, LockState::Foreign);
        let message = error_text(mutex.try_lock(), WouldBlock);
        assert!(message.contains("another library"), "{message}");
    }
    Ok(())
}

/// Redis 7.2.4 converts a round Lua number to scientific notation, which is not an integer.
#[test]
fn round_tokens_and_expiries_remain_integers() -> TestResult {
    const ROUND: u64 = 8_000_000_000_000_000;
    const MINUTE_US: u64 = 60_000_000;
    let (server, client) = setup();
    let (mutex, rw_lock) = (client.mutex("a"), client.rw_lock("a"));
    for token in [ROUND, ROUND - MINUTE_US] {
        store(&server, "{a}:lh", "fencing", &(token - 32).to_string());
        mutex.lock()?.unlock()?;
        assert_eq!(mutex.inspect()?.fencing_token, Some(token.try_into()?));

        store(
            &server,
            "{a}:lh:rw:record",
            "fencing",
            &(token - 1).to_string(),
        );
        rw_lock.write()?.unlock()?;
        assert_eq!(rw_lock.inspect()?.fencing_token, Some(token.try_into()?));
    }

    server.query::<()>("SET b owner PX 60000");
    let raise = redis::Script::new(script_source("redlock/raise_token"));
    let mut call = raise.key(&["b", "{b}:lh"]);
    call.arg(("owner", ROUND))
        .invoke::<()>(&mut server.connection())?;
    assert_eq!(server.query::<u64>("HGET {b}:lh fencing"), ROUND);
    Ok(())
}

#[test]
fn round_durations_remain_integers() -> TestResult {
    let (_server, client) = setup();
    // The second one is round when a week is added for the record.
    for round in [secs(100_000), secs(95_200)] {
        let options = fixed_lease(round).hold_at_least(round);
        let name = round.as_secs().to_string();
        let guard = client.mutex(&name).with_options(options.clone()).lock()?;
        guard.lease().extend(secs(200_000))?;
        guard.unlock()?;
        client
            .semaphore(&name, 1)
            .with_options(options)
            .acquire()?
            .release()?;
        let job = client
            .job(&name)
            .with_ttl(round)
            .with_retention(secs(99_940));
        job.begin(TIMEOUT)?.unwrap().complete()?;
    }
    Ok(())
}
