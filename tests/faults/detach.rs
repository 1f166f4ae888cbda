//! A thread that ends while it is being detached can crash the process.
//!
//! See <https://sourceware.org/bugzilla/show_bug.cgi?id=19951>.

use leasehold::connection::Credentials;
use test_support::prelude::*;

/// The host name and the credentials each get a thread that has nothing to wait for.
fn lock_with_short_lived_threads() -> TestResult {
    let port = &child_args()[0];
    let builder = Client::builder()
        .url(format!("redis://localhost:{port}/"))
        .credentials_provider(|| Ok(Credentials::new("s3cret")));
    let client = client_with_long_timeouts(builder);
    Ok(client.mutex("job").lock()?.unlock()?)
}
entry_point!(lock_with_short_lived_threads);

#[test]
fn no_thread_ends_while_it_is_being_detached() -> TestResult {
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/faults/slow_detach.c");
    let directory = tempfile::tempdir()?;
    let library = directory.path().join("slow_detach.so");
    compile_preload(source, &library);

    let server = Server::start_with(["--requirepass", "s3cret"])?;
    let child = Child::builder(lock_with_short_lived_threads).env("LD_PRELOAD", library);
    let mut child = child.arg(server.port()).spawn();
    child.assert_success(secs(60));
    eventually("the preloaded library has reported a detach", || {
        child.stderr().contains("detaching a blocked thread")
    });
    Ok(())
}
