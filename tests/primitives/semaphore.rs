//! `Semaphore`.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use leasehold::ErrorKind;
use leasehold::testing::Server;

#[test]
fn no_more_permits_are_held_than_there_are() {
    let server = Server::start().unwrap();
    let held = AtomicUsize::new(0);
    thread::scope(|scope| {
        for n in 1..=5 {
            let (server, held) = (&server, &held);
            scope.spawn(move || {
                let semaphore = server.client().semaphore("job", 3);
                let wanted = n % 2 + 1;
                for _ in 0..20 {
                    let permit = semaphore.acquire_many(wanted).unwrap();
                    let wanted = permit.permits() as usize;
                    let before = held.fetch_add(wanted, Ordering::SeqCst);
                    assert!(before + wanted <= 3, "{before} + {wanted}");
                    thread::yield_now();
                    held.fetch_sub(wanted, Ordering::SeqCst);
                }
            });
        }
    });
}

#[test]
fn a_permit_stays_taken_after_a_release_and_after_a_crash() {
    let server = Server::start().unwrap();
    let minute = Duration::from_secs(60);
    let semaphore = server.client().semaphore("job", 2);
    let semaphore = semaphore.with_ttl(minute / 60).with_hold_at_least(minute);
    let _permit = semaphore.acquire().unwrap();
    // If this process died now, the lease would last for long enough.
    assert!(semaphore.inspect().unwrap().expires_in.unwrap() > minute);
    semaphore.acquire().unwrap().unlock().unwrap();
    assert_eq!(semaphore.available_permits().unwrap(), 0);
}

#[test]
fn the_number_of_permits_can_be_changed_for_all() {
    let server = Server::start().unwrap();
    let semaphore = server.client().semaphore("job", 2);
    let _permit = semaphore.acquire().unwrap();
    assert_eq!(semaphore.available_permits().unwrap(), 1);
    semaphore.set_permits(3).unwrap();
    let other = server.client().semaphore("job", 3);
    let _both = other.try_acquire_many(2).unwrap();
    assert_eq!(
        other.try_acquire().unwrap_err().kind(),
        ErrorKind::WouldBlock
    );
}
