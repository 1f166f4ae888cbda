use super::*;

#[test]
fn starts_at_completion() -> TestResult {
    let (_server, client) = setup();
    let job = client.job("job").with_ttl(WEEK).with_retention(HOUR);
    let run = begin(&job);
    suspend(&client, HOUR / 2);
    run.complete()?;
    assert!((HOUR - TIMEOUT..=HOUR).contains(&job.inspect()?.expires_in.unwrap()));
    Ok(())
}

/// See <https://github.com/lukas-krecan/ShedLock/issues/1502>.
#[test]
fn waiters_accept_an_expired_completion() -> TestResult {
    let (server, job) = setup_job();
    let direct = server.direct_client().job("job").with_retention(ms(50));
    let run = begin(&direct);
    let queue = [(); 2].map(|()| enqueue(&server, &job, call));
    // A second poll proves that the reply to the first one has arrived.
    for owner in server.query::<Vec<Vec<u8>>>("ZRANGE {job}:lh:job:queue 0 -1") {
        let polls = server.watch(move |request| request.args.contains(&owner));
        assert!(polls.wait_hit(TIMEOUT));
    }
    server.proxy.partition();
    run.complete()?;
    eventually("the retention ends", || !is_completed(&direct));
    server.proxy.refuse(false);
    for waiter in queue {
        assert!(!join_thread(waiter)?);
    }
    Ok(())
}

#[test]
fn waiter_ignores_a_completion_that_expired_before_it_queued() -> TestResult {
    let (server, job) = setup_job();
    assert!(call(&job.clone().with_retention(ms(50)))?);
    eventually("the retention ends", || !is_completed(&job));
    let run = begin(&job);
    let waiter = enqueue(&server, &job, call);
    drop(run);
    assert!(join_thread(waiter)?);
    Ok(())
}
