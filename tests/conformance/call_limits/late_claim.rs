//! A claim that is still blocked at the call's timeout does not make it late, or look like an outage.

use crate::conformance::fixture::*;

const WAIT: Duration = secs(3);

/// The call becomes the head of the queue shortly before its timeout. With `hz 1`, an idle server
/// then ends the block up to a second late.
#[rstest]
#[case::mutex(Standalone::with_args, LockType::Fair)]
#[ignore = "long level"]
#[case::semaphore(Standalone::with_args, LockType::Permits)]
#[ignore = "long level"]
#[case::sentinel(Sentinel::with_args, LockType::Write)]
#[ignore = "long level"]
#[case::redlock(Redlock::with_args, LockType::Fair)]
fn call_times_out_in_time_and_leaves_the_queue<T: Topology>(
    #[case] start: fn([&'static str; 4]) -> T,
    #[case] kind: LockType,
    #[values(false, true)] never_ends: bool,
) {
    let servers = start(["--hz", "1", "--dynamic-hz", "no"]);
    let proxy = servers.proxy();
    proxy.set_latency(ms(2));
    if never_ends {
        // The server's timer may happen to be due, so this forces the longest block.
        proxy.always(named("BLPOP"), Action::WithholdReply);
    }
    let direct = kind.of(&servers.direct_client(), "job");
    let lock = kind.of(&servers.builder().build().unwrap(), "job");
    repeat_if_missed("the call sends a blocked claim", || {
        let holder = direct.hold_in_background();
        // A fixed lease keeps this waiter from blocking. It holds the lock until the call has ended.
        let ahead = direct.clone().with_options(fixed_lease(secs(60)));
        let ahead = thread::spawn(move || ahead.hold_in_background());
        eventually("another caller waits", || direct.waiters() == 1);
        proxy.reset_counts();
        let lock = lock.clone();
        let call = thread::spawn(move || timed(|| lock.try_lock_for(WAIT).map(drop)));
        thread::sleep(WAIT - ms(150));
        holder.unlock().unwrap();

        let (elapsed, result) = join_thread(call);
        assert_err(result, TimedOut);
        assert_within(elapsed, WAIT + secs(1), "the call");
        let ahead = join_thread(ahead);
        eventually("the call leaves the queue", || direct.waiters() == 0);
        assert!(proxy.count(|request| kind.matches_script("rollback", "job", request)) > 0);
        ahead.unlock().unwrap();
        (proxy.count(named("BLPOP")) > 0).then_some(())
    });
}
