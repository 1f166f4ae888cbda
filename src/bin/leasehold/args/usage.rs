//! Prints clap's usage errors, without any secret that they would quote.

use std::env;
use std::io::{Write, stderr};

use anstream::adapter::strip_str;
use clap::CommandFactory;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use super::Args;
use crate::failure::{UNKNOWN, USAGE};

/// Prints a usage error, or the output of `--help` or `--version`. Returns the exit code.
pub(crate) fn print(error: &clap::Error) -> u8 {
    // Either stream may be closed.
    let _ = match rejected_secret(error) {
        Some(secret) => {
            // Rendering strips control characters, and a value parser may repeat the argument.
            let text = error.render().to_string();
            stderr().write_all(text.replace(&strip_str(secret).to_string(), "…").as_bytes())
        }
        None => error.print(),
    };
    if !error.use_stderr() {
        0
    } else if is_status() {
        UNKNOWN
    } else {
        USAGE
    }
}

/// Whether the arguments, although invalid, select `status`.
fn is_status() -> bool {
    let matches = Args::command().ignore_errors(true).try_get_matches();
    match matches.unwrap_or_default().subcommand_name() {
        Some(name) => name == "status",
        // The mistake comes before the subcommand.
        None => env::args_os().any(|arg| arg == "status"),
    }
}

/// Returns the rejected argument if it may be a URL, `user:password`, `password@host` or
/// `KEY=value`.
fn rejected_secret(error: &clap::Error) -> Option<&str> {
    let rejected = error.get(match error.kind() {
        ErrorKind::InvalidSubcommand => ContextKind::InvalidSubcommand,
        ErrorKind::UnknownArgument => ContextKind::InvalidArg,
        _ => ContextKind::InvalidValue,
    });
    match rejected? {
        ContextValue::String(text) if text.len() > 1 && text.contains([':', '@', '=']) => {
            Some(text)
        }
        _ => None,
    }
}
