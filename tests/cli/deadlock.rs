//! `list` points out processes that wait for each other.

use crate::prelude::*;

/// Locks the first name, and when told to, the second. `rw` is a read-write lock.
fn lock_two() -> TestResult {
    let args = child_args();
    let client = Client::open(&args[0])?;
    let lock = |name: &str| match name {
        "rw" => LockType::Write.of(&client, name).lock(),
        _ => LockType::Mutex.of(&client, name).lock(),
    };
    let _first = lock(&args[1])?;
    send_line("locked");
    recv_line();
    Ok(lock(&args[2])?.unlock()?)
}
entry_point!(lock_two);

#[rstest]
fn processes_that_lock_in_opposite_order_are_reported(cli: Cli) {
    // The first process is only a victim of the other two.
    let mut programs = [("a", "b"), ("b", "rw"), ("rw", "b")].map(|(first, second)| {
        let program = Child::builder(lock_two).arg(cli.server.url());
        let program = program.arg(first).arg(second).spawn();
        program.wait_for("locked", TIMEOUT);
        program
    });
    let start = Instant::now();
    for program in &mut programs {
        program.send_line("");
    }
    let mut report = String::new();
    eventually("the deadlock is reported", || {
        thread::sleep(ms(500));
        report = stderr(cli.run("list").success());
        !report.is_empty()
    });
    assert!(start.elapsed() >= ms(4990));
    let steps = [
        r#"holds "b" and waits for "rw""#,
        r#"holds "rw" and waits for "b""#,
    ];
    assert_contains_all(&report, &steps);
    assert_contains_all(
        &report,
        &["probable deadlock", &programs[1].pid().to_string()],
    );
    assert!(!report.contains(r#""a""#), "{report}");
}

#[rstest]
#[ignore = "long level"]
fn queue_of_threads_that_share_a_name_is_not_a_deadlock(cli: Cli, #[values(1, 3)] waiters: u64) {
    let done = CancellationToken::new();
    for _ in 0..=waiters {
        let mutex = cli.client.fair_mutex("job");
        let done = done.clone();
        let work = move || mutex.lock().map(|_guard| done.wait_timeout(3 * TIMEOUT));
        thread::Builder::new()
            .name("worker".into())
            .spawn(work)
            .unwrap();
    }
    wait_for_queue(waiters, || cli.mutex().inspect());
    thread::sleep(secs(5));
    cli.run("list")
        .success()
        .stdout(contains("worker"))
        .stderr("");
    done.cancel();
}
