//! Prints clap's usage errors, without any secret that they would quote.

use std::env;
use std::io::{Write, stderr};

use anstream::adapter::strip_str;
use clap::CommandFactory;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use super::Args;
use crate::failure::{UNKNOWN, USAGE};
use crate::output::text::escape;

/// Prints a usage error, or the output of `--help` or `--version`. Returns the exit code.
pub(crate) fn print(mut error: clap::Error) -> u8 {
    if let Some(corrected) = with_separator(&error) {
        let tip = format!("put '--' before the command: leasehold {corrected}");
        error.insert(
            ContextKind::Suggested,
            ContextValue::StyledStrs(vec![tip.into()]),
        );
    }
    // Either stream may be closed.
    let _ = match rejected_secret(&error) {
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

/// Returns the corrected arguments if they lack the `--`, which flock(1) does not need. The
/// command's own arguments are omitted because they may contain secrets.
fn with_separator(error: &clap::Error) -> Option<String> {
    let program = error.get(ContextKind::InvalidArg)?.to_string();
    if error.kind() != ErrorKind::UnknownArgument || program.starts_with('-') {
        return None;
    }
    let args: Vec<_> = env::args_os()
        .map(|arg| arg.display().to_string())
        .collect();
    // The same word may also be the lock's name or an option's value.
    for position in (1..args.len()).filter(|&i| args[i] == program) {
        let corrected = [&args[..position], &["--".into(), program.clone()]].concat();
        if Args::command().try_get_matches_from(&corrected).is_ok() {
            let mut words: Vec<_> = corrected[1..].iter().map(|word| quote(word)).collect();
            if position + 1 < args.len() {
                words.push("…".into());
            }
            return Some(words.join(" "));
        }
    }
    None
}

/// Formats an argument as it would be typed, unless it may be a secret.
fn quote(word: &str) -> String {
    if may_be_secret(word) {
        "…".into()
    } else if word
        .chars()
        .all(|c| c.is_alphanumeric() || "-_./,".contains(c))
    {
        word.into()
    } else {
        format!("'{}'", escape(word).replace('\'', r"'\''"))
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

/// Returns the rejected argument if it may be a secret.
fn rejected_secret(error: &clap::Error) -> Option<&str> {
    let rejected = error.get(match error.kind() {
        ErrorKind::InvalidSubcommand => ContextKind::InvalidSubcommand,
        ErrorKind::UnknownArgument => ContextKind::InvalidArg,
        _ => ContextKind::InvalidValue,
    });
    match rejected? {
        ContextValue::String(text) if may_be_secret(text) => Some(text),
        _ => None,
    }
}

/// Whether an argument may be a URL, `user:password`, `password@host` or `KEY=value`.
fn may_be_secret(text: &str) -> bool {
    text.len() > 1 && text.contains([':', '@', '='])
}
