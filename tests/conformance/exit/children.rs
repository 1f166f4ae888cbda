//! A child process may be doing the protected work, so it keeps an exit from shortening leases.

use std::process::{Command, Stdio};
use std::sync::mpsc;

use leasehold::telemetry::EventKind;
use rustix::process::{Pid, WaitId, WaitIdOptions, kill_process, waitid};

use super::*;

/// Spawns a child that runs until the returned process is dropped or has ended.
fn spawn_worker() -> TestResult<process::Child> {
    let mut command = Command::new("cat");
    Ok(command.stdin(Stdio::piped()).spawn()?)
}

fn hold_with_a_running_child() -> TestResult {
    let (client, kind, name) = start_program()?;
    let _guard = kind.of(&client, &name).lock()?;
    let _worker = spawn_worker()?;
    idle()
}
entry_point!(hold_with_a_running_child);

fn hold_with_a_child_among_others() -> TestResult {
    let _server = Server::start()?;
    let _zombie = spawn_zombie()?;
    hold_with_a_running_child()
}
entry_point!(hold_with_a_child_among_others);

#[track_caller]
fn assert_keeps_its_ttl(env: &Env, name: &str) {
    assert_eq!(env.proxy().count(is_shorten), 0);
    let left: u64 = env.query(&format!("PTTL {}", env.kind.key(name)));
    assert!(ms(left) > TTL / 2, "{left}");
}

#[apply(all_scripts)]
fn running_child_keeps_the_lease_long(env: Env) {
    let name = interrupt(|| env.spawn(hold_with_a_running_child), || {});
    assert_keeps_its_ttl(&env, &name);
}

#[apply(standalone_mutex)]
fn neither_a_zombie_nor_a_test_server_hides_a_running_child(env: Env) {
    let name = interrupt(|| env.spawn(hold_with_a_child_among_others), || {});
    assert_keeps_its_ttl(&env, &name);
}

fn spawn_zombie() -> TestResult<process::Child> {
    let child = Command::new("true").spawn()?;
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
    waitid(WaitId::Pid(Pid::from_child(&child)), options)?;
    Ok(child)
}

fn hold_with_a_zombie() -> TestResult {
    let _zombie = spawn_zombie()?;
    hold()
}
entry_point!(hold_with_a_zombie);

#[apply(standalone_mutex)]
fn zombie_is_ignored(env: Env) -> TestResult {
    let name = interrupt(|| env.spawn(hold_with_a_zombie), || {});
    Ok(succeed(&env, &name)?.unlock()?)
}

fn hold_with_a_test_server() -> TestResult {
    let _server = Server::start()?;
    hold_with_a_zombie()
}
entry_point!(hold_with_a_test_server);

#[apply(standalone_mutex)]
fn test_server_is_ignored(env: Env) -> TestResult {
    let name = interrupt(|| env.spawn(hold_with_a_test_server), || {});
    Ok(succeed(&env, &name)?.unlock()?)
}

/// Also returns a channel that tells when the exit has cancelled the client's waits, which it does
/// before it looks for children. The cancelled call sleeps through the exit, but its event does not.
fn start_watched_program() -> TestResult<(Client, LockType, String, mpsc::Receiver<()>)> {
    let (builder, kind) = child_env();
    let (cancelled, exiting) = mpsc::channel();
    let builder = builder.ttl(TTL).observer(move |event| {
        if let EventKind::AcquireFailed { .. } = event.kind() {
            let _ = cancelled.send(());
        }
    });
    let client = builder.build()?;
    exit_on_ctrl_c(&client, |client| client.exit(CODE))?;
    let name = name_for(process::id());
    let busy = client.fair_mutex(format!("{name}-busy"));
    mem::forget(busy.lock()?);
    let wanted = busy.clone();
    thread::spawn(move || wanted.lock().map(drop));
    eventually("it waits", || busy.inspect().unwrap().waiter_count == 1);
    Ok((client, kind, name, exiting))
}

/// The child takes a while to act on Ctrl-C, and this process can still collect its status.
fn hold_with_an_interrupted_child() -> TestResult {
    let (client, kind, name, exiting) = start_watched_program()?;
    let _guard = kind.of(&client, &name).lock()?;
    let mut worker = spawn_worker()?;
    send_line("ready");
    exiting.recv()?;
    thread::sleep(ms(100));
    kill_process(Pid::from_child(&worker), Signal::TERM)?;
    assert!(!worker.wait()?.success());
    sleep_forever()
}
entry_point!(hold_with_an_interrupted_child);

#[apply(standalone_mutex)]
fn lease_is_shortened_once_an_interrupted_child_has_ended(env: Env) -> TestResult {
    let name = interrupt(|| env.spawn(hold_with_an_interrupted_child), || {});
    Ok(succeed(&env, &name)?.unlock()?)
}

fn wait_with_a_running_child() -> TestResult {
    let _worker = spawn_worker()?;
    wait()
}
entry_point!(wait_with_a_running_child);

#[apply(standalone_mutex)]
fn waiters_leave_the_queue_although_a_child_is_running(env: Env) -> TestResult {
    let holder = env.rival.lock()?;
    let program = || {
        eventually("earlier waiters are gone", || env.rival.waiters() == 0);
        env.spawn(wait_with_a_running_child)
    };
    interrupt(program, || env.wait_until_blocked());
    assert_eq!(env.rival.waiters(), 0);
    Ok(holder.unlock()?)
}
