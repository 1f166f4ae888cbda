//! A question costs what its answer needs, and no script works through a whole large lock.
//!
//! These tests count the commands that the scripts run and the bytes that they return. The `scale`
//! benchmark measures the time.

use leasehold::__private::summarize;
use leasehold::inspect::{LockInfo, LockKind};
use redis::{InfoDict, Script};

use crate::helpers::*;

const LEASES: &str = "{a}:lh:sem";
/// How many entries one script may remove.
const STEP: u64 = 500;

/// What the server has done for the clients.
#[derive(Debug)]
struct Cost {
    scripts: u64,
    commands: u64,
    bytes: u64,
}

fn cost(server: &ProxiedServer, call: impl FnOnce()) -> Cost {
    server.query::<()>("CONFIG RESETSTAT");
    call();
    let info: InfoDict = server.query("INFO all");
    let calls = |command: &str| -> u64 {
        let stats: Option<String> = info.get(&format!("cmdstat_{command}"));
        stats.map_or(0, |stats| {
            stats.split(['=', ',']).nth(1).unwrap().parse().unwrap()
        })
    };
    let commands = info.keys().filter_map(|key| key.strip_prefix("cmdstat_"));
    Cost {
        scripts: calls("evalsha") + calls("eval"),
        commands: commands.map(calls).sum(),
        bytes: info.get("total_net_output_bytes").unwrap(),
    }
}

/// Asserts that `ask` costs at most twice as much after `fill` has added 1,000 entries as with 10.
#[track_caller]
fn assert_flat<T>(fill: impl Fn(&ProxiedServer, &Client, u32) -> T, ask: impl Fn(&Client, &T)) {
    let [small, large] = [10, 1000].map(|count| {
        let (server, client) = setup();
        let filled = fill(&server, &client, count);
        // This connects, and loads the script.
        ask(&client, &filled);
        cost(&server, || ask(&client, &filled))
    });
    assert!(large.commands <= 2 * small.commands, "{small:?} {large:?}");
    assert!(large.bytes <= 2 * small.bytes, "{small:?} {large:?}");
}

/// Queues waiters that have last polled `seconds` from now. `base` is the prefix of the keys. Those
/// that an earlier call has queued keep their places.
fn add_waiters(server: &ProxiedServer, base: &str, share: &str, count: u32, seconds: i32) {
    let script = Script::new(
        "local now = redis.call('TIME')[1]
        for i = 1, tonumber(ARGV[2]) do
          local owner = ARGV[1] .. string.format('%032x', i)
          redis.call('ZADD', KEYS[1], 'NX', string.format('%d%06d', now - 60, i), owner)
          redis.call('HSET', KEYS[2], owner, 'polled=' .. now + ARGV[3] .. '000 channel=c')
        end",
    );
    let keys = [format!("{base}:queue"), format!("{base}:waiters")];
    let mut connection = server.connection();
    let args = (share, count, seconds);
    let result = script.key(&keys).arg(args).invoke(&mut connection);
    result.unwrap_or_else(|error| panic!("{error}"))
}

/// Adds leases of one permit that end `seconds` from now, all at once. A second key, the
/// record, makes them holders.
fn add_leases(server: &ProxiedServer, keys: &[&str], limit: u32, count: u32, seconds: i32) {
    let script = Script::new(
        "local ends = redis.call('TIME')[1] + ARGV[3]
        for i = 1, tonumber(ARGV[2]) do
          local owner = string.format('1/%d:%032x', ARGV[1], i)
          redis.call('ZADD', KEYS[1], ends .. '000', owner)
          if KEYS[2] then
            redis.call('HSET', KEYS[2], 'holder:' .. owner, 'token=1 owner=' .. owner)
            redis.call('HSET', KEYS[2], 'fencing', '1')
          end
        end
        redis.call('ZINCRBY', KEYS[1], ARGV[2], 'used')",
    );
    let mut connection = server.connection();
    let args = (limit, count, seconds);
    let result = script.key(keys).arg(args).invoke(&mut connection);
    result.unwrap_or_else(|error| panic!("{error}"))
}

fn add_cooldowns(server: &ProxiedServer, count: u32, seconds: i32) {
    add_leases(server, &[LEASES], count, count, seconds);
}

fn add_readers(server: &ProxiedServer, count: u32) {
    let keys = ["{a}:lh:rw", "{a}:lh:rw:record"];
    add_leases(server, &keys, 1_000_000, count, 3600);
}

#[test]
fn available_permits_reads_no_cooldowns() {
    let fill = |server: &_, _: &_, count| {
        add_cooldowns(server, count, 3600);
        count
    };
    assert_flat(fill, |client, &count| {
        let semaphore = client.semaphore("a", count + 3);
        assert_eq!(semaphore.available_permits().unwrap(), 3);
    });
}

#[test]
fn verify_and_is_locked_read_no_other_readers() {
    let fill = |server: &_, client: &Client, count| {
        add_readers(server, count);
        let lock = client.rw_lock("a").with_options(fixed_lease(HOUR));
        lock.read().unwrap()
    };
    assert_flat(fill, |_, guard| guard.lease().verify().unwrap());
    assert_flat(fill, |client, _| {
        assert!(client.rw_lock("a").is_locked().unwrap());
    });
}

#[test]
fn verify_is_locked_and_the_status_line_read_no_waiters() {
    let fill = |server: &_, client: &Client, count| {
        let guard = client.mutex("a").with_options(fixed_lease(HOUR)).lock();
        add_waiters(server, "{a}:lh", "", count, 3600);
        guard.unwrap()
    };
    assert_flat(fill, |_, guard| guard.lease().verify().unwrap());
    assert_flat(fill, |client, _| {
        assert!(client.mutex("a").is_locked().unwrap());
    });
    assert_flat(fill, |client, _| {
        let info = summarize(client, "a", LockKind::Mutex).unwrap();
        assert_eq!(info.holder_count, 1);
    });
}

#[test]
fn status_line_counts_readers_without_reading_them() {
    let fill = |server: &_, _: &_, count| {
        add_readers(server, count);
        count
    };
    assert_flat(fill, |client, &count| {
        let info = summarize(client, "a", LockKind::RwLock).unwrap();
        assert_eq!((info.holders.len(), info.holder_count), (1, count.into()));
    });
}

#[test]
fn status_line_counts_only_the_live_holders() -> TestResult {
    let kinds = [
        (LockKind::Semaphore, LEASES, 100),
        (LockKind::RwLock, "{a}:lh:rw", 1_000_000),
    ];
    // The cooldowns end before the holders' leases, or after them.
    let cases = [600, 7200].map(|seconds| kinds.map(|kind| (kind, seconds)));
    for ((kind, leases, limit), cooldown_seconds) in cases.concat() {
        let (server, client) = setup();
        let record = format!("{leases}:record");
        add_leases(&server, &[leases, &record], limit, 50, 3600);
        add_leases(&server, &[leases], limit + 1, 20, cooldown_seconds);
        add_leases(&server, &[leases, &record], limit + 2, 3, -1);
        let info = summarize(&client, "a", kind)?;
        let summary = (info.state, info.holders.len(), info.holder_count);
        let case = format!("{kind}, {cooldown_seconds} s");
        assert_eq!(summary, (LockState::Held, 1, 50), "{case}");
    }
    Ok(())
}

#[test]
fn status_line_reads_no_cooldowns_to_find_a_holder_among_them() {
    let fill = |server: &_, client: &Client, count| {
        add_cooldowns(server, count, 7200);
        let semaphore = client.semaphore("a", count + 1);
        semaphore.with_options(fixed_lease(HOUR)).acquire().unwrap()
    };
    assert_flat(fill, |client, _| {
        let info = summarize(client, "a", LockKind::Semaphore).unwrap();
        assert_eq!((info.holders.len(), info.holder_count), (1, 1));
    });
}

#[test]
fn is_locked_reads_no_waiters_of_a_free_mutex() {
    let (server, client) = setup();
    add_waiters(&server, "{a}:lh", "", 10, -10);
    assert!(!client.mutex("a").is_locked().unwrap());
    assert_eq!(command_calls(&mut server.connection(), "zrange"), 0);
}

#[test]
fn verify_looks_at_the_lease_and_not_at_the_record() -> TestResult {
    let (server, client) = setup();
    let permit = client.semaphore("a", 2).with_ttl(HOUR).acquire()?;
    server.query::<()>("DEL {a}:lh:sem:record");
    permit.lease().verify()?;

    let permit = client.semaphore("a", 2).with_ttl(HOUR).acquire()?;
    server.query::<()>(&format!("DEL {LEASES}"));
    assert_lost(permit.lease().verify(), LossReason::Revoked);
    Ok(())
}

/// Returns the prefix of the keys of the gate to the mutexes `a` and `b`.
fn gate() -> String {
    format!("{{a}}:lh:any:{}", &Script::new("1:a1:b").get_hash()[..16])
}

/// The members are free, so only the waiters at the gate can keep this caller out.
fn pass_gate(client: &Client) -> leasehold::Result<()> {
    let set = client.multi_mutex(["a", "b"]);
    set.lock_any_with(Duration::ZERO).map(drop)
}

#[test]
fn look_at_a_gate_stops_at_the_first_live_waiter() {
    for dead in [0, 1] {
        let fill = |server: &_, _: &_, count| {
            add_waiters(server, &gate(), "", count, 3600);
            add_waiters(server, &gate(), "", dead, -10);
        };
        assert_flat(fill, |client, ()| {
            drop(assert_err(pass_gate(client), TimedOut))
        });
        // One command can read hundreds of waiters, which the total would hide.
        let [small, large] = [20, 2000].map(|count| {
            let (server, client) = setup();
            fill(&server, &client, count);
            assert_err(pass_gate(&client), TimedOut);
            command_calls(&mut server.connection(), "zrange")
        });
        assert_eq!(small, large, "{dead} dead");
    }
}

#[test]
fn look_at_a_gate_finds_a_live_waiter_behind_dead_ones() -> TestResult {
    for dead in [1, 9, 700] {
        let (server, client) = setup();
        add_waiters(&server, &gate(), "", dead, -10);
        pass_gate(&client)?;
        add_waiters(&server, &gate(), "", dead + 1, 3600);
        add_waiters(&server, &gate(), "", dead, -10);
        assert_err(pass_gate(&client), TimedOut);
    }
    Ok(())
}

#[test]
fn expired_cooldowns_are_removed_in_steps_and_keep_nobody_out() -> TestResult {
    const COUNT: u32 = 5000;
    let (server, client) = setup();
    let semaphore = client.semaphore("a", COUNT);
    let steps = u64::from(COUNT) / STEP;

    add_cooldowns(&server, COUNT, -1);
    let one = cost(&server, || drop(semaphore.try_acquire().unwrap()));
    assert!(one.scripts < steps, "{one:?}");
    let left: u64 = server.query(&format!("ZCARD {LEASES}"));
    assert!(left >= u64::from(COUNT) - STEP, "{left}");
    semaphore.try_acquire_many(COUNT)?.release()?;

    add_cooldowns(&server, COUNT, -1);
    let available = cost(&server, || {
        assert_eq!(semaphore.available_permits().unwrap(), COUNT);
    });
    assert!(available.scripts >= steps, "{available:?}");

    add_cooldowns(&server, COUNT, -1);
    assert_eq!(client.list("*")?, []);
    Ok(())
}

#[test]
fn timeout_applies_while_expired_cooldowns_are_removed() {
    let (server, client) = setup();
    add_cooldowns(&server, 5000, -1);
    let semaphore = client.semaphore("a", 5000);
    let error = assert_err(semaphore.acquire_many_with(5000, Duration::ZERO), TimedOut);
    assert!(error.to_string().contains("expired entries"), "{error}");
    assert!(!server.exists("{a}:lh:sem:queue"));
}

#[test]
fn force_unlock_clears_cooldowns_and_holders_in_steps() -> TestResult {
    let (server, client) = setup();
    let semaphore = client.semaphore("a", 5001);
    let permit = semaphore.acquire()?;
    add_cooldowns(&server, 5000, 3600);
    let info = semaphore.inspect()?;
    assert_eq!((info.holder_count, info.permits.unwrap().available), (1, 0));
    let unlock = cost(&server, || assert!(semaphore.force_unlock().unwrap()));
    assert!(unlock.scripts >= 2 * 5000 / STEP, "{unlock:?}");
    assert!(!server.exists(LEASES));
    assert_lost(permit.release(), LossReason::Revoked);

    add_readers(&server, 1200);
    assert_eq!(client.rw_lock("a").inspect()?.holder_count, 1200);
    assert!(client.rw_lock("a").force_unlock()?);
    assert!(!server.exists("{a}:lh:rw"));
    Ok(())
}

#[test]
fn force_unlock_reads_holders_in_steps() {
    let (server, client) = setup();
    add_readers(&server, 1200);
    let looks = server.watch(|request: &Request| request.runs("permits/inspect"));
    assert!(client.rw_lock("a").force_unlock().unwrap());
    assert!(looks.hits() as u64 > 1200 / STEP);
    assert_eq!(command_calls(&mut server.connection(), "hgetall"), 0);
}

#[test]
fn force_unlock_spares_a_waiter_that_claims_its_reservation_meanwhile() -> TestResult {
    let (server, client) = setup();
    // These are reservations too. The first claim is in the step under way, and the second is not.
    add_cooldowns(&server, 600, 3600);
    let claims = [1, 600].map(|i| format!("1/600:{i:032x}"));
    let mut claim = redis::pipe();
    for owner in &claims {
        let holder = format!("token=2 owner={owner}");
        claim.hset("{a}:lh:sem:record", format!("holder:{owner}"), holder);
    }
    let url = server.server.url();
    let _claims = server.watch(move |request: &Request| {
        if request.runs("permits/force_unlock") {
            claim.exec(&mut connect(&url)).unwrap();
        }
        false
    });
    assert!(client.semaphore("a", 600).force_unlock()?);
    let left: Vec<String> = server.query(&format!("ZRANGE {LEASES} 1 -1"));
    assert_eq!(left, claims);
    Ok(())
}

#[test]
fn force_unlock_revokes_a_holder_that_renews_meanwhile() -> TestResult {
    let (server, client) = setup();
    add_readers(&server, 600);
    let url = server.server.url();
    let renew = format!("ZADD {{a}}:lh:rw XX 8000000000000 1/1000000:{:032x}", 600);
    let _renewals = server.watch(move |request: &Request| {
        if request.runs("permits/force_unlock") {
            query::<()>(&mut connect(&url), &renew);
        }
        false
    });
    assert!(client.rw_lock("a").force_unlock()?);
    assert!(!server.exists("{a}:lh:rw"));
    Ok(())
}

#[test]
fn dead_waiters_are_removed_in_steps_and_keep_nobody_out() {
    for (kind, base, share) in [
        (LockType::Fair, "{a}:lh", ""),
        (LockType::Job, "{a}:lh:job", ""),
        (LockType::Permit, LEASES, "1/1:"),
    ] {
        let (server, client) = setup();
        add_waiters(&server, base, share, 5000, -10);
        let lock = kind.of(&client, "a");
        let attempt = cost(&server, || drop(lock.try_lock().unwrap()));
        assert!(attempt.scripts >= 4000 / STEP, "{kind:?}: {attempt:?}");
        assert!(attempt.commands < 1000, "{kind:?}: {attempt:?}");
    }
}

#[test]
fn live_waiter_behind_many_dead_ones_is_not_overtaken() {
    let (server, client) = setup();
    add_waiters(&server, "{a}:lh", "", 2000, -10);
    let waiter = format!("{:032x}", 2000);
    redis::cmd("HSET")
        .arg(("{a}:lh:waiters", &waiter, "polled=9000000000000 channel=c"))
        .exec(&mut server.connection())
        .unwrap();
    assert_err(client.fair_mutex("a").try_lock(), WouldBlock);
    let value: String = server.query("GET a");
    assert_eq!(value, format!("reserved {waiter}"));
}

#[test]
fn waiter_count_is_exact_unless_it_is_above_the_listed_number() -> TestResult {
    for (count, seconds, expected) in [
        (500, 3600, 500),
        (1000, 3600, 1000),
        (1001, 3600, 1001),
        (4321, 3600, 4321),
        (2900, -10, 0),
    ] {
        let (server, client) = setup();
        add_waiters(&server, "{a}:lh", "", count, seconds);
        let info = client.mutex("a").inspect()?;
        assert_eq!(info.waiter_count, expected);
        let listed = LockInfo::MAX_LISTED.min(expected as usize);
        assert_eq!(info.waiters.len(), listed);
    }
    Ok(())
}

/// The cooldowns end every 20 ms, but the waiters are behind one that needs all of the permits.
#[test]
fn only_the_head_polls_for_the_end_of_each_cooldown() -> TestResult {
    const WAITERS: usize = 10;
    let (server, client) = setup();
    let (now, _): (u64, u64) = server.query("TIME");
    let cooldowns = (0..3000).map(|i| format!(" {} 1/3000:{i:032x}", now * 1000 + 20 * i));
    let cooldowns: String = cooldowns.collect();
    server.query::<()>(&format!("ZADD {LEASES} 3000 used{cooldowns}"));
    add_waiters(&server, LEASES, "3000/3000:", 1, 3600);

    let polls = server.watch(|request: &Request| request.runs("permits/acquire"));
    let start = Instant::now();
    let token = CancellationToken::new();
    let semaphore = client.semaphore("a", 3000);
    let waiters = [(); WAITERS].map(|()| {
        let (semaphore, wait) = (semaphore.clone(), Wait::forever().cancelled_by(&token));
        thread::spawn(move || semaphore.acquire_with(wait).map(drop))
    });
    assert!(polls.wait_hits(5 * WAITERS, TIMEOUT));
    // A waiter also polls when it arrives, and when its client has subscribed.
    let elapsed = start.elapsed();
    assert!(elapsed > ms(1500), "five polls each took {elapsed:?}");
    token.cancel();
    for waiter in waiters {
        assert_err(join_thread(waiter), Cancelled);
    }
    Ok(())
}

#[test]
fn waiter_behind_a_dead_head_gets_its_permit() -> TestResult {
    let (server, client) = setup();
    add_cooldowns(&server, 1, 1);
    // The head still seems alive when the cooldown ends, so it gets a reservation of three seconds.
    add_waiters(&server, LEASES, "1/1:", 1, 0);
    let semaphore = client.semaphore("a", 1);
    within(secs(6), || semaphore.acquire())?.release()?;
    Ok(())
}
