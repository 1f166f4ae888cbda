//! `Client::exit` ends the process promptly, and its leases a second later.

mod children;

use std::{mem, panic, process};

use leasehold::TryRun;
use leasehold::testing::begin_exit;
use rustix::process::Signal;
use signal_hook::consts::SIGINT;
use signal_hook::iterator::Signals;
use test_support::Action::*;

use crate::conformance::fixture::*;

/// Outlasts every test, and is the longest that Redlock allows by default.
const TTL: Duration = secs(60);
const CODE: i32 = 130;

/// Starts the program of a child process, which exits on Ctrl-C. Returns a name of its own too.
fn start_program() -> TestResult<(Client, LockType, String)> {
    start_program_with(|client| client.exit(CODE))
}

fn start_program_with(on_ctrl_c: fn(&Client)) -> TestResult<(Client, LockType, String)> {
    let (builder, kind) = child_env();
    let client = builder.ttl(TTL).build()?;
    exit_on_ctrl_c(&client, on_ctrl_c)?;
    Ok((client, kind, name_for(process::id())))
}

fn exit_on_ctrl_c(client: &Client, on_ctrl_c: fn(&Client)) -> TestResult {
    let mut signals = Signals::new([SIGINT])?;
    let handle = client.clone();
    thread::spawn(move || {
        signals.forever().next();
        on_ctrl_c(&handle);
    });
    Ok(())
}

fn name_for(pid: u32) -> String {
    format!("job-{pid}")
}

fn idle() -> TestResult {
    send_line("ready");
    recv_line();
    Ok(())
}

fn sleep_forever() -> TestResult {
    send_line("ready");
    loop {
        thread::park();
    }
}

#[track_caller]
fn assert_exits(child: &mut Child) {
    let status = child.wait(TIMEOUT).expect("the process is still running");
    assert_eq!(status.code(), Some(CODE), "{}", child.stderr());
}

/// Runs `program`, and presses Ctrl-C once it is `ready`. Returns the name of its lock.
///
/// The exit code also shows that the exit was prompt, because a late process kills itself.
fn interrupt(program: impl Fn() -> Child, ready: impl Fn()) -> String {
    let mut child = repeat_if_missed("the machine does not stall", || {
        let mut child = program();
        child.wait_for("ready", TIMEOUT);
        ready();
        unless_stalled(ms(100), || {
            child.signal(Signal::INT);
            child.wait(TIMEOUT).expect("the process is still running");
            child
        })
    });
    assert_exits(&mut child);
    name_for(child.pid())
}

fn is_shorten(request: &Request) -> bool {
    request.runs("shorten") || request.runs("permits/shorten")
}

/// Acquires the lock `name` for the next holder, who must have to wait only for about a second.
fn succeed(env: &Env, name: &str) -> Result<AnyGuard> {
    let rival = env.kind.conflicting().of(&env.direct, name);
    roughly_within(secs(1), || rival.try_lock_for(TIMEOUT))
}

fn hold() -> TestResult {
    let (client, kind, name) = start_program()?;
    let _guard = kind.of(&client, &name).lock()?;
    idle()
}
entry_point!(hold);

#[apply(all_combinations)]
fn next_holder_waits_a_second_and_learns_of_the_interruption(env: Env) -> TestResult {
    let name = interrupt(|| env.spawn(hold), || {});
    let next = succeed(&env, &name)?;
    assert_eq!(abandoned_token(&next).is_some(), !env.kind.is_shared());
    Ok(next.unlock()?)
}

fn hold_unusual_leases() -> TestResult {
    let (client, kind, name) = start_program()?;
    let lock = |suffix| kind.of(&client, &format!("{name}-{suffix}"));
    let _fixed = lock("fixed").with_options(fixed_lease(TTL)).lock()?;
    let _limited = lock("limited").with_options(max_hold(TTL)).lock()?;
    let abandoned = lock("abandoned").lock()?;
    abandoned.abandon();
    mem::forget(lock("forgotten").lock()?);
    idle()
}
entry_point!(hold_unusual_leases);

#[apply(all_scripts)]
fn every_kind_of_lease_is_shortened(env: Env) -> TestResult {
    let name = interrupt(|| env.spawn(hold_unusual_leases), || {});
    for suffix in ["fixed", "limited", "abandoned", "forgotten"] {
        succeed(&env, &format!("{name}-{suffix}"))?.unlock()?;
    }
    Ok(())
}

fn hold_a_thousand() -> TestResult {
    let (client, kind, name) = start_program()?;
    let lock = |index| kind.of(&client, &format!("{name}-{index}")).lock();
    let _guards = (0..1000).map(lock).collect::<Result<Vec<_>>>()?;
    idle()
}
entry_point!(hold_a_thousand);

#[rstest]
#[case::mutex(Env::start::<Standalone>(LockType::Mutex))]
#[case::permits(Env::start::<Standalone>(LockType::Permits))]
#[case::redlock(Env::start::<Redlock>(LockType::Mutex))]
#[ignore = "requires a quiet machine for 1,000 threads"]
fn serial_alone_thousand_leases_are_shortened(#[case] env: Env) -> TestResult {
    let name = interrupt(|| env.spawn(hold_a_thousand), || {});
    for index in 0..1000 {
        succeed(&env, &format!("{name}-{index}"))?.unlock()?;
    }
    Ok(())
}

fn downgrade_and_update() -> TestResult {
    let (client, _, name) = start_program()?;
    let _reader = client.rw_lock(&name).write()?.downgrade()?;
    let value = client.shared_value::<u32>(name);
    value.update(|_| idle())?
}
entry_point!(downgrade_and_update);

#[apply(standalone_mutex)]
fn downgraded_lock_and_shared_value_are_shortened(env: Env) -> TestResult {
    let name = interrupt(|| env.spawn(downgrade_and_update), || {});
    roughly_within(secs(1), || {
        env.direct.rw_lock(&name).write()?.unlock()?;
        env.direct.shared_value::<u32>(&name).update(|_| ())
    })?;
    Ok(())
}

/// Two threads wait, because one of them may be queued in the process. A failure that reached
/// either of them would end the process with another code.
fn wait() -> TestResult {
    let (client, kind, _) = start_program()?;
    send_line("ready");
    for_each(0..2, |_| {
        let _ = kind.of(&client, "job").lock();
        process::exit(1);
    });
    Ok(())
}
entry_point!(wait);

#[apply(each_type_and_topology)]
fn process_that_was_only_waiting_delays_nobody(env: Env) -> TestResult {
    let holder = env.rival.lock()?;
    let program = || {
        eventually("earlier waiters are gone", || env.rival.waiters() == 0);
        env.spawn(wait)
    };
    interrupt(program, || env.wait_until_blocked());
    assert_eq!(env.rival.waiters(), 0);
    holder.unlock()?;
    Ok(env.rival.try_lock()?.unlock()?)
}

fn run_batch() -> TestResult {
    let (client, _, name) = start_program()?;
    let client = &client;
    let names = |worker: usize| [0, 1].map(|i| format!("{name}:{}", (worker + i) % 12));
    let work = |worker: usize| -> Result<()> {
        let hold = || thread::sleep(ms(8));
        loop {
            match worker % 3 {
                0 => client
                    .mutex(&names(worker)[0])
                    .lock()
                    .map(|_guard| hold())?,
                1 => client
                    .multi_mutex(names(worker))
                    .lock()
                    .map(|_guard| hold())?,
                _ => client
                    .multi_mutex(names(worker))
                    .lock_any()
                    .map(|_guard| hold())?,
            }
        }
    };
    thread::scope(|scope| {
        scope.spawn(|| {
            eventually("the workers run", || client.metrics().acquired > 50);
            send_line("ready");
        });
        for_each(0..32, |worker| {
            let _ = work(worker);
            process::exit(1);
        });
    });
    Ok(())
}
entry_point!(run_batch);

#[apply(standalone_mutex)]
#[ignore = "long level"]
fn busy_threads_leave_no_long_lease_and_no_waiter(env: Env) -> TestResult {
    let name = interrupt(|| env.spawn(run_batch), || {});
    for i in 0..12 {
        let name = format!("{name}:{i}");
        assert!(env.query::<i64>(&format!("PTTL {name}")) < 1500, "{name}");
        assert_eq!(env.direct.mutex(name).inspect()?.waiter_count, 0);
    }
    Ok(())
}

fn hold_and_linger() -> TestResult {
    let (client, kind, _) = start_program_with(begin_exit)?;
    let guard = kind.of(&client, "job").lock()?;
    idle()?;
    let result = guard.lease().check().map_err(|error| error.loss_reason());
    send_line(format!("{result:?}"));
    sleep_forever()
}
entry_point!(hold_and_linger);

#[apply(all_scripts)]
fn process_that_is_paused_during_its_exit_does_not_trust_its_lease(
    env: Env,
    #[values(DelayRequest(ms(100)), DelayReply(ms(100)))] fault: Action,
) -> TestResult {
    let rule = env.proxy().once(is_shorten, fault);
    let mut child = env.spawn(hold_and_linger);
    child.wait_for("ready", TIMEOUT);
    child.signal(Signal::INT);
    assert!(rule.wait_hit(TIMEOUT));
    child.pause();

    let next = env.rival.try_lock_for(TIMEOUT)?;
    child.send_line("check");
    child.resume();
    assert_eq!(child.recv_line(TIMEOUT), "Err(Some(Exiting))");
    Ok(next.unlock()?)
}

fn acquire_and_linger() -> TestResult {
    let (client, kind, _) = start_program_with(begin_exit)?;
    let result = kind.of(&client, "job").lock();
    send_line(format!("{:?}", error_kind(result)));
    sleep_forever()
}
entry_point!(acquire_and_linger);

#[apply(all_scripts)]
fn grant_that_arrives_during_the_exit_is_rolled_back(env: Env) -> TestResult {
    let kind = env.kind;
    let is_acquire = move |request: &_| kind.matches_script("acquire", "job", request);
    let rule = env.proxy().once(is_acquire, DelayReply(ms(1500)));
    let child = env.spawn(acquire_and_linger);
    assert!(rule.wait_hit(TIMEOUT));
    child.signal(Signal::INT);
    assert_eq!(child.recv_line(TIMEOUT), "Some(Cancelled)");
    let next = env.rival.try_lock_for(TIMEOUT)?;
    assert_eq!(*next.predecessor(), Predecessor::Clean);
    Ok(next.unlock()?)
}

fn exit_in_fork() -> TestResult {
    let (client, kind, _) = start_program()?;
    let guard = kind.of(&client, "job").lock()?;
    in_fork(|| client.exit(0));
    guard.check_for(TTL / 2)?;
    Ok(guard.unlock()?)
}
entry_point!(exit_in_fork);

#[apply(standalone_mutex)]
fn forked_child_only_exits(env: Env) {
    env.spawn(exit_in_fork).assert_success(TIMEOUT);
    assert_eq!(env.proxy().count(is_shorten), 0);
}

/// Relies on its lease until that fails, and then does as a `main` that returns an error would.
fn work_in_steps() -> TestResult {
    let (client, kind, name) = start_program()?;
    let guard = kind.of(&client, &name).lock()?;
    send_line("ready");
    while guard.check_for(secs(5)).is_ok() {
        thread::sleep(ms(1));
    }
    process::exit(1)
}
entry_point!(work_in_steps);

#[apply(each_type_and_topology)]
fn frozen_server_does_not_delay_the_exit_or_change_its_code(env: Env) {
    let program = || {
        env.proxy().black_hole(false);
        env.spawn(work_in_steps)
    };
    interrupt(program, || env.proxy().black_hole(true));
}

/// Blocks every thread that logs.
struct StuckLogger;

impl log::Log for StuckLogger {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, _: &log::Record<'_>) {
        let _ = sleep_forever();
    }

    fn flush(&self) {}
}

fn hold_with_a_stuck_logger() -> TestResult {
    let (client, kind, name) = start_program()?;
    log::set_logger(&StuckLogger).unwrap();
    log::set_max_level(log::LevelFilter::Trace);
    let _guard = kind.of(&client, &name).lock()?;
    Ok(())
}
entry_point!(hold_with_a_stuck_logger);

#[apply(standalone_mutex)]
fn stuck_logger_does_not_delay_the_exit(env: Env) {
    interrupt(|| env.spawn(hold_with_a_stuck_logger), || {});
}

fn exit_from_a_panic_hook() -> TestResult {
    let (builder, kind) = child_env();
    let client = builder.ttl(TTL).build()?;
    let _guard = kind.of(&client, &name_for(process::id())).lock()?;
    panic::set_hook(Box::new(move |_| client.exit(CODE)));
    let mut signals = Signals::new([SIGINT])?;
    send_line("ready");
    signals.forever().next();
    panic!("a bug");
}
entry_point!(exit_from_a_panic_hook);

#[apply(standalone_mutex)]
fn panic_hook_can_exit(env: Env) -> TestResult {
    let name = interrupt(|| env.spawn(exit_from_a_panic_hook), || {});
    assert!(abandoned_token(&succeed(&env, &name)?.lease()).is_some());
    Ok(())
}

fn hold_rate_limit() -> TestResult {
    let (client, _, name) = start_program()?;
    let limit = client.semaphore(name, 1).with_ttl(secs(7200));
    let _permit = limit.with_options(hold_at_least(secs(3600))).acquire()?;
    idle()
}
entry_point!(hold_rate_limit);

#[apply(standalone_mutex)]
fn permit_of_a_rate_limit_lasts_until_the_end_of_its_cooldown(env: Env) {
    let name = interrupt(|| env.spawn(hold_rate_limit), || {});
    let key = LockType::Permit.key(&name);
    let last: Vec<(String, f64)> = env.query(&format!("ZRANGE {key} -1 -1 WITHSCORES"));
    let (now, _): (f64, f64) = env.query("TIME");
    let left = last[0].1 / 1000.0 - now;
    assert!((3500.0..3602.0).contains(&left), "{left}");
}

/// Finishes its work when the parent says so.
fn finish_during_the_exit() -> TestResult {
    let (client, _, _) = start_program_with(begin_exit)?;
    let run = client.job("job").begin(Wait::default())?.unwrap();
    let lock = client.rw_lock("cooldown").with_options(hold_at_least(TTL));
    let writer = lock.write()?;
    idle()?;
    send_line(format!(
        "{:?}",
        [writer.unlock(), run.complete()].map(error_kind)
    ));
    sleep_forever()
}
entry_point!(finish_during_the_exit);

#[apply(standalone_mutex)]
fn late_request_undoes_neither_a_completion_nor_a_cooldown(env: Env) -> TestResult {
    let shortened = env.proxy().always(is_shorten, DelayReply(ms(0)));
    let errors = repeat_if_missed("the machine does not stall", || {
        env.query::<()>("FLUSHALL");
        let mut child = env.spawn(finish_during_the_exit);
        child.wait_for("ready", TIMEOUT);
        env.proxy().reset_counts();
        let both = shortened.hits() + 2;
        unless_stalled(ms(100), || {
            child.signal(Signal::INT);
            shortened.wait_hits(both, TIMEOUT);
            child.send_line("finish");
            child.recv_line(TIMEOUT)
        })
    });
    let mut requests = env.proxy().commands();
    requests.retain(|request| is_shorten(request));
    assert_eq!(requests.len(), 2);
    assert_eq!(errors, "[None, None]");
    for request in requests {
        let mut replay = redis::cmd(request.name());
        let reply: String = replay
            .arg(&request.args[1..])
            .query(&mut env.connection())?;
        assert_eq!(reply, "not_held");
    }
    let writer = env.direct.rw_lock("cooldown");
    assert_err(writer.try_write_for(ms(1500)), TimedOut);
    let rerun = env.direct.job("job").try_run(|_| Result::<()>::Ok(()))?;
    assert_eq!(rerun, TryRun::AlreadyDone);
    Ok(())
}

#[allow(unsafe_code)]
fn hold_with_a_stuck_exit_handler() -> TestResult {
    extern "C" fn at_exit() {
        thread::sleep(TTL);
    }
    // SAFETY: `at_exit` is an ordinary function that takes no arguments.
    assert_eq!(unsafe { libc::atexit(at_exit) }, 0);
    hold()
}
entry_point!(hold_with_a_stuck_exit_handler);

#[apply(standalone_mutex)]
fn slow_exit_handler_does_not_outlive_the_lease(env: Env) {
    let status = repeat_if_missed("the machine does not stall", || {
        let mut child = env.spawn(hold_with_a_stuck_exit_handler);
        child.wait_for("ready", TIMEOUT);
        let next = env.direct.mutex(name_for(child.pid()));
        unless_stalled(ms(100), || {
            child.signal(Signal::INT);
            let _guard = next.lock().unwrap();
            child.wait(Duration::ZERO)
        })
    });
    assert!(status.is_some(), "the process has outlived its lease");
}

fn exit_after_a_lease_has_expired() -> TestResult {
    let (client, kind, name) = start_program()?;
    let lock = kind.of(&client, &name).with_options(fixed_lease(TTL));
    let guard = lock.lock()?;
    suspend(&client, TTL);
    assert_err(guard.lease().check(), Lost);
    mem::forget(guard);
    begin_exit(&client);
    Ok(())
}
entry_point!(exit_after_a_lease_has_expired);

#[apply(standalone_mutex)]
fn expired_lease_costs_the_exit_no_request(env: Env) {
    env.spawn(exit_after_a_lease_has_expired)
        .assert_success(TIMEOUT);
    assert_eq!(env.proxy().count(is_shorten), 0);
}

/// A young lease has no watchdog yet, and the exit has already looked for leases that are lost.
#[apply(all_scripts)]
fn young_lease_that_is_abandoned_during_the_exit_is_shortened(env: Env) -> TestResult {
    let client = env.builder().ttl(TTL).build()?;
    let guard = env.kind.of(&client, "job").lock()?;
    thread::scope(|scope| {
        scope.spawn(|| begin_exit(&client));
        // `eventually` would leave the watchdog too much time to start.
        while guard.remaining() > secs(1) {
            thread::sleep(Duration::from_micros(200));
        }
        guard.abandon();
    });
    Ok(succeed(&env, "job")?.unlock()?)
}
