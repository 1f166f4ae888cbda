//! However `run` ends, the thread-local variables of its workers have been dropped.

use std::cell::OnceCell;

use super::*;

const THREADS: usize = 3;

/// Takes a while to close, like a connection. Its value counts the sessions that have closed.
struct Session(Arc<AtomicUsize>);

impl Drop for Session {
    fn drop(&mut self) {
        thread::sleep(ms(300));
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

/// Runs one item on each thread, and asserts that no thread's session outlives the call.
#[track_caller]
fn run_with_sessions(
    client: &Client,
    on_progress: impl FnMut(u64),
    work: impl Fn() -> Result<(), &'static str> + Sync,
) -> thread::Result<Result<()>> {
    thread_local!(static SESSION: OnceCell<Session> = const { OnceCell::new() });
    let closed = Arc::new(AtomicUsize::new(0));
    let calls = Calls::default();
    let work_in_session = |&item: &usize, _: &JobRun| {
        SESSION.with(|session| {
            session.get_or_init(|| Session(closed.clone()));
        });
        calls.record(item);
        eventually("all threads are at work", || {
            calls.in_order().len() >= THREADS
        });
        work()
    };
    let batch = batch(client, THREADS)
        .with_threads(THREADS)
        .on_progress(on_progress);
    let result = catch_unwind(AssertUnwindSafe(|| batch.run(work_in_session)));
    assert_eq!(closed.load(Ordering::SeqCst), THREADS);
    result
}

#[test]
fn are_dropped_after_a_success() -> Result<()> {
    let server = ProxiedServer::start();
    run_with_sessions(&host(&server), |_| {}, || Ok(())).unwrap()
}

#[test]
fn are_dropped_after_the_last_retry() {
    let server = ProxiedServer::start();
    let result = run_with_sessions(&host(&server), |_| {}, || Err("down"));
    assert_err(result.unwrap(), Exhausted);
}

#[test]
fn are_dropped_after_an_error_that_ends_the_call_early() {
    let server = ProxiedServer::start();
    let (client, token) = cancellable_host(&server);
    let cancel = || {
        token.cancel();
        Ok(())
    };
    let result = run_with_sessions(&client, |_| {}, cancel);
    assert_err(result.unwrap(), Cancelled);
}

#[test]
fn are_dropped_after_a_panic_in_the_work() {
    let server = ProxiedServer::start();
    let result = run_with_sessions(&host(&server), |_| {}, || resume_unwind(Box::new("bug")));
    assert_eq!(result.unwrap_err().downcast_ref(), Some(&"bug"));
}

#[test]
fn are_dropped_after_a_panic_in_the_progress_callback() {
    let server = ProxiedServer::start();
    let on_progress = |completed| {
        if completed > 0 {
            resume_unwind(Box::new("bug"));
        }
    };
    let result = run_with_sessions(&host(&server), on_progress, || Ok(()));
    assert_eq!(result.unwrap_err().downcast_ref(), Some(&"bug"));
}
