//! Checks for nested invocations.
//!
//! An enclosing `leasehold` releases its lock only after its command exits, so the command must not
//! wait for that lock. Nor does the command inherit its flags, so the same name could silently
//! refer to another lock.

use std::{env, process};

use leasehold::__private::{namespace, servers};
use leasehold::Client;
use leasehold::inspect::Participant;
use rustix::system::uname;
use serde::{Deserialize, Serialize};

use super::lock::Mode;
use crate::args::{CommonOptions, WaitPolicy};
use crate::connection::ConnectionArgs;
use crate::failure::{Failure, Result, USAGE};

/// The environment variable that lists the enclosing runs, as JSON.
pub(super) const RUNS: &str = "LEASEHOLD_RUNS";

#[derive(Serialize, Deserialize)]
struct EnclosingRun {
    host: String,
    pid: u32,
    /// Distinguishes containers that share a host name and PID.
    lock: String,
    /// Set if a flag chose the namespace.
    namespace: Option<String>,
    /// Set if a flag chose the servers.
    servers: Option<ChosenServers>,
}

#[derive(Serialize, Deserialize)]
struct ChosenServers {
    flag: String,
    /// Contains no credentials.
    addresses: String,
}

impl EnclosingRun {
    fn is(&self, holder: &Participant) -> bool {
        self.host == holder.host && self.pid == holder.pid
    }
}

fn enclosing_runs() -> Vec<EnclosingRun> {
    serde_json::from_str(&env::var(RUNS).unwrap_or_default()).unwrap_or_default()
}

/// Returns whether an enclosing run holds a lock or a job with this name.
pub(super) fn is_inside(name: &str) -> bool {
    enclosing_runs().iter().any(|run| run.lock == name)
}

/// Returns the value of [`RUNS`], which identifies this run and its enclosing runs to the command.
pub(super) fn runs(connection: &ConnectionArgs, client: &Client, lock: &str) -> String {
    let mut runs = enclosing_runs();
    runs.push(EnclosingRun {
        host: uname().nodename().to_string_lossy().into_owned(),
        pid: process::id(),
        lock: lock.to_owned(),
        namespace: connection
            .has_namespace_flag()
            .then(|| namespace(client).to_owned()),
        servers: connection.server_flag().map(|flag| ChosenServers {
            flag,
            addresses: servers(client).to_owned(),
        }),
    });
    serde_json::to_string(&runs).unwrap_or_default()
}

/// Fails if an enclosing run chose its namespace or its servers with a flag, and this one would use
/// others without a flag of its own.
pub(super) fn check_flags(connection: &ConnectionArgs, client: &Client) -> Result<()> {
    for run in enclosing_runs().iter().rev() {
        let mut missing = Vec::new();
        if let Some(outer) = &run.namespace
            && outer != namespace(client)
            && !connection.has_namespace_flag()
        {
            let value = if outer.is_empty() { "''" } else { outer };
            missing.push(format!("--namespace {value}"));
        }
        if let Some(ChosenServers { flag, addresses }) = &run.servers
            && addresses != servers(client)
            && connection.server_flag().is_none()
        {
            missing.push(format!("{flag} (for {addresses})"));
        }
        if !missing.is_empty() {
            let message = format!(
                "an enclosing leasehold was given {}, which this call does not inherit; pass the \
                 flag here too, with another value if you mean another lock",
                missing.join(" and ")
            );
            return Err(Failure::new(USAGE, message));
        }
    }
    Ok(())
}

/// Returns whether the wait could end only after an enclosing run has released its lock.
pub(super) fn wait_would_deadlock(
    client: &Client,
    common: &CommonOptions,
    mode: Mode,
) -> Result<bool> {
    for name in mode.names(common) {
        if !is_blocked_by_enclosing_run(client, common, mode, name)? {
            return Ok(false);
        }
    }
    Ok(true)
}

fn is_blocked_by_enclosing_run(
    client: &Client,
    common: &CommonOptions,
    mode: Mode,
    name: &str,
) -> Result<bool> {
    let mut runs = enclosing_runs();
    // Either name may include the namespace.
    runs.retain(|run| run.lock.ends_with(name) || name.ends_with(&run.lock));
    if runs.is_empty() || common.wait_policy() == WaitPolicy::NonBlocking {
        return Ok(false);
    }
    let info = match mode.kind().inspect_blocker(client, name) {
        Ok(info) => info,
        Err(error) if common.wait_policy() == WaitPolicy::Blocking => return Err(error.into()),
        // The timeout bounds an undetected deadlock.
        Err(_) => return Ok(false),
    };
    let held: u32 = info
        .holders
        .iter()
        .filter(|holder| runs.iter().any(|run| run.is(holder)))
        .map(|holder| holder.permits)
        .sum();
    if let Mode::Run(lock) = mode
        && let Some(limit) = lock.permits
    {
        return Ok(held >= limit);
    }
    // This includes readers: they wait only behind a writer, which waits for the enclosing run.
    Ok(held > 0)
}

pub(super) fn deadlock(name: &str) -> Failure {
    let message = format!(
        "lock {name:?}: deadlock: held by an enclosing leasehold that waits for this process; \
         remove the inner or the outer lock"
    );
    Failure::new(USAGE, message)
}
