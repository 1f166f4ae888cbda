use std::time::SystemTime;

use super::*;

#[test]
fn of_a_finished_batch_only_reads() -> TestResult {
    let server = ProxiedServer::start();
    let client = host(&server);
    assert_eq!(items_run_by(batch(&client, 3))?, [0, 1, 2]);
    server.proxy.reset_counts();
    assert!(items_run_by(batch(&client, 3))?.is_empty());
    assert_eq!(server.proxy.count(is_acquire), 0);
    Ok(())
}

#[test]
fn goes_by_completions_and_not_by_the_history() -> TestResult {
    let server = ProxiedServer::start();
    let client = host(&server);
    batch(&client, 3).run(succeed)?;
    server.query::<()>("DEL {item:0}:lh:job:history {item:1}:lh:job:completion");
    job(&client, 2).forget()?;
    assert_eq!(items_run_by(batch(&client, 3))?, [1, 2]);
    Ok(())
}

#[test]
fn makes_a_completion_permanent_as_try_run_does() -> TestResult {
    let server = ProxiedServer::start();
    let client = host(&server);
    batch(&client, 1).run(succeed)?;
    let permanent = |&item: &usize| job(&client, item).with_retention(Duration::MAX);
    assert!(items_run_by(Batch::new([0], permanent))?.is_empty());
    assert_eq!(server.query::<i64>("PTTL {item:0}:lh:job:completion"), -1);
    Ok(())
}

#[test]
fn rejects_the_completions_that_try_run_rejects() -> TestResult {
    let server = ProxiedServer::start();
    let client = host(&server);
    let now = SystemTime::now();
    let begin_scheduled = |item| {
        let scheduled = job(&client, item).for_occurrence(now, now + HOUR);
        scheduled.begin(TIMEOUT).unwrap().unwrap()
    };
    batch(&client, 2).run(succeed)?;
    server.query::<()>("HINCRBY {item:0}:lh:job:completion completed 86400000000");
    begin_scheduled(1).fail("down")?;
    begin_scheduled(2).complete()?;
    for (item, kind) in [(0, ClockSkew), (1, InvalidOptions), (2, InvalidOptions)] {
        let job = job(&client, item);
        assert_err(job.try_run(|_| Result::Ok(())), kind);
        assert_err(Batch::new([job], Job::clone).run(succeed), kind);
    }
    Ok(())
}

fn die_at_item_3() -> TestResult {
    let client = Client::builder().url(&child_args()[0]).build()?;
    batch(&client, 8).run(|&item, _| {
        if item == 3 {
            send_line("dying");
            recv_line();
        }
        Result::<()>::Ok(())
    })?;
    Ok(())
}
entry_point!(die_at_item_3);

#[test]
fn completes_the_others_before_the_item_that_crashed_the_process() {
    let server = ProxiedServer::start();
    for expected in [&[0, 1, 2][..], &[0, 1, 2, 4, 5, 6, 7]] {
        let mut process = Child::builder(die_at_item_3)
            .arg(server.server.url())
            .spawn();
        process.wait_for("dying", TIMEOUT);
        process.kill();
        let completed: Vec<_> = (0..8).filter(|&item| is_completed(&server, item)).collect();
        assert_eq!(completed, expected);
        // Skips the rest of the lease.
        assert!(server.query::<bool>("PEXPIRE {item:3}:lh:job 0"));
    }
}

#[test]
fn uses_every_thread_after_two_interruptions() -> TestResult {
    let server = ProxiedServer::start();
    let client = host(&server);
    for item in [0, 1, 2, 0, 1, 2] {
        // To the server, this is a crash: the lease expires without a release.
        let _run = begin_elsewhere(&server, item);
        assert!(server.query::<bool>(&format!("PEXPIRE {{item:{item}}}:lh:job 0")));
    }
    let calls = Calls::default();
    batch(&client, 3).with_threads(3).run(|&item, run| {
        calls.record(item);
        eventually("all threads are at work", || calls.in_order().len() == 3);
        run.check()
    })?;
    calls.assert_once_each(0..3);
    Ok(())
}
