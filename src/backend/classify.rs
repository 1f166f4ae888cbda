//! Turns the errors of redis-rs into a [`Failure`].

use redis::{ErrorKind as RedisKind, RedisError};

use super::failure::{Cause, Failure};
use crate::error::{Delivery, Error, ErrorKind, Remedy};

/// What to do about a slot that is being migrated.
pub(crate) const MIGRATION_HINT: &str = "wait until the migration has finished; if it was \
    interrupted, finish it with `redis-cli --cluster fix HOST:PORT`";

/// Returns the error for a proxy at `address` that accepts `WATCH` without honoring it.
pub(crate) fn ignored_watch(address: &str) -> Error {
    unsupported_proxy(address, "ignores WATCH, so writes cannot be fenced")
}

/// Returns the error for a proxy at `address` whose reply to `EXEC` has too few results.
pub(super) fn dropped_commands(address: &str) -> Error {
    unsupported_proxy(address, "drops commands from transactions")
}

fn unsupported_proxy(address: &str, problem: &str) -> Error {
    Error::new(ErrorKind::Unsupported, format!("{address} {problem}"))
        .with_hint("connect to Redis directly, or through a TCP proxy")
        .on_node(address)
}

/// Classifies the error of a request that was sent to `address`.
#[cold]
pub(super) fn classify(source: &RedisError, address: &str) -> Failure {
    let failure = match source.kind() {
        RedisKind::Server(_) | RedisKind::Extension => classify_reply(source, address),
        _ => classify_io(source, address),
    };
    Failure {
        error: failure.error.on_node(address),
        ..failure
    }
}

fn classify_io(source: &RedisError, address: &str) -> Failure {
    let text = source.to_string();
    let (cause, error) = if matches!(
        source.kind(),
        RedisKind::Parse | RedisKind::UnexpectedReturnType
    ) {
        let error = Error::unavailable(format!("{address} does not speak the Redis protocol"));
        (Cause::Disconnected, error.with_hint("check the port"))
    } else if source.is_timeout() {
        let message = format!("request to {address} timed out");
        (Cause::TimedOut, Error::unavailable(message))
    } else if source.is_connection_refusal() {
        let message = format!("{address} refused the connection");
        (Cause::Other, Error::unavailable(message))
    } else if text.contains("certificate") || text.contains("fatal alert") {
        // The errors of rustls arrive wrapped in I/O errors.
        let (problem, remedy, hint) = explain_tls(&text);
        let message = format!("TLS handshake with {address} failed: {problem} ({text})");
        let error = Error::new(ErrorKind::AccessDenied, message);
        (Cause::Other, error.suggesting(remedy, hint))
    } else {
        let message = format!("connection to {address} failed: {text}");
        (Cause::Disconnected, Error::unavailable(message))
    };
    Failure {
        cause,
        ..Failure::maybe_applied(error)
    }
}

/// Returns what an error from rustls means, and how to fix it.
fn explain_tls(error: &str) -> (&'static str, Remedy, &'static str) {
    let reissue = |problem| {
        let hint = "reissue it with a subjectAltName and basicConstraints=CA:FALSE, or as a last \
                    resort, use tls_insecure instead of tls_roots";
        (problem, Remedy::ReissueCertificate, hint)
    };
    if error.contains("CaUsedAsEndEntity") {
        reissue("the server's certificate is a CA certificate")
    } else if error.contains("UnsupportedCertVersion") {
        reissue("the server's certificate has X.509 version 1, which has no extensions")
    } else if error.contains("not valid for any names") {
        reissue("the server's certificate has only a common name")
    } else if error.contains("not valid for name") || error.contains("NotValidForName") {
        (
            "the server's certificate is for another host",
            Remedy::AddressMapping,
            "connect to a host that the certificate names; if a cluster or sentinel announced \
             this address, translate it with address_mapping",
        )
    } else if error.contains("CertificateRequired") {
        (
            "the server requires a client certificate",
            Remedy::ClientCertificate,
            "supply one with tls_identity",
        )
    } else if error.contains("fatal alert: CertificateExpired") {
        (
            "the client certificate that this program loaded has expired",
            Remedy::RenewCertificate,
            "renew it if necessary, and then restart the program, which never reloads it",
        )
    } else if error.contains("fatal alert") {
        (
            "the server rejected the client",
            Remedy::ClientCertificate,
            "check the client certificate in tls_identity",
        )
    } else if error.contains("UnknownIssuer") || error.contains("BadSignature") {
        (
            "the server's certificate is not signed by a trusted CA",
            Remedy::RootCertificates,
            "to trust a private CA, use tls_roots",
        )
    } else {
        (
            "the server's certificate is invalid",
            Remedy::RootCertificates,
            "check the server's certificate; to trust a private CA, use tls_roots",
        )
    }
}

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

/// The commands with which a call can begin, and which every server but a sentinel has by default.
const UNKNOWN_TO_SENTINELS: [&str; 6] = ["EVAL", "EVALSHA", "GET", "SCAN", "SELECT", "TIME"];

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

/// Classifies an error reply by its code. Many errors share `ERR` or `NOPERM`, and only their text
/// tells them apart.
fn classify_reply(source: &RedisError, address: &str) -> Failure {
    let detail = source.detail().unwrap_or("");
    if let Some(problem) = unknown_command(detail) {
        let message = format!("{address} replied: {problem}");
        let mut error = Error::new(ErrorKind::Unsupported, message);
        let mut words = problem.split(['\'', '`']);
        if words.any(|word| UNKNOWN_TO_SENTINELS.contains(&word)) {
            error = error
                .with_suffix(", so the command may be disabled, or this may be a sentinel")
                .suggesting(
                    Remedy::UnknownCommand,
                    "check the server's rename-command settings; for a sentinel, use sentinel()",
                );
        }
        return Failure::not_applied(error);
    }
    let text = format!("{} {detail}", source.code().unwrap_or("ERR"));
    let mentions = |phrases: &[&str]| phrases.iter().any(|phrase| detail.contains(phrase));
    let error = |kind| Error::new(kind, format!("{address} replied: {}", text.trim()));
    let rejected = |cause, error| Failure {
        cause,
        ..Failure::not_applied(error)
    };
    let turned_away = |error| Failure {
        is_turned_away: true,
        ..rejected(Cause::Disconnected, error)
    };
    let target = || source.redirect_node().unwrap_or_default().0.to_owned();
    let cluster_node = || {
        error(ErrorKind::Unsupported)
            .with_suffix(", so it is a cluster node")
            .suggesting_cluster()
    };
    let migrating = || {
        let error = error(ErrorKind::Unavailable).with_suffix(", so the slot is being migrated");
        rejected(Cause::Migrating, error.with_hint(MIGRATION_HINT))
    };
    // Connections that were opened before the password was set may still work.
    let needs_password = || {
        let message = format!("{address} requires a password, but none was given (NOAUTH)");
        let hint = "put it in the URL, as in redis://:PASSWORD@host, or use credentials_provider";
        turned_away(Error::new(ErrorKind::AccessDenied, message).suggesting(Remedy::Password, hint))
    };
    match code_of(source) {
        "NOSCRIPT" => rejected(Cause::NoScript, error(ErrorKind::Script)),
        "MOVED" => rejected(Cause::Moved(target()), cluster_node()),
        "ASK" => rejected(Cause::Ask(target()), cluster_node()),
        // A cluster client never sends keys from several slots, except in a user's transaction.
        "CROSSSLOT" => Failure::not_applied(cluster_node()),
        "TRYAGAIN" => migrating(),
        "NOAUTH" => needs_password(),
        "WRONGTYPE" => Failure::not_applied(error(ErrorKind::KeyConflict)),
        "OOM" => Failure::not_applied(error(ErrorKind::OutOfMemory)),
        "BUSY" | "LOADING" | "MISCONF" | "CLUSTERDOWN" => {
            Failure::not_applied(error(ErrorKind::Unavailable))
        }
        "NOREPLICAS" => {
            let hint = "check that the replicas are connected, or lower min-replicas-to-write";
            Failure::not_applied(error(ErrorKind::Unavailable).with_hint(hint))
        }
        "QUARANTINE" => {
            let message = format!(
                "{address} may have forgotten locks and is in restart quarantine for {detail}s; \
                 if the servers are new, call `Client::end_quarantine` or run \
                 `leasehold end-quarantine`"
            );
            let hint = "never end the quarantine after a restart: a lost lease may have a holder";
            rejected(
                Cause::Quarantined,
                Error::unavailable(message).with_hint(hint),
            )
        }
        "NORUNID" => {
            let message =
                format!("{address} has no run_id in INFO, so a restart cannot be detected");
            let hint = "Redlock and the restart quarantine need a server that reports a run_id, \
                        such as Redis or Valkey";
            Failure::not_applied(Error::new(ErrorKind::Unsupported, message).with_hint(hint))
        }
        _ if is_from_replica(source) => {
            let hint = "this is a replica; connect to the primary, or use sentinel()";
            rejected(
                Cause::Disconnected,
                error(ErrorKind::Unavailable).suggesting(Remedy::Sentinel, hint),
            )
        }
        _ if mentions(&FORBIDDEN_COMMAND) => {
            let hint = "allow the command in the user's ACL permissions and the server's settings";
            rejected(
                Cause::Forbidden,
                error(ErrorKind::Unsupported).with_hint(hint),
            )
            .with_delivery(Delivery::MaybeApplied)
        }
        "WRONGPASS" | "NOPERM" | "DENIED" => Failure::maybe_applied(error(ErrorKind::AccessDenied)),
        _ if mentions(&["not allowed in cluster mode"]) => Failure::not_applied(cluster_node()),
        // A script deleted a key of a migrating slot and then accessed it again.
        _ if mentions(&["non local key"]) => migrating().with_delivery(Delivery::MaybeApplied),
        // The server closes the connection after this reply.
        _ if mentions(&["max number of clients"]) => turned_away(error(ErrorKind::Unavailable)),
        _ if mentions(&UNAUTHENTICATED) => needs_password(),
        _ if mentions(&["without any password configured"]) => Failure::not_applied(
            error(ErrorKind::AccessDenied)
                .with_hint("the server has no password, so connect without one"),
        ),
        _ if mentions(&["Authentication required", "permissions", "can't access"]) => {
            Failure::maybe_applied(error(ErrorKind::AccessDenied))
        }
        _ if mentions(&["DB index is out of range", "cluster support disabled"]) => {
            Failure::not_applied(error(ErrorKind::InvalidOptions))
        }
        _ if mentions(&["unknown command", "unknown subcommand"]) => {
            Failure::not_applied(error(ErrorKind::Unsupported))
        }
        // A script that fails keeps the effects of its earlier commands.
        _ => Failure::maybe_applied(error(ErrorKind::Script)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kind_of(reply: &str) -> ErrorKind {
        let reply = redis::parse_redis_value(format!("-{reply}\r\n").as_bytes()).unwrap();
        let error = reply.extract_error().unwrap_err();
        classify(&error, "host").error.kind()
    }

    #[test]
    fn word_in_the_text_is_not_mistaken_for_a_code() {
        assert_eq!(kind_of("ERR no such key ROOM"), ErrorKind::Script);
        assert_eq!(kind_of("ERR invalid field: AUTHOR"), ErrorKind::Script);
        assert_eq!(kind_of("OOM no room for AUTHOR"), ErrorKind::OutOfMemory);
    }

    #[test]
    fn unknown_command_is_recognized_with_and_without_arguments() {
        let problem = "unknown command 'TIME'";
        for suffix in ["", ", with args beginning with: 'secret'"] {
            let detail = format!("{problem}{suffix}");
            assert_eq!(unknown_command(&detail), Some(problem));
        }
    }

    #[test]
    fn wrapped_code_is_found() {
        for wrapper in [
            "ERR Error running script (call to f_1): @user_script:2: ",
            "ERR Error running script (call to f_1): @user_script:2: @user_script: 2: -",
            "EXECABORT Transaction discarded because of: ",
        ] {
            let reply = format!("{wrapper}OOM command not allowed");
            assert_eq!(kind_of(&reply), ErrorKind::OutOfMemory, "{reply}");
        }
    }
}
