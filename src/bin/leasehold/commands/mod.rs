//! The subcommands. Each prints its own output, and returns its exit code.

mod doctor;
mod end_quarantine;
mod forget;
mod history;
mod install_docs;
mod list;
mod run;
mod show;
mod status;
mod unlock;

use crate::args::Subcommand;
use crate::args::plan::Plan;
use crate::connection::ConnectionArgs;
use crate::failure::Result;
use crate::output::logger;

/// Turns on logging, and runs the subcommand.
pub(crate) fn dispatch(subcommand: &Subcommand, connection: &ConnectionArgs) -> Result<u8> {
    logger::install(connection.is_verbose());
    match subcommand {
        Subcommand::Run(options) => run::run(connection, &Plan::for_run(options)),
        Subcommand::Once(options) => run::run(connection, &Plan::for_once(options)),
        Subcommand::Status(options) => status::status(connection, options),
        Subcommand::History(options) => history::history(connection, options),
        Subcommand::Forget { name } => forget::forget(connection, name),
        Subcommand::Show(options) if options.quiet => show::quiet(connection, options),
        Subcommand::Show(options) => show::show(connection, options),
        Subcommand::List(options) if options.watch => list::watch(connection, options),
        Subcommand::List(options) => list::list(connection, options),
        Subcommand::Doctor(options) => doctor::doctor(connection, options),
        Subcommand::Unlock(options) => unlock::unlock(connection, options),
        Subcommand::EndQuarantine(options) => end_quarantine::end_quarantine(connection, options),
        Subcommand::InstallDocs { directory } => install_docs::install_docs(directory),
    }
}
