//! The subcommands. Most return their output. Those with an exit code of their own return that.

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

use crate::args::Command;
use crate::connection::ConnectionArgs;
use crate::failure::Result;
use crate::output::{stderr, term};
use run::lock::Mode;

pub(crate) fn dispatch(command: &Command, connection: &ConnectionArgs) -> Result<u8> {
    if connection.is_verbose() {
        env_logger::Builder::new()
            .parse_filters("leasehold=trace")
            .target(env_logger::Target::Pipe(Box::new(stderr::Writer)))
            .init();
    }
    let output = match command {
        Command::Run(options) => {
            return run::run(connection, &options.common, Mode::Run(options.lock));
        }
        Command::Once(options) => {
            return run::run(connection, &options.common, Mode::Once(options));
        }
        Command::Status(options) => return Ok(status::status(connection, options)),
        Command::History(options) => history::history(connection, options),
        Command::Forget { name } => forget::forget(connection, name),
        Command::Show(options) if options.quiet => return show::quiet(connection, options),
        Command::Show(options) => show::show(connection, options),
        Command::List(options) if options.watch => return list::watch(connection, options),
        Command::List(options) => return list::list(connection, options),
        Command::Doctor(options) => return doctor::doctor(connection, options),
        Command::Unlock(options) => return unlock::unlock(connection, options),
        Command::EndQuarantine(options) => end_quarantine::end_quarantine(connection, options),
        Command::InstallDocs { directory } => install_docs::install_docs(directory),
    };
    term::print(&output?)?;
    Ok(0)
}
