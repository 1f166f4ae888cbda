//! Parses Redis URLs. Errors never quote a URL, because it may contain a password.
//!
//! redis-rs ignores the parts of a URL that it does not know. Other clients honor them, so two
//! programs with the same URL could lock in different databases. Here, every part either takes
//! effect, is known to be irrelevant to locking, or is rejected.

use redis::{ConnectionAddr, ConnectionInfo, IntoConnectionInfo};

use crate::error::{Error, ErrorKind, Result};

const NOT_A_URL: &str = "this is not a Redis URL such as redis://host:6379/";

/// Query parameters that only tune the connections of another client that shares the URL.
const IGNORED_PARAMETERS: [&str; 13] = [
    "client_name",
    "decode_responses",
    "dial_timeout",
    "health_check_interval",
    "max_connections",
    "pool_size",
    "protocol",
    "read_timeout",
    "retry_on_timeout",
    "socket_connect_timeout",
    "socket_keepalive",
    "socket_timeout",
    "write_timeout",
];

pub(crate) fn parse(text: &str) -> Result<ConnectionInfo> {
    // An unescaped `#` or `?` would cause part of the password to be logged as the address.
    let splits_password = |(_, rest): (_, &str)| rest.contains('@');
    if text.split_once(['#', '?']).is_some_and(splits_password) {
        return Err(invalid_url(NOT_A_URL));
    }
    let url = redis::parse_redis_url(text).ok_or_else(|| invalid_url(NOT_A_URL))?;
    let is_tls = matches!(url.scheme(), "rediss" | "valkeys");
    if is_tls && !cfg!(feature = "tls") {
        let message = "the URL requires TLS, but the Cargo feature `tls` is disabled";
        return Err(Error::new(ErrorKind::Unsupported, message));
    }
    if url.fragment().is_some() && !is_tls {
        return Err(invalid_url("the URL has a fragment, which has no effect"));
    }
    let info = url.clone().into_connection_info().map_err(|error| {
        // The details after the separator may quote the URL.
        let reason = error.to_string();
        invalid_url(reason.split(" - ").next().unwrap_or(NOT_A_URL))
    })?;

    let mut settings = info.redis_settings().clone();
    let (mut db, mut username, mut password) = (None, None, None);
    match info.addr() {
        ConnectionAddr::Tcp(host, _) | ConnectionAddr::TcpTls { host, .. } => {
            // Probably an option such as `password=…`, which must be neither resolved nor printed.
            if host.contains('=') {
                return Err(invalid_url(NOT_A_URL));
            }
            if !url.path().trim_matches('/').is_empty() {
                db = Some(settings.db());
            }
            username = settings.username().map(str::to_owned);
            password = settings.password().map(str::to_owned);
        }
        _ if !url.username().is_empty() || url.password().is_some() => {
            let message =
                "the URL of a Unix socket takes its credentials as ?username=…&password=…";
            return Err(Error::invalid(message));
        }
        _ => {}
    }
    for (name, value) in url.query_pairs() {
        match &*name {
            "db" => set(
                "database",
                &mut db,
                value.parse().map_err(|_| invalid_db())?,
            )?,
            "user" | "username" => set("username", &mut username, value.into_owned())?,
            "pass" | "password" => set("password", &mut password, value.into_owned())?,
            name if IGNORED_PARAMETERS.contains(&name) => {}
            name => return Err(unsupported_parameter(name)),
        }
    }

    if let Some(db) = db {
        if db < 0 {
            return Err(invalid_db());
        }
        settings = settings.set_db(db);
    }
    if let Some(username) = username.filter(|username| !username.is_empty()) {
        settings = settings.set_username(username);
    }
    if let Some(password) = password.filter(|password| !password.is_empty()) {
        settings = settings.set_password(password);
    }
    Ok(info.set_redis_settings(settings))
}

/// Clients disagree on which of two values wins, so a conflict is an error.
fn set<T: PartialEq>(name: &str, setting: &mut Option<T>, value: T) -> Result<()> {
    if setting.as_ref().is_some_and(|earlier| *earlier != value) {
        let message = format!("the URL specifies the {name} twice, with different values");
        return Err(Error::invalid(message));
    }
    *setting = Some(value);
    Ok(())
}

fn invalid_db() -> Error {
    invalid_url("the URL has an invalid database number")
}

/// Omits the parameter's name, which may be the rest of a password that contains `&`.
fn unsupported_parameter(name: &str) -> Error {
    if name.starts_with("ssl") || name.starts_with("tls") {
        return Error::invalid("TLS cannot be configured through the URL's query parameters")
            .suggesting(
                "tls_roots",
                "use rediss://, with tls_roots, tls_identity or tls_insecure if necessary",
            );
    }
    Error::invalid("the URL has a query parameter other than db, username and password")
        .with_hint("remove it; in a password, encode & as %26")
}

pub(crate) fn invalid_url(message: &str) -> Error {
    Error::invalid(message).with_hint(
        "use redis://[user:password@]host[:port][/db] or redis+unix:///path/to/socket; \
         in a password, encode / as %2F, # as %23, ? as %3F, @ as %40 and a comma as %2C",
    )
}
