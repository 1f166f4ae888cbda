//! The guide's batch of jobs, shared among processes of which one is killed.

use leasehold::{Job, JobRun, redis};

use crate::prelude::*;

const ITEMS: usize = 200;
const BAD_ITEM: &str = "upload:13";
const MAX_ATTEMPTS: u32 = 3;

/// Counts its calls in the hash `calls`.
fn upload(run: &JobRun) -> TestResult {
    let () = run.transaction(redis::pipe().hincr("calls", run.name(), 1).ignore())?;
    if run.name() == BAD_ITEM {
        return Err("the file is corrupt".into());
    }
    Ok(())
}

/// Returns the number of errors.
fn work(jobs: &[Job], upload: impl Fn(&JobRun) -> TestResult) -> usize {
    for job in jobs {
        if let Err(error) = job.try_run(&upload) {
            eprintln!("{error:#}");
        }
    }
    jobs.iter().filter_map(|job| job.run(&upload).err()).count()
}

/// Runs the batch on four threads. A `stuck` worker never finishes an item.
fn worker() -> TestResult {
    let args = child_args();
    let (client, is_stuck) = (Client::open(&args[0])?, args[1] == "stuck");
    let job = |item| {
        client
            .job(format!("upload:{item}"))
            .with_max_attempts(MAX_ATTEMPTS)
    };
    let jobs = Vec::from_iter((0..ITEMS).map(job));
    let upload = |run: &JobRun| {
        if is_stuck {
            send_line(run.name());
            recv_line();
        }
        upload(run)
    };
    let errors: usize = thread::scope(|scope| {
        let threads = [(); 4].map(|()| scope.spawn(|| work(&jobs, upload)));
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap())
            .sum()
    });
    if errors > 0 {
        return Err("the batch is incomplete".into());
    }
    Ok(())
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
    // The second loop of all eight threads waits for the victim's first item.
    let first = cli.client.job("upload:0");
    wait_for_queue(8, || first.inspect());
    victim.kill();
    for name in orphans {
        // Skips the wait for the TTL.
        cli.redis(&format!("PEXPIRE {{{name}}}:lh:job 1"));
    }
    for mut survivor in survivors {
        assert!(!survivor.wait(TIMEOUT).unwrap().success());
        let has_reported = || survivor.stderr().contains("the batch is incomplete");
        eventually("the last output is read", has_reported);
    }

    let calls: Vec<(String, u32)> = cli.server.query("HGETALL calls");
    assert_eq!(calls.len(), ITEMS);
    for (name, count) in calls {
        assert_eq!(
            count,
            if name == BAD_ITEM { MAX_ATTEMPTS } else { 1 },
            "{name}"
        );
    }
    let status = cli.run("status").code(2);
    let table = String::from_utf8_lossy(&status.get_output().stdout);
    let [summary, _, row] = Vec::from_iter(table.lines())[..] else {
        panic!("{table}");
    };
    assert_eq!(summary, "CRITICAL: 1 failed, 199 ok");
    assert_contains_all(row, &[BAD_ITEM, "failed (the file is corrupt)"]);
}
