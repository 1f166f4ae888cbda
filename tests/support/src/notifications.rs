//! Tells a waiter that was notified from one that has merely polled.

use std::collections::HashMap;

use parking_lot::Mutex;

use crate::prelude::*;

/// A subscribed waiter pauses for longer than this between two polls, however fast the machine is.
const MIN_POLL_PAUSE: Duration = ms(900);

/// Calls `release` just after a poll, and returns whether each of `waiters` clients then makes an
/// `attempt` before its next poll is due. Returns `None` if the machine was too slow to tell.
pub fn is_notified_by(
    proxy: &Proxy,
    waiters: usize,
    attempt: impl Matcher,
    release: impl FnOnce(),
) -> Option<bool> {
    // The times of each client's attempts, by the channel that they name.
    let attempts = Arc::new(Mutex::new(HashMap::<_, Vec<Instant>>::new()));
    let log = attempts.clone();
    let record = move |request: &Request| {
        let is_match = attempt(request);
        if is_match {
            let mut words = request
                .args
                .iter()
                .flat_map(|arg| arg.split(|byte| *byte == b' '));
            let channel = words.find(|word| word.starts_with(b"channel="));
            log.lock()
                .entry(channel.map(Vec::from))
                .or_default()
                .push(Instant::now());
        }
        is_match
    };
    let rule = proxy.always(record, Action::DelayReply(ms(0)));
    let has_polled = |times: &[Instant]| matches!(times, [.., a, b] if *b - *a > MIN_POLL_PAUSE);
    let mut before = attempts.lock().clone();
    eventually("every waiter only polls", || {
        // A poll that the release overtakes would be granted, and no attempt would follow it.
        let executed = rule.hits();
        before = attempts.lock().clone();
        let sent: usize = before.values().map(Vec::len).sum();
        let polling = before.values().filter(|times| has_polled(times.as_slice()));
        executed == sent && polling.count() == waiters
    });
    let released_at = unless_stalled(ms(100), || {
        release();
        let released_at = Instant::now();
        eventually("every waiter makes another attempt", || {
            let after = attempts.lock();
            before
                .iter()
                .all(|(client, times)| after[client].len() > times.len())
        });
        released_at
    });
    rule.remove();

    let after = attempts.lock();
    let mut is_notified = true;
    for (client, times) in &before {
        let polled_at = *times.last().unwrap();
        if after[client][times.len()] - polled_at >= MIN_POLL_PAUSE {
            if released_at? - polled_at > MIN_POLL_PAUSE / 3 {
                return None;
            }
            is_notified = false;
        }
    }
    Some(is_notified)
}

/// Repeats a `round` that calls [`is_notified_by`] until it can tell.
#[track_caller]
pub fn assert_notifies(round: impl FnMut() -> Option<bool>) {
    let is_notified = repeat_if_missed("the release comes just after a poll", round);
    assert!(is_notified, "a waiter was not notified");
}
