//! Turns the errors of redis-rs into a [`Failure`].

use redis::{ErrorKind as RedisKind, RedisError};

use super::error_reply::ErrorReply;
use super::failure::{Cause, Failure};
use crate::error::{Delivery, Error, ErrorKind, KeyProblem, MIGRATION_HINT, Remedy};

/// Classifies the error of a request that was sent to `address`.
#[cold]
pub(super) fn classify(source: &RedisError, address: &str) -> Failure {
    match source.kind() {
        RedisKind::Server(_) | RedisKind::Extension => classify_reply(source, address),
        RedisKind::Parse | RedisKind::UnexpectedReturnType => {
            let message = format!("{address} does not speak the Redis protocol");
            let error = Error::unavailable(message).with_hint("check the port");
            Failure::maybe_applied(error.on_node(address)).with_cause(Cause::Disconnected)
        }
        _ if source.is_timeout() => Failure::timed_out(address, Delivery::MaybeApplied),
        _ if source.is_connection_refusal() => {
            let error = Error::unavailable(format!("{address} refused the connection"));
            Failure::maybe_applied(error.on_node(address))
        }
        _ => Failure::disconnected(address, source),
    }
}

/// The commands with which a call can begin, and which every server but a sentinel has by default.
const UNKNOWN_TO_SENTINELS: [&str; 6] = ["EVAL", "EVALSHA", "GET", "SCAN", "SELECT", "TIME"];

fn classify_reply(source: &RedisError, address: &str) -> Failure {
    use ErrorReply::*;
    let reply = ErrorReply::of(source);
    let target = || source.redirect_node().unwrap_or_default().0.to_owned();
    let cause = match reply {
        NoScript => Cause::NoScript,
        Moved => Cause::Moved(target()),
        Ask => Cause::Ask(target()),
        Migrating | MigratingInScript => Cause::Migrating,
        Quarantined => Cause::Quarantined,
        ForbiddenCommand => Cause::Forbidden,
        NeedsPassword | TooManyClients | Replica => Cause::Disconnected,
        _ => Cause::Other,
    };
    Failure {
        error: explain_reply(reply, source, address).on_node(address),
        delivery: reply.delivery(),
        cause,
        // Connections that were opened before the password was set, or the limit was reached, may
        // still work.
        is_turned_away: matches!(reply, NeedsPassword | TooManyClients),
    }
}

/// Returns what to tell the user about `reply`.
fn explain_reply(reply: ErrorReply<'_>, source: &RedisError, address: &str) -> Error {
    use ErrorReply::*;
    let detail = source.detail().unwrap_or("");
    let text = format!("{} {detail}", source.code().unwrap_or("ERR"));
    let error = |kind| Error::new(kind, format!("{address} replied: {}", text.trim()));
    match reply {
        UnknownCommand(problem) => explain_unknown_command(problem, address),
        Unsupported => error(ErrorKind::Unsupported),
        NoScript | Unrecognized => error(ErrorKind::Script),
        Moved | Ask | ClusterNode => error(ErrorKind::Unsupported)
            .with_suffix(", so it is a cluster node")
            .suggesting_cluster(),
        Migrating | MigratingInScript => error(ErrorKind::Unavailable)
            .with_suffix(", so the slot is being migrated")
            .with_hint(MIGRATION_HINT),
        NeedsPassword => {
            let message = format!("{address} requires a password, but none was given (NOAUTH)");
            let hint = "add :PASSWORD@ before the host in the URL, or use credentials_provider";
            Error::new(ErrorKind::AccessDenied, message).suggesting(Remedy::Password, hint)
        }
        HasNoPassword => error(ErrorKind::AccessDenied)
            .with_hint("the server has no password, so connect without one"),
        AccessDenied => error(ErrorKind::AccessDenied),
        DeniedKey => error(ErrorKind::AccessDenied).with_key_problem(KeyProblem::Denied),
        ForbiddenCommand => error(ErrorKind::Unsupported)
            .with_hint("allow the command in the user's ACL permissions and the server's settings"),
        WrongType => error(ErrorKind::KeyConflict).with_key_problem(KeyProblem::WrongType),
        OutOfMemory => error(ErrorKind::OutOfMemory),
        NotReady | TooManyClients | TryAgain => error(ErrorKind::Unavailable),
        TooFewReplicas => error(ErrorKind::Unavailable)
            .with_hint("check that the replicas are connected, or lower min-replicas-to-write"),
        Replica => {
            let hint = "this is a replica; connect to the primary, or use sentinel(); if the \
                        sentinels name this replica, they have yet to notice a plain FAILOVER, so \
                        wait, and use SENTINEL FAILOVER next time";
            error(ErrorKind::Unavailable).suggesting(Remedy::Sentinel, hint)
        }
        WrongSettings => error(ErrorKind::InvalidOptions),
        Quarantined => {
            let message = format!(
                "{address} may have forgotten locks and is in restart quarantine for {detail}s; \
                 if all the servers are new, call `Client::end_quarantine` or run \
                 `leasehold end-quarantine`"
            );
            let hint = "never end the quarantine after a restart: a lost lease may have a holder";
            Error::unavailable(message).with_hint(hint)
        }
        NoRunId => {
            let message =
                format!("{address} has no run_id in INFO, so a restart cannot be detected");
            let hint = "Redlock and the restart quarantine need a server that reports a run_id, \
                        such as Redis or Valkey";
            Error::new(ErrorKind::Unsupported, message).with_hint(hint)
        }
    }
}

fn explain_unknown_command(problem: &str, address: &str) -> Error {
    let error = Error::new(
        ErrorKind::Unsupported,
        format!("{address} replied: {problem}"),
    );
    let mut words = problem.split(['\'', '`']);
    if !words.any(|word| UNKNOWN_TO_SENTINELS.contains(&word)) {
        return error;
    }
    let hint = "check the server's rename-command settings; for a sentinel, use sentinel()";
    error
        .with_suffix(", so the command may be disabled, or this may be a sentinel")
        .suggesting(Remedy::UnknownCommand, hint)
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
