//! What a command learns about the previous holder, and what it leaves for the next.

use crate::prelude::*;

const PRINT: &str = "job -c 'echo $LEASEHOLD_PREDECESSOR'";

#[rstest]
#[case::success("true", "clean")]
#[case::failure("exit 3", "clean")]
#[case::shell_whose_child_was_killed("exit 137", "clean")]
#[case::broken_pipe("kill -PIPE $$", "clean")]
#[case::killed("kill -KILL $$", "abandoned")]
#[case::terminated("kill -TERM $$", "abandoned")]
fn only_a_signal_is_a_crash(
    cli: Cli,
    #[values("run", "once")] mode: &str,
    #[case] script: &str,
    #[case] expected: &str,
) {
    let _ = cli.run(&format!("{mode} job -c '{script}'"));
    cli.client.job("job").forget().unwrap();
    assert_eq!(cli.ok(&format!("{mode} {PRINT}")).trim(), expected);
}

#[rstest]
fn failed_repair_is_tried_again(cli: Cli, #[values("run", "run --any", "once")] mode: &str) {
    cli.run(&format!("{mode} job -c 'kill -KILL $$'")).code(137);
    let repair = format!("{mode} job -c 'echo $LEASEHOLD_PREDECESSOR; exit 1'");
    cli.run(&repair).code(1).stdout("abandoned\n");
    assert_eq!(cli.ok(&format!("{mode} {PRINT}")), "abandoned\n");
    cli.client.job("job").forget().unwrap();
    assert_eq!(cli.ok(&format!("{mode} {PRINT}")), "clean\n");
}

#[rstest]
fn panic_under_either_lock_is_reported(cli: Cli) {
    drop_while_panicking(cli.mutex().lock().unwrap());
    assert_eq!(cli.ok(&format!("run {PRINT}")), "panicked\n");
    drop_while_panicking(cli.rw_lock().write().unwrap());
    assert_eq!(cli.ok(&format!("run --shared {PRINT}")), "panicked\n");
    assert_eq!(cli.ok(&format!("run {PRINT}")), "panicked\n");
    assert_eq!(cli.ok(&format!("run {PRINT}")), "clean\n");
}

#[rstest]
fn killed_command_keeps_its_cooldown_and_its_reason(cli: Cli) {
    cli.run("run --hold-at-least 1h job -c 'kill -KILL $$'")
        .code(137);
    assert_eq!(cli.mutex().inspect().unwrap().state, LockState::Cooldown);
    cli.run("once job -c 'kill -KILL $$'").code(137);
    assert_contains_all(&cli.ok("history job"), &["killed by signal 9"]);
}

#[rstest]
fn show_reports_a_crash_under_every_kind_of_lock(cli: Cli) -> TestResult {
    let client = &cli.client;
    drop_while_panicking(client.mutex("mutex").lock()?);
    drop_while_panicking(client.rw_lock("rw_lock").write()?);
    drop_while_panicking(client.semaphore("semaphore", 1).acquire()?);
    let value = client.shared_value::<u32>("shared_value");
    thread::spawn(move || value.update(|_| panic!("crash")))
        .join()
        .unwrap_err();
    cli.run("once job -c 'kill -KILL $$'").code(137);
    for kind in ["mutex", "job", "rw_lock", "semaphore", "shared_value"] {
        let lock = &cli.json(&format!("show {kind}"))[0];
        assert_eq!(lock["kind"], kind);
        assert_ne!(lock["predecessor"]["outcome"], "clean", "{lock}");
        assert_contains_all(&cli.ok(&format!("show {kind}")), &["unfinished work"]);
    }
    Ok(())
}

/// An exclusive run holds two locks, which are shown as one.
#[rstest]
fn show_reports_the_crash_of_an_exclusive_run_once(cli: Cli) {
    let crashes = || cli.ok("show job").matches("unfinished work").count();
    drop_while_panicking(cli.rw_lock().write().unwrap());
    let mut repair = cli.hold("run");
    assert_eq!(crashes(), 1);
    repair.signal(Signal::TERM).finish().code(143);
    assert_eq!(crashes(), 1);
}
