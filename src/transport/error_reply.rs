//! Recognizes a server's error replies, and decides whether their request may have been applied.
//!
//! `classify` turns the result into a message and advice.

use redis::RedisError;

use crate::error::Delivery;

/// How Redis turns away a client that has not authenticated. It limits the size of such a client's
/// commands, so most scripts are rejected as protocol errors before `NOAUTH` is checked.
const UNAUTHENTICATED: [&str; 2] = [
    "unauthenticated multibulk length",
    "unauthenticated bulk length",
];

/// How servers report a command that an ACL denies, or that a script cannot call.
const FORBIDDEN_COMMAND: [&str; 4] = [
    "no permissions to run",
    "can't run this command",
    "command called from",
    "command is not allowed",
];

/// A cluster node's own words for `TRYAGAIN`. Proxies use that code too, and may have forwarded the
/// request.
pub(super) const REHASHING: &str = "Multiple keys request during rehashing of slot";

/// What an error reply means.
#[derive(Clone, Copy)]
pub(super) enum ErrorReply<'a> {
    /// Has the server's words, without the command's arguments.
    UnknownCommand(&'a str),
    /// An unknown subcommand, or an unknown command in a proxy's words.
    Unsupported,
    NoScript,
    Moved,
    Ask,
    /// The request works only outside a cluster.
    ClusterNode,
    Migrating,
    /// A `TRYAGAIN` in other words than [`REHASHING`].
    TryAgain,
    /// A script deleted a key of a migrating slot and then accessed it again.
    MigratingInScript,
    NeedsPassword,
    HasNoPassword,
    AccessDenied,
    DeniedKey,
    ForbiddenCommand,
    WrongType,
    OutOfMemory,
    /// The server is loading, busy or otherwise unable to serve requests for now.
    NotReady,
    TooFewReplicas,
    /// The server closes the connection after this reply.
    TooManyClients,
    Replica,
    /// The server has no such database, or is not part of a cluster.
    WrongSettings,
    Quarantined,
    NoRunId,
    Unrecognized,
}

impl<'a> ErrorReply<'a> {
    /// Recognizes a reply by its code. Many errors share `ERR` or `NOPERM`, and only their text
    /// tells them apart.
    pub(super) fn of(error: &'a RedisError) -> Self {
        let detail = error.detail().unwrap_or("");
        if let Some(problem) = unknown_command(detail) {
            return Self::UnknownCommand(problem);
        }
        let mentions = |phrases: &[&str]| phrases.iter().any(|phrase| detail.contains(phrase));
        let denied = if detail.contains(" key") {
            Self::DeniedKey
        } else {
            Self::AccessDenied
        };
        match code_of(error) {
            "NOSCRIPT" => Self::NoScript,
            "MOVED" => Self::Moved,
            "ASK" => Self::Ask,
            // A cluster client sends keys from several slots only in a user's transaction.
            "CROSSSLOT" => Self::ClusterNode,
            "TRYAGAIN" if mentions(&[REHASHING]) => Self::Migrating,
            "TRYAGAIN" => Self::TryAgain,
            "NOAUTH" => Self::NeedsPassword,
            "WRONGTYPE" => Self::WrongType,
            "OOM" => Self::OutOfMemory,
            "BUSY" | "LOADING" | "MISCONF" | "CLUSTERDOWN" => Self::NotReady,
            "NOREPLICAS" => Self::TooFewReplicas,
            "QUARANTINE" => Self::Quarantined,
            "NORUNID" => Self::NoRunId,
            _ if is_from_replica(error) => Self::Replica,
            _ if mentions(&FORBIDDEN_COMMAND) => Self::ForbiddenCommand,
            "WRONGPASS" | "NOPERM" | "DENIED" => denied,
            _ if mentions(&["not allowed in cluster mode"]) => Self::ClusterNode,
            _ if mentions(&["non local key"]) => Self::MigratingInScript,
            _ if mentions(&["max number of clients"]) => Self::TooManyClients,
            _ if mentions(&UNAUTHENTICATED) => Self::NeedsPassword,
            _ if mentions(&["without any password configured"]) => Self::HasNoPassword,
            _ if mentions(&["Authentication required", "permissions", "can't access"]) => denied,
            _ if mentions(&["DB index is out of range", "cluster support disabled"]) => {
                Self::WrongSettings
            }
            _ if mentions(&["unknown command", "unknown subcommand"]) => Self::Unsupported,
            _ => Self::Unrecognized,
        }
    }

    /// Returns whether the request may have been applied. A reply to `EXEC` has a stricter rule of
    /// its own, in `node::transaction`.
    pub(super) fn delivery(self) -> Delivery {
        use ErrorReply::*;
        match self {
            // The server rejects the request instead of running it.
            UnknownCommand(_) | Unsupported | NoScript | Moved | Ask | ClusterNode | Migrating
            | NeedsPassword | HasNoPassword | NotReady | TooManyClients | WrongSettings => {
                Delivery::NotApplied
            }
            // A script gets no further than its first write.
            OutOfMemory | TooFewReplicas | Replica => Delivery::NotApplied,
            // Our scripts meet these before they grant a lock.
            Quarantined | NoRunId => Delivery::NotApplied,
            // A lock and its record are read before a grant. Unrelated data in one of the lock's
            // other reserved keys can leave a lease behind, which nobody relies on, and which
            // expires.
            WrongType => Delivery::NotApplied,
            TryAgain => Delivery::MaybeApplied,
            // These can stop a script halfway, and it keeps the effects of its earlier commands.
            AccessDenied | DeniedKey | ForbiddenCommand | MigratingInScript | Unrecognized => {
                Delivery::MaybeApplied
            }
        }
    }
}

/// Returns the code of an error reply, such as `OOM`.
///
/// Redis 6 wraps an error inside a script in a generic `ERR`, and `EXECABORT` wraps its cause. The
/// original code then follows a colon in the text.
fn code_of(error: &RedisError) -> &str {
    let code = error.code().unwrap_or("ERR");
    let detail = error.detail().unwrap_or("");
    if code != "EXECABORT" && !detail.starts_with("Error running script") {
        return code;
    }
    let is_code = |word: &&str| word.len() > 2 && word.bytes().all(|b| b.is_ascii_uppercase());
    let parts = detail.split(": ").skip(1);
    let mut first_words = parts.filter_map(|part| part.trim_start_matches('-').split(' ').next());
    first_words.find(is_code).unwrap_or(code)
}

/// Whether the server replied that it is a replica.
pub(super) fn is_from_replica(error: &RedisError) -> bool {
    matches!(code_of(error), "READONLY" | "MASTERDOWN" | "UNBLOCKED")
        || error
            .detail()
            .is_some_and(|text| text.starts_with("WAIT cannot"))
}

/// If `detail` reports an unknown command, returns it without the arguments, which may be secret.
fn unknown_command(detail: &str) -> Option<&str> {
    match detail.split_once(", with args") {
        Some((problem, _)) => Some(problem),
        // Redis 8.8 omits that part if there are no arguments.
        None if detail.starts_with("unknown command") => Some(detail),
        None => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_command_is_recognized_with_and_without_arguments() {
        let problem = "unknown command 'TIME'";
        for suffix in ["", ", with args beginning with: 'secret'"] {
            let detail = format!("{problem}{suffix}");
            assert_eq!(unknown_command(&detail), Some(problem));
        }
    }
}
