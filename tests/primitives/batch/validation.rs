use super::*;

#[test]
fn bad_input_fails_before_anything_is_sent() {
    let (server, client) = setup();
    let other = || job(&client, 1);
    for (second, kind, text) in [
        (client.job(""), InvalidName, "empty"),
        (job(&client, 0), InvalidName, "two items"),
        (other().with_ttl(ms(1)), InvalidOptions, "ttl"),
        (other().with_retention(ms(1)), InvalidOptions, "retention"),
        (other().every(HOUR), InvalidOptions, "date into each name"),
        (other().with_max_attempts(3), InvalidOptions, "retry_delays"),
        (job(&server.client(), 1), InvalidOptions, "one client"),
    ] {
        let batch = Batch::new([job(&client, 0), second.clone()], Job::clone);
        let error = assert_err(batch.run(succeed), kind);
        assert_eq!(error.name(), Some(second.name()));
        assert!(error.to_string().contains(text), "{error}");
    }
    let no_threads = batch(&client, 1).with_threads(0);
    assert!(error_text(no_threads.run(succeed), InvalidOptions).starts_with("threads"));
    let too_many = batch(&client, 9000).with_threads(4097);
    let text = error_text(too_many.run(succeed), InvalidOptions);
    assert!(
        text.starts_with("threads") && text.contains("4096"),
        "{text}"
    );
    let overflow = batch(&client, 1).with_retry_delays([Duration::MAX]);
    assert!(error_text(overflow.run(succeed), InvalidOptions).starts_with("retry_delays"));
    assert_eq!(server.proxy.connections_total(), 0);
}

#[test]
fn threads_beyond_the_number_of_items_do_not_count() -> TestResult {
    let server = ProxiedServer::start();
    let batch = batch(&host(&server), 1).with_threads(usize::MAX);
    assert_eq!(items_run_by(batch)?, [0]);
    Ok(())
}

#[cfg(target_os = "linux")]
fn run_without_threads() -> TestResult {
    let client = Client::open(&child_args()[0])?;
    let result = without_new_threads(|| batch(&client, 2).run(succeed));
    assert!(error_text(result, Unavailable).contains("failed to spawn"));
    Ok(())
}
#[cfg(target_os = "linux")]
entry_point!(run_without_threads);

#[cfg(target_os = "linux")]
#[test]
fn thread_that_cannot_be_spawned_is_an_error() {
    let server = ProxiedServer::start();
    let host = Child::builder(run_without_threads).arg(server.proxy.url());
    host.spawn().assert_success(TIMEOUT);
}

#[test]
fn redlock_is_rejected() {
    let redlock = Redlock::start();
    let result = batch(&host(&redlock), 1).run(succeed);
    assert!(error_text(result, Unsupported).contains("Redlock does not support jobs"));
}

#[test]
fn empty_batch_succeeds() -> TestResult {
    let client = Client::open("redis://127.0.0.1:1/")?;
    let mut progress = Vec::new();
    let batch = batch(&client, 0).on_progress(|completed| progress.push(completed));
    batch.run(succeed)?;
    assert_eq!(progress, [0]);
    Ok(())
}
