//! Condenses clap's usage errors to a single line.

use std::env;

use anstream::adapter::strip_str;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, CommandFactory};

use super::Args;
use crate::failure::{Failure, Result, UNKNOWN, USAGE};

/// Prints the output of `--help` or `--version`, or returns a usage error.
pub(crate) fn explain(error: &clap::Error) -> Result<u8> {
    if !error.use_stderr() {
        // Ignore a broken pipe.
        let _ = error.print();
        return Ok(0);
    }
    let text = render_redacted(error);
    let message = match error.kind() {
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand | ErrorKind::MissingSubcommand => {
            "no command given"
        }
        _ => text.split("\nUsage:").next().unwrap_or(&text),
    };
    let message = message
        .split("\nFor more information")
        .next()
        .unwrap_or(message);
    // clap suggests `--` for values with a leading hyphen, but here `--` starts the command.
    let message = message.split("tip: to pass").next().unwrap_or(message);
    let words = message.trim_start_matches("error: ").split_whitespace();
    let message = words.collect::<Vec<_>>().join(" ");
    let command = command();
    let is_flag = match error.get(ContextKind::InvalidArg) {
        Some(ContextValue::String(argument)) => argument.starts_with('-'),
        _ => false,
    };
    let hint = match (error.kind(), command.as_deref()) {
        (ErrorKind::UnknownArgument, Some("run" | "lock" | "once")) if !is_flag => {
            "put -- before the command".into()
        }
        (ErrorKind::MissingRequiredArgument, Some("run" | "lock")) => {
            "write 'leasehold run NAME -- COMMAND'".into()
        }
        (ErrorKind::MissingRequiredArgument, Some("once")) => {
            "write 'leasehold once NAME -- COMMAND'".into()
        }
        (_, Some(command)) => format!("see 'leasehold {command} --help'"),
        (_, None) => "see 'leasehold --help'".into(),
    };
    let code = match command.as_deref() {
        Some("status") => UNKNOWN,
        _ => USAGE,
    };
    Err(Failure::new(code, format!("{message}; {hint}")))
}

/// Returns the subcommand named in the arguments.
fn command() -> Option<String> {
    let commands = Args::command();
    let arguments = env::args_os()
        .skip(1)
        .take_while(|argument| argument != "--");
    let mut arguments = arguments.filter_map(|argument| argument.into_string().ok());
    while let Some(argument) = arguments.next() {
        if commands.find_subcommand(&argument).is_some() {
            return Some(argument);
        }
        let takes_value = |option: &Arg| {
            option
                .get_long()
                .is_some_and(|long| argument == format!("--{long}"))
                && option.get_action().takes_values()
        };
        if commands.get_arguments().any(takes_value) {
            arguments.next();
        }
    }
    None
}

/// Renders `error`, omitting the rejected argument if it may contain credentials.
fn render_redacted(error: &clap::Error) -> String {
    let text = error.render().to_string();
    let rejected = error.get(match error.kind() {
        ErrorKind::InvalidSubcommand => ContextKind::InvalidSubcommand,
        ErrorKind::UnknownArgument => ContextKind::InvalidArg,
        _ => ContextKind::InvalidValue,
    });
    match rejected {
        Some(ContextValue::String(argument)) if may_contain_credentials(argument) => {
            // Rendering strips control characters, and a value parser may repeat the argument.
            text.replace(&strip_str(argument).to_string(), "…")
        }
        _ => text,
    }
}

/// Matches URLs, `user:password`, `password@host` and `KEY=value`, but not a lone separator.
fn may_contain_credentials(argument: &str) -> bool {
    argument.len() > 1 && argument.contains([':', '@', '='])
}
