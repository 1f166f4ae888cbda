//! Removes the secrets that URLs and connection strings carry from the text of an error.

/// What follows a scheme: as it is, in JSON, and in JSON that has been quoted again.
const SEPARATORS: [&str; 3] = ["://", r":\/\/", r":\\/\\/"];
/// The schemes of HTTP requests, which may have a prefix such as `git+`.
const HTTP_SCHEMES: [&str; 4] = ["http", "https", "ws", "wss"];
/// What begins a query, a fragment, or the properties of a JDBC URL.
const PARAMETERS: [char; 3] = ['?', '#', ';'];
/// What ends the credentials, host and port of a URL, or the quotation that contains them.
const AFTER_AUTHORITY: [char; 10] = ['/', '\\', '?', '#', ';', '"', '\'', '`', '<', '>'];
/// What a message puts behind a URL, as in `failed to fetch (URL): timed out`.
const CLOSING_PUNCTUATION: [char; 12] =
    [')', ']', '}', '>', '"', '\'', '`', ',', '.', ':', ';', '\\'];
/// Marks each place where something was removed.
const CUT: char = '…';

/// How the name of a secret setting ends, as in `PGPASSWORD`, `Pwd` or `AccountKey`.
const SECRET_NAMES: [&str; 12] = [
    "password",
    "passwd",
    "passphrase",
    "_pass",
    "pwd",
    "secret",
    "token",
    "secretkey",
    "privatekey",
    "apikey",
    "accesskey",
    "accountkey",
];
/// What begins a value that can contain whitespace.
const QUOTES: [char; 4] = ['\'', '"', '{', '\\'];

/// Removes the secrets from the settings and the URLs in `text`.
pub(crate) fn redact(text: &str) -> String {
    redact_urls(&redact_settings(text))
}

/// Removes the value of each secret setting, as in `host=db password=SECRET`.
///
/// Each driver has its own rules for quoting, and one that separates settings with `;` needs no
/// quotes for a space. Unless a value clearly ends at whitespace, the rest of the text is removed.
fn redact_settings(text: &str) -> String {
    let mut redacted = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('=') {
        redacted += before;
        redacted.push('=');
        rest = after;
        if !names_a_secret(before) {
            continue;
        }
        let after = after.trim_start();
        let mut value = after.split(char::is_whitespace).next().unwrap_or("");
        let escapes_whitespace = value.ends_with('\\');
        let word = redacted.rsplit(char::is_whitespace).next().unwrap_or("");
        if word.contains("://") && !value.starts_with(QUOTES) {
            value = value.trim_end_matches(CLOSING_PUNCTUATION);
        }
        let tail = &after[value.len()..];
        let precedes_setting = after.split(';').skip(1).any(|next| next.contains('='));
        let has_semicolons = before.contains(';') || precedes_setting;
        // The value may end with the name of another secret, as in `token=a,pwd = SECRET`.
        let precedes_value = value.ends_with('=') || tail.trim_start().starts_with('=');
        let opens_secret = precedes_value && names_a_secret(value.trim_end_matches('='));
        let unquoted = value.strip_prefix('"').and_then(|it| it.strip_suffix('"'));
        let is_open = unquoted
            .filter(|it| !it.is_empty())
            .unwrap_or(value)
            .contains(QUOTES);
        let may_continue = is_open || escapes_whitespace || has_semicolons || opens_secret;
        rest = if may_continue { "" } else { tail };
        redacted.push(CUT);
    }
    redacted + rest
}

/// Whether `text` ends with the name of a secret, in any case and with or without underscores.
fn names_a_secret(text: &str) -> bool {
    let text = text.trim_end().to_ascii_lowercase();
    let joined = text.replace(['_', '-'], "");
    let is_named = |name: &&str| text.ends_with(name) || joined.ends_with(name);
    SECRET_NAMES.iter().any(is_named)
}

/// Removes the credentials and the parameters of every URL in `text`. An HTTP URL also loses its
/// path, which is where a webhook has its secret.
///
/// A URL in a message has no clear end and may be malformed, which is often why it failed. If in
/// doubt, this removes too much, though never anything beyond the next whitespace.
fn redact_urls(text: &str) -> String {
    let mut redacted = String::new();
    for piece in text.split_inclusive(char::is_whitespace) {
        let word = piece.trim_end().trim_end_matches(CLOSING_PUNCTUATION);
        redacted += &redact_word(word);
        redacted += &piece[word.len()..];
    }
    redacted
}

/// `word` may have several URLs, such as a list of servers.
fn redact_word(word: &str) -> String {
    let (before, mut rest) = split_at_separator(word);
    let mut redacted = before.to_owned();
    while let Some((separator, after)) = rest {
        let is_http = ends_with_http_scheme(&redacted);
        redacted += separator;
        let url;
        (url, rest) = split_at_separator(after);
        // After each cut below, any further URL may be part of the secret, so the word ends there.
        let Some((has_credentials, host, tail)) = split_url(url) else {
            redacted.push(CUT);
            break;
        };
        if has_credentials {
            redacted.extend([CUT, '@']);
        }
        redacted += host;
        if is_http && !matches!(tail, "" | "/") {
            redacted.extend(['/', CUT]);
            break;
        }
        if let Some(start) = tail.find(PARAMETERS) {
            redacted += &tail[..=start];
            redacted.push(CUT);
            break;
        }
        redacted += tail;
    }
    redacted
}

/// Returns the text before the first separator, and that separator with the text after it.
fn split_at_separator(text: &str) -> (&str, Option<(&str, &str)>) {
    for (start, _) in text.match_indices(':') {
        for separator in SEPARATORS {
            if let Some(after) = text[start..].strip_prefix(separator) {
                return (&text[..start], Some((separator, after)));
            }
        }
    }
    (text, None)
}

fn ends_with_http_scheme(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    HTTP_SCHEMES.iter().any(|scheme| text.ends_with(scheme))
}

/// Splits what follows a scheme into whether it has credentials, its host and port, and the rest.
/// Returns `None` if the host is uncertain.
///
/// A password may contain any character unescaped, so `a/b@c` is either a path on the host `a`, or
/// a password for the host `c`. Keeping `a` could reveal a secret, and `c` could invent a host.
fn split_url(url: &str) -> Option<(bool, &str, &str)> {
    if url.starts_with('/') {
        return Some((false, "", url));
    }
    let (authority, tail) = url.split_at(url.find(AFTER_AUTHORITY).unwrap_or(url.len()));
    let (credentials, host) = authority.rsplit_once('@').unwrap_or(("", authority));
    // In `a.example,ops@b.example`, the `@` belongs to the next item of a list.
    let user = credentials.split(':').next().unwrap_or_default();
    if tail.contains('@') || user.contains([',', ')', ']', '|']) {
        return None;
    }
    // A port that is not a number is the start of a password, whose rest has been split off.
    if !host.split(',').all(has_numeric_port) {
        return None;
    }
    Some((!credentials.is_empty(), host, tail))
}

/// Also returns `true` if `host` has no port.
fn has_numeric_port(host: &str) -> bool {
    let mut after_address = host;
    if host.starts_with('[') {
        after_address = host.split_once(']').unwrap_or_default().1;
    }
    let (_, port) = after_address.split_once(':').unwrap_or_default();
    port.bytes().all(|byte| byte.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A batch redacts an error before it logs it, and again when it stores it.
    #[track_caller]
    fn assert_redacts(table: &[(&str, &str)]) {
        for (text, expected) in table {
            assert_eq!(redact(text), *expected);
            assert_eq!(redact(expected), *expected);
        }
    }

    #[test]
    fn errors_of_common_clients_lose_their_secrets() {
        assert_redacts(&[
            (
                "error sending request for url (https://hooks.slack.com/services/T0/B0/SECRET)",
                "error sending request for url (https://hooks.slack.com/…)",
            ),
            (
                r#"Post "https://api.telegram.org/bot1:SECRET/sendMessage": EOF"#,
                r#"Post "https://api.telegram.org/…": EOF"#,
            ),
            (
                "403 Client Error: Forbidden for url: https://b.s3.amazonaws.com/k?Signature=SECRET",
                "403 Client Error: Forbidden for url: https://b.s3.amazonaws.com/…",
            ),
            (
                "fatal: unable to access 'https://bot:SECRET@github.com/a/b.git/': 403",
                "fatal: unable to access 'https://…@github.com/…': 403",
            ),
            (
                "No suitable driver found for jdbc:sqlserver://db:1433;user=sa;password=SECRET",
                "No suitable driver found for jdbc:sqlserver://db:1433;…",
            ),
            (
                r#"{"url":"https:\/\/bot:SECRET@host\/SECRET"}"#,
                r#"{"url":"https:\/\/…@host/…"}"#,
            ),
            (
                r#"Body("{\"url\":\"https:\\/\\/host\\/SECRET\"}")"#,
                r#"Body("{\"url\":\"https:\\/\\/host/…\"}")"#,
            ),
            (
                "invalid dsn: postgres://app:SECRET@db:5432/shop?sslpassword=SECRET",
                "invalid dsn: postgres://…@db:5432/shop?…",
            ),
            (
                "mongodb://app:SECRET@a:27017,b:27017/shop: no primary",
                "mongodb://…@a:27017,b:27017/shop: no primary",
            ),
            (
                "WebSocket connection to 'wss://node.example.com/v3/SECRET' failed",
                "WebSocket connection to 'wss://node.example.com/…' failed",
            ),
        ]);
    }

    #[test]
    fn connection_strings_lose_their_secrets() {
        assert_redacts(&[
            (
                "host=db user=app password=SECRET dbname=shop: refused",
                "host=db user=app password=… dbname=shop: refused",
            ),
            ("password = SE=CRET port=1", "password =… port=1"),
            (r"password='it\'s SECRET' port=1", "password=…"),
            (r"password=two\ SECRET port=1", "password=…"),
            (r#"dsn password=\"a SECRET\" failed"#, "dsn password=…"),
            ("Server=db;Pwd={a; SECRET} failed", "Server=db;Pwd=…"),
            ("Uid=sa;Password=a SECRET", "Uid=sa;Password=…"),
            ("Pwd=x;Passphrase='a SECRET'", "Pwd=…"),
            ("mssql://db;password={a SECRET}", "mssql://db;…"),
            ("PGPASSWORD=SECRET psql failed", "PGPASSWORD=… psql failed"),
            (
                r#"PGPASSWORD="SECRET" "pg_dump" failed: disk full"#,
                r#"PGPASSWORD=… "pg_dump" failed: disk full"#,
            ),
            (r#"password="a"" SECRET" port=1"#, "password=…"),
            ("SECRET_KEY=a DB_PASS=b", "SECRET_KEY=… DB_PASS=…"),
            ("Password=a SECRET; Uid=sa", "Password=…"),
            ("pwd=SECRET refused; retry", "pwd=… refused; retry"),
            ("s3://db;password=SE@CRET x", "s3://db;…"),
            ("mssql://db;password=a SECRET", "mssql://db;…"),
            (
                "(redis://db,password=SECRET): EOF",
                "(redis://db,password=…): EOF",
            ),
            (
                r#"{"a":"pg://db/app","b":"pwd=SECRET"}"#,
                r#"{"a":"pg://db/app","b":"pwd=…"}"#,
            ),
            (r"pg://db,password=two\ SECRET", "pg://db,password=…"),
            ("pg://db?token=a,pwd=' SECRET'", "pg://db?…"),
            ("token=a,pwd= SECRET", "token=…"),
            ("token=a,pwd = SECRET", "token=…"),
            ("(pg://db?token=YQ==): EOF", "(pg://db?…): EOF"),
            ("key=orders/7 retries=3", "key=orders/7 retries=3"),
        ]);
    }

    #[test]
    fn each_cut_is_marked() {
        assert_redacts(&[
            ("https://secret@host", "https://…@host"),
            ("HTTPS://host/secret", "HTTPS://host/…"),
            ("git+https://host#secret", "git+https://host/…"),
            ("redis://:secret@[::1]:6379/0", "redis://…@[::1]:6379/0"),
            ("pg://me@corp:se@cret@host/db", "pg://…@host/db"),
            ("s3://bucket/é#secret", "s3://bucket/é#…"),
            ("unix:///socket?pass=se@cret", "unix:///socket?…"),
            ("http://a/?next=http://b/&key=secret", "http://a/…"),
            (
                "redis://:secret@a,redis://:secret@b",
                "redis://…@a,redis://…@b",
            ),
            ("a://b?secret\r\n\tc://secret@d ", "a://b?…\r\n\tc://…@d "),
        ]);
    }

    #[test]
    fn uncertain_host_is_not_kept() {
        for url in [
            "cdn.example.com/logo@2x.png",
            "registry.npmjs.org/@scope/name",
            "example.com,ops@example.org",
            r#"host:80","user":"a@b"#,
            "id:123/secret@bucket",
            "se/cret@host",
            "bot:p@ss?word@host",
            "bot:sec://ret@host",
            "bot:secret",
            "host:80/?to=a@b&key=secret",
        ] {
            for scheme in ["https", "s3"] {
                let text = format!("({scheme}://{url}): 503");
                assert_redacts(&[(&text, &format!("({scheme}://…): 503"))]);
            }
        }
    }

    #[test]
    fn other_text_is_kept() {
        for text in [
            "",
            "why? ask ops@example.com about #7",
            "GET https://example.com/ failed: is it up?",
            "http://[::1]:4873 http://[::1]",
            "s3://bucket/date=2026-03-01/a.csv",
            "file:///srv/a@b ://",
        ] {
            assert_eq!(redact(text), text);
        }
    }
}
