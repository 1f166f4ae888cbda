//! Distributed locks for shell scripts and cron jobs.
//!
//! Flags and exit codes are documented in `args` and in the `.man` files of `commands`.
#![deny(unsafe_code)]
#![warn(clippy::disallowed_methods)]

mod args;
mod commands;
mod connection;
mod failure;
mod locks;
mod nested;
mod output;
mod procfs;
mod settings;
mod supervision;
mod thread;

use std::process::ExitCode;

use args::{Args, help, usage};
use clap::FromArgMatches;
use connection::ConnectionArgs;
use output::stderr;
use supervision::{REAPER_NAME, reaper};

fn main() -> ExitCode {
    if is_reaper() {
        reaper::main();
        return ExitCode::SUCCESS;
    }
    // As the first process of a container, this one has to clean up after all others.
    supervision::handle::reap_orphans();
    let result = match parse_args() {
        Ok((args, connection)) => commands::dispatch(&args.subcommand, &connection),
        Err(error) => Ok(usage::print(error)),
    };
    stderr::flush();
    let code = result.unwrap_or_else(|failure| {
        if let Some(message) = &failure.message {
            stderr::report_blocking(message);
        }
        failure.code
    });
    code.into()
}

/// Whether `run` or `once` has started this executable again, as its helper process.
fn is_reaper() -> bool {
    let program = std::env::args_os().next();
    program.is_some_and(|name| name == REAPER_NAME)
}

fn parse_args() -> Result<(Args, ConnectionArgs), clap::Error> {
    let matches = help::parser().try_get_matches()?;
    let args = Args::from_arg_matches(&matches)?;
    Ok((args, ConnectionArgs(matches)))
}
