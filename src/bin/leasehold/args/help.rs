//! Lays out `--help`: adds the examples, and lists the connection options in one place.

use clap::builder::StyledStr;
use clap::{Arg, Command, CommandFactory};

use super::{Args, examples};

const MORE_OPTIONS: &str =
    "See 'leasehold --help' for Sentinel, Cluster, Redlock, TLS and other options.";

/// Returns the argument parser, with complete help.
pub(crate) fn parser() -> Command {
    let program = outline().mut_subcommands(|command| {
        let footer = footer(&command, connects(&command));
        command.after_help(footer)
    });
    let program = program.mut_args(|option| {
        let is_hidden = is_advanced(&option);
        option.hide_short_help(is_hidden)
    });
    let short = footer(&program, true);
    let long = footer(&program, false);
    program.after_help(short).after_long_help(long)
}

/// Returns the commands and their options, without the examples.
///
/// Every subcommand accepts all connection options, but lists only `--url`. The others would
/// outnumber its own options, so they appear only in the program's long help.
pub(crate) fn outline() -> Command {
    let program = Args::command();
    let options = program.get_arguments().filter(|arg| arg.is_global_set());
    let options: Vec<Arg> = options.cloned().collect();
    program.mut_subcommands(|mut command| {
        // A subcommand's own copy of a global option takes the place of the inherited one.
        for option in &options {
            let is_hidden = is_advanced(option) || !connects(&command);
            command = command.arg(option.clone().hide(is_hidden));
        }
        command
    })
}

fn is_advanced(option: &Arg) -> bool {
    option.is_global_set() && option.get_id() != "url"
}

fn connects(command: &Command) -> bool {
    command.get_name() != "install-docs"
}

/// Returns the text that follows the options.
fn footer(command: &Command, omits_options: bool) -> StyledStr {
    let mut text = String::new();
    if omits_options {
        text += &format!("{MORE_OPTIONS}\n\n");
    }
    if let Some(notes) = command.get_after_help() {
        text += &format!("{notes}\n\n");
    }
    let header = command.get_styles().get_header();
    text += &format!("{header}Examples:{header:#}");
    for (task, script) in examples::of(command) {
        text += &format!("\n  # {task}\n  {}\n", script.replace('\n', "\n  "));
    }
    text.into()
}
