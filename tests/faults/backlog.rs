//! One slow holder leaves a busy client with a backlog of calls that are about to give up.

mod lock_any;

use std::collections::VecDeque;
use std::thread::JoinHandle;

use leasehold::{Mutex, Result};
use test_support::prelude::*;

const WORKERS: usize = 3;
const TURN: Duration = ms(100);
const SLOW_HOLD: Duration = secs(3);
const CALL_INTERVAL: Duration = ms(25);
const MAX_WAIT: Duration = secs(2);
/// The number of calls that start after the slow hold has ended.
const LATER_CALLS: usize = 2048;

/// What ends a call of the service after `MAX_WAIT`.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Limit {
    Timeout,
    Cancellation,
}

struct Call {
    started_at: Instant,
    is_later: bool,
    token: CancellationToken,
    thread: JoinHandle<Result<()>>,
}

/// Locks `mutex` briefly on a new thread every `CALL_INTERVAL`. Returns how many of the calls that
/// started after `slow_hold` had ended have succeeded.
fn run_service(mutex: &Mutex, limit: Limit, slow_hold: &JoinHandle<()>) -> usize {
    let mut calls = VecDeque::new();
    let mut later_calls = 0;
    let mut successes = 0;
    let mut now = Instant::now();
    while later_calls < LATER_CALLS || !calls.is_empty() {
        if later_calls < LATER_CALLS {
            let is_later = slow_hold.is_finished();
            later_calls += usize::from(is_later);
            let token = CancellationToken::new();
            let wait = Wait::default().cancelled_by(&token);
            let mutex = mutex.clone();
            calls.push_back(Call {
                started_at: now,
                is_later,
                token,
                thread: thread::spawn(move || mutex.lock_with(wait)?.unlock()),
            });
        }
        if limit == Limit::Cancellation {
            let is_overdue = |call: &&Call| now >= call.started_at + MAX_WAIT;
            for call in calls.iter().take_while(is_overdue) {
                call.token.cancel();
            }
        }
        while let Some(call) = calls.pop_front_if(|call| call.thread.is_finished()) {
            if join_thread(call.thread).is_ok() && call.is_later {
                successes += 1;
            }
        }
        now += CALL_INTERVAL;
        thread::sleep(now.saturating_duration_since(Instant::now()));
    }
    successes
}

/// Returns how many later calls succeed, while workers with clients of their own take turns.
fn count_successes(builder: ClientBuilder, limit: Limit) -> usize {
    let new_mutex = |builder: ClientBuilder| builder.build().unwrap().mutex("job");
    let slow = new_mutex(builder.clone());
    let slow_hold = thread::spawn(move || {
        let _guard = slow.lock().unwrap();
        thread::sleep(SLOW_HOLD);
    });
    let mutex = match limit {
        Limit::Timeout => new_mutex(builder.clone().max_wait(MAX_WAIT)),
        Limit::Cancellation => new_mutex(builder.clone()),
    };
    let service = thread::spawn(move || {
        let successes = run_service(&mutex, limit, &slow_hold);
        join_thread(slow_hold);
        successes
    });
    for_each(0..WORKERS, |_| {
        let mutex = new_mutex(builder.clone());
        while !service.is_finished() {
            let _guard = mutex.lock().unwrap();
            thread::sleep(TURN);
        }
    });
    join_thread(service)
}

#[test]
#[ignore = "takes a minute, and needs a quiet machine"]
fn serial_alone_busy_client_recovers_from_a_slow_holder() {
    let check = |topology, builder, limit| {
        let successes = count_successes(builder, limit);
        println!("{topology}, {limit:?}: {successes} of {LATER_CALLS} later calls succeed");
        assert!(successes * 100 >= LATER_CALLS * 95);
    };
    for_each([Limit::Timeout, Limit::Cancellation], |limit| {
        let server = ProxiedServer::start();
        let redlock = RedlockFixture::start(3);
        thread::scope(|scope| {
            scope.spawn(|| check("standalone", server.builder(), limit));
            scope.spawn(|| check("Redlock", redlock.builder(), limit));
        });
    });
}
