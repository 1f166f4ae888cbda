//! Distributed locks for shell scripts and cron jobs.
//!
//! Flags and exit codes are documented in `args` and in the `.man` files of `commands`.
#![deny(unsafe_code)]

mod args;
mod commands;
mod connection;
mod failure;
mod locks;
mod nested;
mod output;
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
    if std::env::args_os()
        .next()
        .is_some_and(|name| name == REAPER_NAME)
    {
        reaper::main();
        return ExitCode::SUCCESS;
    }
    supervision::handle::reap_orphans();
    let parsed = help::parser()
        .try_get_matches()
        .and_then(|matches| Ok((Args::from_arg_matches(&matches)?, matches)));
    let result = match parsed {
        Ok((args, matches)) => commands::dispatch(&args.subcommand, &ConnectionArgs(matches)),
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
