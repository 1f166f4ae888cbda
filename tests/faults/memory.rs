//! The server's memory when every lock has a new name.

use test_support::prelude::*;

const RETENTION: Duration = secs(60);

/// Returns the server's memory in bytes, and its number of keys.
fn usage(server: &Server) -> (usize, usize) {
    let info: redis::InfoDict = server.query("INFO memory");
    (info.get("used_memory").unwrap(), server.query("DBSIZE"))
}

fn lock_order(client: &Client, number: usize) {
    let mutex = client.mutex(format!("order:{}", 1_000_000 + number));
    mutex.lock().unwrap().unlock().unwrap();
}

/// A slow machine locks fewer names, so the limits are relative to the rate that it achieves.
#[test]
#[ignore = "takes four minutes, and needs a quiet machine"]
fn serial_quiet_memory_levels_off_at_a_thousand_new_names_a_second() -> TestResult {
    let server = Server::start()?;
    let client = client_with_long_timeouts(Client::builder().url(server.url()));
    lock_order(&client, 0);
    let (empty, _) = usage(&server);

    let (start, names) = (Instant::now(), AtomicUsize::new(0));
    let lock_until = |end: Duration| {
        for_each(0..8, |_| {
            while start.elapsed() < end {
                let number = names.fetch_add(1, Ordering::Relaxed) + 1;
                thread::sleep(ms(number as u64).saturating_sub(start.elapsed()));
                lock_order(&client, number);
            }
        });
        names.load(Ordering::Relaxed)
    };
    // The total number of names after each period.
    let mut totals = vec![0];
    let (mut bytes_per_name, mut max_recent) = (0, 0);
    for period in 1..=18_usize {
        let total = lock_until(secs(10 * period as u64));
        let (memory, keys) = usage(&server);
        let bytes = memory.saturating_sub(empty);
        println!("{period:2}0 s: {total} names, {keys} keys, {bytes} bytes");
        totals.push(total);
        // `DBSIZE` includes expired keys, which Redis removes at its own pace. `KEYS` does not.
        let unexpired = server.query::<Vec<String>>("KEYS *").len();
        assert!(unexpired <= total - totals[period.saturating_sub(7)] + 1);
        // Those expired keys still use memory, so allow 80 seconds' worth.
        max_recent = max_recent.max(total - totals[period.saturating_sub(8)]);
        if period <= 5 {
            bytes_per_name = bytes / keys;
        } else {
            assert!(bytes <= max_recent * bytes_per_name * 5 / 4);
        }
    }
    println!("{bytes_per_name} bytes per name");

    let idle = Instant::now();
    eventually_within(RETENTION + TIMEOUT, "no key remains", || {
        thread::sleep(ms(100));
        usage(&server).1 == 0
    });
    println!("no key remains after {:.1?} of idleness", idle.elapsed());
    Ok(())
}

#[test]
#[ignore = "a measurement for the guide"]
fn serial_memory_per_name_on_a_redlock_node() {
    const NAMES: usize = 50_000;
    /// The figure in `src/guide/limits.md`.
    const DOCUMENTED_BYTES: usize = 380;
    let redlock = Redlock::start();
    let server = &redlock.node().server;
    let client = client_with_long_timeouts(Client::builder().redlock([server.url()]));
    lock_order(&client, NAMES);
    let (empty, other_keys) = usage(server);
    for_each(0..8, |first| {
        for number in (first..NAMES).step_by(8) {
            lock_order(&client, number);
        }
    });
    let (memory, keys) = usage(server);
    assert_eq!(keys - other_keys, NAMES);
    let bytes = (memory - empty) / NAMES;
    println!("{bytes} bytes per name on each node");
    // The exact size depends on the server's version and allocator.
    assert!(bytes.abs_diff(DOCUMENTED_BYTES) <= DOCUMENTED_BYTES / 5);
}
