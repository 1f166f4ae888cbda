use super::*;

#[test]
fn cancellation_interrupts_a_delay_that_holds_up_no_other_item() {
    let server = ProxiedServer::start();
    let (client, token) = cancellable_host(&server);
    let batch = thread::spawn(move || {
        let batch = batch(&client, 2).with_retry_delays([HOUR]);
        batch.run(|&item, _| if item == 0 { Err("down") } else { Ok(()) })
    });
    eventually("the next item completes", || is_completed(&server, 1));
    token.cancel();
    let error = assert_err(roughly_within(ms(0), || join_thread(batch)), Cancelled);
    assert!(error.failed_jobs().is_empty());
}

#[test]
fn cancellation_interrupts_an_outage() {
    for requests in [is_read, is_acquire] {
        let server = ProxiedServer::start();
        let (client, token) = cancellable_host(&server);
        let outage = server.proxy.always(requests, Action::Reject);
        let batch = thread::spawn(move || batch(&client, 1).run(succeed));
        assert!(outage.wait_hits(3, TIMEOUT));
        token.cancel();
        assert_err(join_thread(batch), Cancelled);
    }
}

#[test]
fn cancellation_lets_the_running_item_complete_and_starts_no_other() -> TestResult {
    let server = ProxiedServer::start();
    let (client, token) = cancellable_host(&server);
    let mut progress = 0;
    let result = batch(&client, 3)
        .on_progress(|completed| progress = completed)
        .run(|_, run| {
            token.cancel();
            run.check()
        });
    assert_err(result, Cancelled);
    assert_eq!(progress, 1);
    assert_eq!(items_run_by(batch(&host(&server), 3))?, [1, 2]);
    Ok(())
}

#[test]
fn error_does_not_swallow_a_panic() {
    for cancelling_item in [0, 1] {
        let server = ProxiedServer::start();
        let (client, token) = cancellable_host(&server);
        let work = |&item: &usize, run: &JobRun| {
            if item == cancelling_item {
                token.cancel();
            }
            if item == 0 {
                resume_unwind(Box::new("bug"));
            }
            run.check()
        };
        let panic = catch_unwind(AssertUnwindSafe(|| batch(&client, 3).run(work))).unwrap_err();
        assert_eq!(panic.downcast_ref(), Some(&"bug"));
    }
}

#[test]
fn panic_in_the_progress_callback_stops_the_workers() {
    let server = ProxiedServer::start();
    let client = host(&server);
    let is_second = |request: &Request| is_acquire(request) && request.contains("item:1");
    server.proxy.always(is_second, Action::Reject);
    let batch = thread::spawn(move || {
        let batch = batch(&client, 2).on_progress(|completed| {
            if completed == 1 {
                resume_unwind(Box::new("bug"));
            }
        });
        catch_unwind(AssertUnwindSafe(|| batch.run(succeed))).unwrap_err()
    });
    assert_eq!(join_thread(batch).downcast_ref(), Some(&"bug"));
}

#[test]
fn full_server_ends_the_call() {
    let batch = thread::spawn(|| {
        let server = ProxiedServer::with_args(LOW_MEMORY_ARGS);
        batch(&host(&server), 3).run(|_, run| {
            exhaust_memory(&mut server.connection());
            run.check()
        })
    });
    let error = assert_err(join_thread(batch), OutOfMemory);
    assert_eq!(error.name(), Some("item:1"));
}

#[test]
fn error_that_cannot_be_retried_ends_the_call() {
    let server = ProxiedServer::start();
    server.query::<()>("SET {item:1}:lh:job data");
    let calls = Calls::default();
    let result = batch(&host(&server), 3).run(|&item, _| calls.succeed(item));
    assert_eq!(assert_err(result, KeyConflict).name(), Some("item:1"));
    assert_eq!(calls.in_order(), [0]);
}

#[test]
fn error_waits_for_the_item_on_another_thread() {
    let server = ProxiedServer::start();
    server.query::<()>("SET {item:2}:lh:job data");
    let conflict = server.watch(|r: &Request| is_acquire(r) && r.contains("item:2"));
    let calls = Calls::default();
    let result = batch(&host(&server), 3).with_threads(2).run(|&item, run| {
        calls.record(item);
        eventually("both threads are at work", || calls.in_order().len() == 2);
        if item == 0 {
            assert!(conflict.wait_hit(TIMEOUT));
        }
        run.check()
    });
    assert_err(result, KeyConflict);
    assert!(is_completed(&server, 0));
}

#[test]
fn max_wait_names_the_busy_job_and_its_holder() -> TestResult {
    let server = ProxiedServer::start();
    let other = client_with_long_timeouts(server.builder().label("stuck-uploader"));
    let _run = job(&other, 1).begin(TIMEOUT)?;
    begin_elsewhere(&server, 0).complete()?;
    let client = client_with_long_timeouts(server.builder().max_wait(secs(3)));
    let batch = thread::spawn(move || batch(&client, 2).run(succeed));
    let error = assert_err(join_thread(batch), TimedOut);
    assert_eq!(error.name(), Some("item:1"));
    assert!(error.message().contains("stuck-uploader"), "{error}");
    Ok(())
}

#[test]
fn running_item_of_a_cancelled_call_can_still_take_locks() -> TestResult {
    let server = ProxiedServer::start();
    let client = host(&server);
    let token = CancellationToken::new();
    let wait = Wait::default().cancelled_by(&token);
    let result = batch(&client, 3).run_with(wait.clone(), |_, _| {
        token.cancel();
        client.semaphore("uploads", 1).acquire()?.release()
    });
    assert_err(result, Cancelled);

    let calls = Calls::default();
    let result = batch(&client, 3).run_with(wait, |&item, _| calls.succeed(item));
    assert_err(result, Cancelled);
    assert!(calls.in_order().is_empty());
    assert_eq!(items_run_by(batch(&client, 3))?, [1, 2]);
    Ok(())
}

#[test]
fn token_of_a_call_interrupts_an_outage() {
    for requests in [is_read, is_acquire, is_poll] {
        let server = ProxiedServer::start();
        let _elsewhere = begin_elsewhere(&server, 0);
        let client = host(&server);
        let token = CancellationToken::new();
        let wait = Wait::forever().cancelled_by(&token);
        let outage = server.proxy.always(requests, Action::Reject);
        let batch = thread::spawn(move || batch(&client, 2).run_with(wait, succeed));
        assert!(outage.wait_hits(2, TIMEOUT));
        token.cancel();
        assert_err(join_thread(batch), Cancelled);
    }
}

#[test]
fn timeout_of_a_call_ends_only_its_waiting() {
    let waits: [fn() -> Wait; 3] = [Wait::immediate, || ms(50).into(), || Instant::now().into()];
    for wait in waits {
        // Each request gets only a second more than the timeout.
        let (result, items) = repeat_if_stalled(ms(200), || {
            let server = ProxiedServer::start();
            let _elsewhere = begin_elsewhere(&server, 0);
            let calls = Calls::default();
            let result = batch(&host(&server), 3).run_with(wait(), |&item, _| calls.succeed(item));
            (result, calls.in_order())
        });
        assert_eq!(assert_err(result, TimedOut).name(), Some("item:0"));
        assert_eq!(items, [1, 2]);
    }
}

#[test]
fn token_of_a_call_interrupts_a_delay() {
    let server = ProxiedServer::start();
    let client = host(&server);
    let token = CancellationToken::new();
    let wait = Wait::default().cancelled_by(&token);
    let batch = thread::spawn(move || {
        let batch = batch(&client, 2).with_retry_delays([HOUR]);
        batch.run_with(
            wait,
            |&item, _| if item == 0 { Err("down") } else { Ok(()) },
        )
    });
    eventually("the next item completes", || is_completed(&server, 1));
    token.cancel();
    assert_err(join_thread(batch), Cancelled);
}

#[test]
fn timeout_of_a_call_ends_an_outage() {
    for requests in [is_read, is_acquire] {
        let server = ProxiedServer::start();
        let client = host(&server);
        server.proxy.always(requests, Action::Reject);
        let batch = thread::spawn(move || batch(&client, 1).run_with(ms(50), succeed));
        assert_err(join_thread(batch), Unavailable);
    }
}
