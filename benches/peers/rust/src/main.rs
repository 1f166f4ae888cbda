//! The worker for rslock, rlock and the `redlock` crate. Only the interoperability check uses the
//! last of these. It is a separate package to keep tokio out of the workspace.

#[path = "../../protocol.rs"]
mod protocol;
mod rlock_worker;
#[expect(dead_code, reason = "this worker only parses targets")]
#[path = "../../target.rs"]
mod target;

use std::time::Duration;
use std::{future, thread};

use tokio::runtime::Runtime;

const TTL: Duration = Duration::from_secs(30);

fn main() -> protocol::Result<()> {
    let args: Vec<String> = std::env::args().collect();
    let [_, ports, library, urls @ ..] = &args[..] else {
        return Err("usage: rslock-worker PORT LIBRARY URL...".into());
    };
    if library == "redlock" {
        return serve_redlock(ports, urls);
    }
    if library.starts_with("rlock-") {
        return rlock_worker::serve(ports, library, &urls[0]);
    }
    // This flavor drives the connection on the calling thread, which avoids cross-thread wakeups.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let nodes = urls.iter().map(|url| protocol::with_nodelay(url));
    let mut manager = rslock::LockManager::new(nodes.collect::<protocol::Result<_>>()?);
    // rslock sleeps for a random whole number of milliseconds below the configured delay.
    match library.as_str() {
        "rslock-1ms" => manager.set_retry(u32::MAX, Duration::from_millis(3)),
        "rslock-spin" => manager.set_retry(u32::MAX, Duration::from_millis(1)),
        "rslock-tasks" => return serve_with_tasks(ports, runtime, &manager),
        _ => {}
    }
    protocol::serve(
        ports,
        |name| Ok(runtime.block_on(manager.acquire(name, TTL))?),
        |guard| {
            runtime.block_on(guard.release());
            Ok(())
        },
    )
}

/// Runs every call as a task on a dedicated runtime thread. That adds a wakeup to each call, but
/// uses less CPU time when hundreds of threads share the client.
fn serve_with_tasks(
    ports: &str,
    runtime: Runtime,
    manager: &rslock::LockManager,
) -> protocol::Result<()> {
    let handle = runtime.handle().clone();
    thread::spawn(move || runtime.block_on(future::pending::<()>()));
    protocol::serve(
        ports,
        |name| {
            let manager = manager.clone();
            let name = name.to_owned();
            let task = handle.spawn(async move { manager.acquire(name.as_str(), TTL).await });
            Ok(handle.block_on(task)??)
        },
        |guard| Ok(handle.block_on(handle.spawn(guard.release()))?),
    )
}

fn serve_redlock(ports: &str, urls: &[String]) -> protocol::Result<()> {
    let manager = redlock::RedLock::new(urls.to_vec());
    let ttl_ms = TTL.as_millis().try_into()?;
    protocol::serve(
        ports,
        |name| Ok(manager.acquire(name.as_bytes(), ttl_ms)?),
        |guard| {
            drop(guard);
            Ok(())
        },
    )
}
