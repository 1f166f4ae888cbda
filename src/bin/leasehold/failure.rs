//! Error messages and exit codes.

use leasehold::{Error, ErrorKind, LossReason};

/// `status` found a failed or overdue job (CRITICAL in Nagios).
pub(crate) const CRITICAL: u8 = 2;
/// `status` found no job, or could not check (UNKNOWN in Nagios).
pub(crate) const UNKNOWN: u8 = 3;
/// Invalid arguments (`EX_USAGE` in sysexits.h).
pub(crate) const USAGE: u8 = 64;
/// The server or a system resource is unavailable (`EX_UNAVAILABLE`).
pub(crate) const UNAVAILABLE: u8 = 69;
/// A job has used up its attempts (`EX_SOFTWARE`).
const EXHAUSTED: u8 = 70;
/// Writing the output failed (`EX_IOERR`).
pub(crate) const IO_ERROR: u8 = 74;
/// The lock was lost, or an occurrence was missed (`EX_TEMPFAIL`).
pub(crate) const LOST: u8 = 75;
/// The command exceeded `--max-hold`, as reported by timeout(1).
pub(crate) const TIMED_OUT: u8 = 124;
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
            Exhausted => EXHAUSTED,
            _ => UNAVAILABLE,
        };
        let mut text = describe(&error);
        for node in error.nodes() {
            // Nodes that fail for the same reason give the same advice.
            let clauses = node.message.split("; ");
            let clauses: Vec<_> = clauses.filter(|clause| !text.contains(clause)).collect();
            let message = clauses.join("; ");
            if message.contains(&node.node) {
                text += &format!("; {message}");
            } else if !message.is_empty() {
                text += &format!("; {}: {message}", node.node);
            }
        }
        Failure::new(code, text)
    }
}

/// Returns the status that a shell reports for a process killed by `signal`.
pub(crate) fn exit_code(signal: i32) -> u8 {
    u8::try_from(128 + signal).unwrap_or(u8::MAX)
}

/// Formats an error for the CLI's user, who knows flags and subcommands rather than methods.
pub(crate) fn describe(error: &Error) -> String {
    describe_as(error, error.option().map(flag))
}

/// Like [`describe`], but calls the invalid option `setting`.
pub(crate) fn describe_as(error: &Error, setting: Option<String>) -> String {
    let problem = match (error.name(), setting) {
        (Some(name), Some(setting)) => format!("lock {name:?}: {setting}: {}", error.message()),
        (None, Some(setting)) => format!("{setting}: {}", error.message()),
        // `Display` may end with the library's hint, which `advice` replaces.
        (_, None) => {
            let hint = format!("; {}", error.hint().unwrap_or_default());
            let text = error.to_string();
            text.strip_suffix(&hint).unwrap_or(&text).to_owned()
        }
    };
    match advice(error) {
        Some(advice) => format!("{problem}; {advice}"),
        None => problem,
    }
}

/// Returns the flag that sets one of the library's options or environment variables.
pub(crate) fn flag(option: &str) -> String {
    let flag = match option {
        "address_mapping" => "--map-address",
        "cron" => "--schedule",
        "occurrence" => "--schedule or --every",
        "period" => "--every",
        "retention" => "--keep",
        "tls_identity" => "--cert and --key",
        "tls_insecure" => "--insecure",
        "tls_roots" => "--cacert",
        _ => {
            let name = option.strip_prefix("LEASEHOLD_").unwrap_or(option);
            return format!("--{}", name.to_lowercase().replace('_', "-"));
        }
    };
    flag.into()
}

/// Returns the library's hint, or the CLI's own if that one addresses programmers.
fn advice(error: &Error) -> Option<&'static str> {
    match (error.kind(), error.suggested_method()) {
        (ErrorKind::Lost, _) if error.loss_reason() == Some(LossReason::Revoked) => Some(
            "another process may hold the lock; unless it was force-unlocked or its key was \
             overwritten, suspect eviction, a restart or a failover, and run 'leasehold doctor'",
        ),
        (ErrorKind::Lost, _) => Some("another process may hold the lock"),
        (ErrorKind::Exhausted, _) => {
            Some("to try again, run 'leasehold forget' or omit --max-attempts")
        }
        (ErrorKind::Replication, _) => {
            Some("check that the replicas are connected, or lower --min-replicas")
        }
        (ErrorKind::InvalidOptions, Some("tls_insecure" | "tls_roots")) => Some(
            "use a plain rediss:// URL, with --cacert, --cert, --key or --insecure if necessary",
        ),
        (_, Some(method)) => advice_for(method).or(error.hint()),
        (_, None) => error.hint(),
    }
}

/// Returns the CLI's advice for the situation in which the library suggests `method`.
pub(crate) fn advice_for(method: &str) -> Option<&'static str> {
    Some(match method {
        "address_mapping" => {
            "connect to a host that the certificate names; if a cluster or sentinel announced \
             this address, translate it with --map-address"
        }
        "cluster" => "connect with --cluster",
        "credentials_provider" => {
            "use --password-file, or put it in the URL, as in redis://:PASSWORD@host"
        }
        "forget" => "to remove the job's schedule, run 'leasehold forget'",
        "min_replicas" => "use --min-replicas 1, and fence your writes",
        "restart_quarantine" => "set appendonly yes, or use --restart-quarantine on all hosts",
        "sentinel" => "connect to the primary instead of a replica, or use --sentinel",
        "tls_identity" => "pass a certificate that the server trusts with --cert and --key",
        "tls_insecure" => {
            "`openssl req -x509` creates those by default; reissue it with \
             basicConstraints=CA:FALSE, or skip verification with --insecure"
        }
        "tls_roots" => "check the server's certificate; to trust a private CA, use --cacert",
        "url" => "add --url redis://host:6379/ or set LEASEHOLD_URL",
        _ => return None,
    })
}
