//! Clients keep their locks while the sentinels replace a primary that has stopped responding.

use leasehold::{MutexGuard, Sendable};
use rstest::rstest;
use test_support::prelude::*;

/// How long after the fault the clients can learn of the new primary. The shortest leases may have
/// only six and a half seconds left, and a dial that begins just before then can take two of them.
///
/// An election takes a random time, so the sentinels begin it early, and the address mapping hides
/// its result until then.
const FAILOVER_TIME: Duration = secs(4);

/// Acquires `count` locks with one client, so that their renewals are due at evenly spaced times.
fn lock_staggered(builder: ClientBuilder, ttl: Duration, count: u32) -> Vec<Sendable<MutexGuard>> {
    let client = builder.ttl(ttl).build().unwrap();
    let lock = |number| {
        thread::sleep(ttl / 3 / count);
        let mutex = client.mutex(format!("{ttl:?}:{number}-of-{count}"));
        mutex.lock().unwrap().into_sendable()
    };
    (1..=count).map(lock).collect()
}

/// Applies `fault` to each of the primary's `addresses`, and returns the names of the locks that
/// are lost. Returns `None` if the election takes too long, as it does after a tie.
fn lost_in_failover(fault: fn(&Host), addresses: usize) -> Option<Vec<String>> {
    let fixture = SentinelFixture::start();
    let primary = &fixture.servers[0];
    let old_port = primary.port();
    let hosts: Vec<_> = (0..addresses).map(|_| Host::start(old_port)).collect();
    let old_name = name_of(&hosts);
    let has_failed_over = Arc::new(AtomicBool::new(false));
    let mapping = {
        let has_failed_over = has_failed_over.clone();
        move |host: &str, port| {
            if has_failed_over.load(Ordering::SeqCst) {
                (host.to_owned(), port)
            } else {
                (old_name.clone(), old_port)
            }
        }
    };
    // A frozen host still accepts connections, so it takes a password to make a dial time out.
    let service = format!("redis://default:any@{SERVICE_NAME}");
    let builder = Client::builder()
        .sentinel(service, fixture.sentinels.iter().map(Server::url))
        .address_mapping(mapping);

    let mut holders = Vec::new();
    for ttl in [10, 15, 30].map(secs) {
        for count in [1, 2, 10] {
            let builder = builder.clone();
            holders.push(thread::spawn(move || lock_staggered(builder, ttl, count)));
        }
    }
    let guards: Vec<_> = holders.into_iter().flat_map(join_thread).collect();
    wait_for_sync(primary);

    let failed_at = Instant::now();
    hosts.iter().for_each(fault);
    primary.pause().unwrap();
    fixture.wait_for_failover();
    thread::sleep(FAILOVER_TIME.checked_sub(failed_at.elapsed())?);
    has_failed_over.store(true, Ordering::SeqCst);

    // This only watches, because any request would find the new primary for the watchdogs.
    let mut lost = Vec::new();
    for guard in &guards {
        let lease = guard.lease();
        let ttl = leasehold::__private::ttl(lease);
        eventually_within(2 * ttl, "the lease is renewed or lost", || {
            // Only a renewal that was sent after the fault moves the deadline this far.
            failed_at.elapsed() + lease.remaining() > ttl || has_ended(lease)
        });
        if lease.check().is_err() {
            lost.push(lease.name().to_owned());
        }
    }
    Some(lost)
}

#[rstest]
#[case::dropping_packets(Host::kill, 1)]
#[case::frozen(Host::freeze, 1)]
#[case::with_two_addresses(Host::kill, 2)]
#[ignore = "needs a quiet machine"]
fn serial_no_lock_is_lost_in_a_failover(#[case] fault: fn(&Host), #[case] addresses: usize) {
    with_fake_dns(|| {
        let lost = repeat_if_missed("a prompt election", || lost_in_failover(fault, addresses));
        assert!(lost.is_empty(), "lost {lost:?}");
    });
}
