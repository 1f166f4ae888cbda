//! Parses Redis URLs. Errors never quote a URL, because it may contain a password.
//!
//! redis-rs ignores the parts of a URL that it does not know. Other clients honor them, so two
//! programs with the same URL could lock in different databases. Here, a part that could select
//! the server, the database, the credentials or TLS either takes effect or is rejected.
//!
//! Clients have hundreds of query parameters that tune their connections, but few words for those
//! four things. A parameter is therefore ignored unless its name contains one of these words.

use redis::{ConnectionAddr, ConnectionInfo, IntoConnectionInfo};

use crate::error::{Error, ErrorKind, Remedy, Result};
use crate::util::text::trim;

const NOT_A_URL: &str = "this is not a Redis URL";

/// As in `defaultDatabase`, `auth[]` or `sentinelMasterId`. `db` counts only at either end of a
/// name, because of `readBufferSize`.
const TARGET_WORDS: &str = "addr auth cluster cred database host index master pass path port pwd select sentinel service \
     token user";

/// As in `ssl_ca_certs`, `skip_verify` or `scheme=tls`.
const TLS_WORDS: &str = "cert scheme secure ssl tls verif";

/// The values with which a TLS parameter asks for what `rediss://` does anyway.
const TLS_DEFAULTS: [(&str, &str); 4] = [
    ("skip_verify", "false"),
    ("ssl_cert_reqs", "cert_required"),
    ("ssl_cert_reqs", "required"),
    ("ssl_check_hostname", "true"),
];

pub(crate) fn parse(text: &str) -> Result<ConnectionInfo> {
    // An unescaped `#` or `?` would cause part of the password to be logged as the address.
    let splits_password = |(_, rest): (_, &str)| rest.contains('@');
    if text.split_once(['#', '?']).is_some_and(splits_password) {
        return Err(invalid_url(NOT_A_URL));
    }
    let mut url = redis::parse_redis_url(trim(text)).ok_or_else(|| invalid_url(NOT_A_URL))?;
    let is_tls = matches!(url.scheme(), "rediss" | "valkeys");
    if is_tls && !cfg!(feature = "tls-no-provider") {
        let message = "the URL requires TLS, but the Cargo feature `tls` is disabled";
        return Err(Error::new(ErrorKind::Unsupported, message));
    }
    let insecure = is_tls && url.fragment() == Some("insecure");
    if url.fragment().is_some() && !insecure {
        return Err(invalid_url("the URL has a fragment, which has no effect"));
    }
    // redis-rs parses `rediss://` only with one of its own TLS features, and enabling one would
    // change how the program's other Redis clients connect. It therefore gets a plain URL, and we
    // add TLS to the address that it returns.
    if is_tls {
        url.set_scheme("redis")
            .map_err(|()| invalid_url(NOT_A_URL))?;
    }
    let mut info = url.clone().into_connection_info().map_err(|error| {
        // The details after the separator may quote the URL.
        let reason = error.to_string();
        invalid_url(reason.split(" - ").next().unwrap_or(NOT_A_URL))
    })?;
    if is_tls {
        let ConnectionAddr::Tcp(host, port) = info.addr().clone() else {
            return Err(invalid_url(NOT_A_URL));
        };
        info = info.set_addr(ConnectionAddr::TcpTls {
            host,
            port,
            insecure,
            tls_params: None,
        });
    }

    let mut settings = info.redis_settings().clone();
    let mut db = None;
    let mut username = None;
    let mut password = None;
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
            "db" => {
                let number = value.parse().map_err(|_| invalid_db())?;
                set("database", &mut db, number)?;
            }
            "user" | "username" => set("username", &mut username, value.into_owned())?,
            "pass" | "password" => set("password", &mut password, value.into_owned())?,
            _ => check_ignorable(&name.to_lowercase(), &value.to_lowercase(), is_tls)?,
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

/// Errors omit the parameter's name, which may be the rest of a password that contains `&`.
fn check_ignorable(name: &str, value: &str, is_tls: bool) -> Result<()> {
    let find = |words: &'static str| words.split(' ').find(|word| name.contains(word));
    let target_word = if let Some(word) = find(TARGET_WORDS) {
        Some(word)
    } else if name.starts_with("db") || name.ends_with("db") {
        Some("db")
    } else if value.contains('=') {
        // Some clients separate parameters with `;`, so a value with `=` may hide any of them.
        Some("=")
    } else {
        None
    };
    let repeats_scheme = matches!(name, "ssl" | "tls") && value == is_tls.to_string();
    if repeats_scheme || (is_tls && TLS_DEFAULTS.contains(&(name, value))) {
        Ok(())
    } else if find(TLS_WORDS).is_some() {
        let error = Error::invalid("TLS cannot be configured through the URL's query parameters");
        let hint = "use rediss://, with tls_roots, tls_identity or tls_insecure if necessary";
        Err(error.suggesting(Remedy::TlsOptions, hint))
    } else if let Some(word) = target_word {
        let message = format!("the URL has an unknown query parameter that contains {word:?}");
        let hint = "use db, username or password, or remove it; in a password, encode & as %26";
        Err(Error::invalid(message).with_hint(hint))
    } else {
        Ok(())
    }
}

pub(crate) fn invalid_url(message: &str) -> Error {
    Error::invalid(message).with_hint(
        "use redis[s]://[user:password@]host[:port][/db] or redis+unix:///path/to/socket; \
         in a password, encode / as %2F, # as %23, ? as %3F, @ as %40 and a comma as %2C",
    )
}
