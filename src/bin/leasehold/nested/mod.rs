//! What a call knows about the calls of `run` and `once` that enclose it.
//!
//! Each of those adds itself to a variable in its command's environment. A daemon keeps that
//! environment after they have exited, so only the ones that are still running count.

mod process;

use std::env;

use leasehold::__private::{namespace, servers};
use leasehold::Client;
use leasehold::inspect::Participant;
use serde::{Deserialize, Serialize};

use crate::failure::{Failure, Result, USAGE};
use process::Process;

/// The environment variable that lists the enclosing runs, as JSON.
pub(crate) const RUNS: &str = "LEASEHOLD_RUNS";

#[derive(Serialize, Deserialize)]
pub(crate) struct EnclosingRun {
    #[serde(flatten)]
    process: Process,
    /// The name of its lock or job.
    pub(crate) lock: String,
    is_job: bool,
    #[serde(flatten)]
    chosen: ChosenByFlags,
}

/// Where a call's flags put its locks. Unlike variables, flags do not reach a nested call.
#[derive(Serialize, Deserialize)]
pub(crate) struct ChosenByFlags {
    pub(crate) namespace: Option<String>,
    pub(crate) servers: Option<ChosenServers>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct ChosenServers {
    pub(crate) flag: String,
    /// Contains no credentials.
    pub(crate) addresses: String,
}

impl EnclosingRun {
    pub(crate) fn is(&self, holder: &Participant) -> bool {
        self.process.is(holder)
    }
}

/// Returns the enclosing runs that are still running, outermost first.
pub(crate) fn enclosing_runs() -> Vec<EnclosingRun> {
    let json = env::var(RUNS).unwrap_or_default();
    let mut runs: Vec<EnclosingRun> = serde_json::from_str(&json).unwrap_or_default();
    runs.retain(|run| !run.process.has_exited());
    runs
}

/// Returns whether an enclosing run holds a lock or a job with this name.
pub(crate) fn is_inside(name: &str) -> bool {
    enclosing_runs().iter().any(|run| run.lock == name)
}

/// Returns whether this call is a step of a job.
pub(crate) fn is_inside_job() -> bool {
    enclosing_runs().iter().any(|run| run.is_job)
}

/// Returns the value of [`RUNS`], which identifies this run and its enclosing runs to the command.
pub(crate) fn runs(lock: &str, is_job: bool, chosen: ChosenByFlags) -> String {
    let mut runs = enclosing_runs();
    runs.push(EnclosingRun {
        process: Process::current(),
        lock: lock.to_owned(),
        is_job,
        chosen,
    });
    serde_json::to_string(&runs).unwrap_or_default()
}

/// Fails if an enclosing run chose its namespace or its servers with a flag, and `client` uses
/// others that its `own` flags did not choose. The same name would silently mean another lock.
pub(crate) fn check_flags(client: &Client, own: &ChosenByFlags) -> Result<()> {
    for run in enclosing_runs().iter().rev() {
        let mut missing = Vec::new();
        if let Some(outer) = &run.chosen.namespace
            && outer != namespace(client)
            && own.namespace.is_none()
        {
            let value = if outer.is_empty() { "''" } else { outer };
            missing.push(format!("--namespace {value}"));
        }
        if let Some(ChosenServers { flag, addresses }) = &run.chosen.servers
            && addresses != servers(client)
            && own.servers.is_none()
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
