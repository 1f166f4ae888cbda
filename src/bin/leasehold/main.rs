//! Distributed locks for shell scripts and cron jobs.
//!
//! See the CLI chapter of the library's guide for flags and exit codes.
#![deny(unsafe_code)]

mod args;
mod connect;
mod cron;
mod doctor;
mod duration;
mod end_quarantine;
mod failure;
mod forget;
mod history;
mod info;
mod install_docs;
mod list;
mod pair;
mod run;
mod schedule;
mod set_permits;
mod show;
mod term;
mod thread;
mod unlock;
mod usage;
mod watch;

use std::process::ExitCode;

use args::{Args, Command};
use clap::Parser;
use run::lock::Mode;

fn main() -> ExitCode {
    if std::env::args_os()
        .next()
        .is_some_and(|name| name == run::reaper::NAME)
    {
        run::reaper::main();
        return ExitCode::SUCCESS;
    }
    let result = match Args::try_parse() {
        Ok(args) => dispatch(args),
        Err(error) => usage::explain(&error),
    };
    result
        .unwrap_or_else(|failure| {
            if let Some(message) = &failure.message {
                term::report(message);
            }
            failure.code
        })
        .into()
}

fn dispatch(args: Args) -> failure::Result<u8> {
    let connection = args.connection;
    if connection.verbose {
        env_logger::Builder::new()
            .parse_filters("leasehold=trace")
            .init();
    }
    match &args.command {
        Command::Run(options) => run::run(&connection, &options.job, Mode::from(&options.lock)),
        Command::Once(options) => {
            let mode = Mode::Once {
                occurrence: schedule::current_occurrence(options)?,
                retention: options.keep,
            };
            run::run(&connection, &options.job, mode)
        }
        Command::History(options) => history::history(&connection, options),
        Command::Forget { name } => forget::forget(&connection, name),
        Command::Show(options) => show::show(&connection, options),
        Command::List(options) => list::list(&connection, options),
        Command::Watch(options) => watch::watch(&connection, options),
        Command::Doctor(options) => doctor::doctor(&connection, options),
        Command::Unlock(options) => unlock::unlock(&connection, options),
        Command::EndQuarantine(options) => end_quarantine::end_quarantine(&connection, options),
        Command::SetPermits(options) => set_permits::set_permits(&connection, options),
        Command::InstallDocs { directory } => install_docs::install_docs(directory),
    }
}
