//! Error messages and exit codes.

use leasehold::{Error, ErrorKind};

/// Invalid arguments (`EX_USAGE` in sysexits.h).
pub(crate) const USAGE: u8 = 64;
/// The server or a system resource is unavailable (`EX_UNAVAILABLE`).
pub(crate) const UNAVAILABLE: u8 = 69;
/// Writing the output failed (`EX_IOERR`).
pub(crate) const IO_ERROR: u8 = 74;
/// The lock was lost, or an occurrence was missed (`EX_TEMPFAIL`).
pub(crate) const LOST: u8 = 75;
/// The command is not executable, by shell convention.
pub(crate) const NOT_EXECUTABLE: u8 = 126;
/// The command was not found, by shell convention.
pub(crate) const NOT_FOUND: u8 = 127;

pub(crate) type Result<T> = std::result::Result<T, Failure>;

#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) code: u8,
    pub(crate) message: Option<String>,
}

impl Failure {
    pub(crate) fn new(code: u8, message: impl Into<String>) -> Self {
        Self {
            code,
            message: Some(message.into()),
        }
    }

    pub(crate) fn silent(code: u8) -> Self {
        Self {
            code,
            message: None,
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        use ErrorKind::*;
        let code = match error.kind() {
            Deadlock | KeyConflict | InvalidName | InvalidOptions | Unsupported => USAGE,
            Lost | Indeterminate | Missed => LOST,
            _ => UNAVAILABLE,
        };
        let mut text = describe(&error);
        for node in error.nodes() {
            if !text.contains(&node.message) {
                text += &format!("; {}: {}", node.node, node.message);
            }
        }
        Failure::new(code, text)
    }
}

/// Returns the status that a shell reports for a process killed by `signal`.
pub(crate) fn exit_code(signal: i32) -> u8 {
    u8::try_from(128 + signal).unwrap_or(u8::MAX)
}

/// Formats an error with CLI flags in place of library options, leaving user data unchanged.
pub(crate) fn describe(error: &Error) -> String {
    let text = match error.option() {
        Some(option) => with_option_flag(error, option),
        None => error.to_string(),
    };
    match error.hint() {
        Some(hint) => format!("{text}; {}", with_flags(hint)),
        None => text,
    }
}

fn with_option_flag(error: &Error, option: &str) -> String {
    let flag = match option {
        "retention" => "--keep".into(),
        "period" => "--every".into(),
        "occurrence" => "--schedule or --every".into(),
        _ if FLAGS.iter().any(|(name, _)| *name == option) => with_flags(option),
        _ => format!("--{}", option.replace('_', "-")),
    };
    let text = error.to_string();
    // The message follows the quoted lock name, and contains no quotes itself.
    let name_end = error.name().and(text.rfind('"')).unwrap_or(0);
    let (name, message) = text.split_at(name_end);
    let problem = message.trim_start_matches(['"', '…', ':', ' ']);
    if problem.starts_with(option) {
        format!("{name}{}", message.replacen(option, &flag, 1))
    } else {
        format!("{text}; check {flag}")
    }
}

/// Replaces library methods with CLI flags and commands. `text` must not contain user data.
pub(crate) fn with_flags(text: &str) -> String {
    FLAGS
        .iter()
        .fold(text.to_owned(), |text, (function, flag)| {
            text.replace(function, flag)
        })
}

/// Replacements, applied in order.
const FLAGS: &[(&str, &str)] = &[
    (
        "set LEASEHOLD_URL to redis://host:6379/",
        "add --url redis://host:6379/ or set LEASEHOLD_URL",
    ),
    ("call forget()", "run 'leasehold forget'"),
    ("min_replicas(1)", "--min-replicas 1"),
    ("min_replicas", "--min-replicas"),
    ("restart_quarantine", "--restart-quarantine"),
    ("sentinel()", "--sentinel"),
    ("cluster()", "--cluster"),
    ("stop working: ", ""),
    ("inspect()", "'leasehold show'"),
    ("doctor()", "'leasehold doctor'"),
    ("use a blocking method", "omit --nonblock"),
    ("tls_roots", "--cacert"),
    ("tls_identity", "--cert and --key"),
    ("tls_insecure", "--insecure"),
    ("address_mapping", "--map-address"),
    ("credentials_provider", "--password-file"),
    ("connect_timeout", "--connect-timeout"),
    ("io_timeout", "--io-timeout"),
    ("a Mutex", "a plain 'leasehold run'"),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_names_flags_instead_of_functions() {
        let text = with_flags("connect to the primary, or use sentinel()");
        assert_eq!(text, "connect to the primary, or use --sentinel");
    }
}
