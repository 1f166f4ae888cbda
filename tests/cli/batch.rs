//! The status of a `Batch` that is shared among processes of which one is killed.

use leasehold::{Batch, JobRun, redis};

use crate::prelude::*;

const ITEMS: usize = 200;
const BAD_ITEM: &str = "upload:13";
const RETRIES: usize = 2;

/// Counts its calls in the hash `calls`.
fn upload(run: &JobRun) -> TestResult {
    let () = run.transaction(redis::pipe().hincr("calls", run.name(), 1).ignore())?;
    if run.name() == BAD_ITEM {
        return Err("the file is corrupt".into());
    }
    Ok(())
}

/// Runs the batch on four threads, and reports its failure. A `stuck` worker never finishes an
/// item.
fn worker() {
    let args = child_args();
    let client = client_with_long_timeouts(Client::builder().url(&args[0]));
    let is_stuck = args[1] == "stuck";
    let result = Batch::new(0..ITEMS, |item| client.job(format!("upload:{item}")))
        .with_threads(4)
        .with_retry_delays([ms(10); RETRIES])
        .run(|_, run| {
            if is_stuck {
                send_line(run.name());
                recv_line();
            }
            upload(run)
        });
    let error = result.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Exhausted, "{error}");
    let [failure] = error.failed_jobs() else {
        panic!("{error}");
    };
    send_line(format!("{failure:#}"));
}
entry_point!(worker);

#[rstest]
fn batch_survives_a_kill_and_reports_the_item_that_always_fails(cli: Cli) {
    let spawn = |role| {
        Child::builder(worker)
            .arg(cli.server.url())
            .arg(role)
            .spawn()
    };
    let mut victim = spawn("stuck");
    let orphans = [(); 4].map(|()| victim.recv_line(TIMEOUT));
    let survivors = [spawn("healthy"), spawn("healthy")];
    eventually("only the victim's items are left", || {
        cli.server.query::<usize>("HLEN calls") == ITEMS - orphans.len()
    });
    victim.kill();
    for name in orphans {
        // Skips the wait for the TTL.
        cli.redis(&format!("PEXPIRE {{{name}}}:lh:job 1"));
    }
    for mut survivor in survivors {
        let failure = survivor.recv_line(TIMEOUT);
        assert_contains_all(&failure, &[BAD_ITEM, "the file is corrupt"]);
        survivor.assert_success(TIMEOUT);
    }

    let calls: Vec<(String, usize)> = cli.server.query("HGETALL calls");
    assert_eq!(calls.len(), ITEMS);
    for (name, count) in calls {
        // Each of the two survivors has retries of its own.
        let expected = if name == BAD_ITEM {
            2 * (1 + RETRIES)
        } else {
            1
        };
        assert_eq!(count, expected, "{name}");
    }
    let status = cli.run("status").code(2);
    let table = String::from_utf8_lossy(&status.get_output().stdout);
    let [summary, _, row] = Vec::from_iter(table.lines())[..] else {
        panic!("{table}");
    };
    assert_eq!(summary, "CRITICAL: 1 failed, 199 ok");
    assert_contains_all(row, &[BAD_ITEM, "failed (the work returned an error)"]);
}
