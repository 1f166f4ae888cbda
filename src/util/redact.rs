//! Removes the secrets that URLs carry from the text of an error.

const AFTER_SCHEME: &str = "://";
const QUERY_OR_FRAGMENT: [char; 2] = ['?', '#'];
/// What a message puts behind a URL, as in `failed to fetch (URL): timed out`.
const CLOSING_PUNCTUATION: [char; 11] = [')', ']', '}', '>', '"', '\'', '`', ',', '.', ':', ';'];

/// Removes the credentials, the query and the fragment of every URL in `text`.
///
/// A URL in a message has no clear end and may be malformed, which is often why it failed. If in
/// doubt, this removes too much, though never anything beyond the next whitespace.
pub(crate) fn redact_urls(text: &str) -> String {
    let mut redacted = String::new();
    for piece in text.split_inclusive(char::is_whitespace) {
        let word = piece.trim_end();
        redacted += &redact_word(word);
        redacted += &piece[word.len()..];
    }
    redacted
}

/// `word` may have several URLs, such as a list of servers.
fn redact_word(word: &str) -> String {
    let mut parts = word.split(AFTER_SCHEME);
    let mut redacted = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        redacted += AFTER_SCHEME;
        let address = without_credentials(part);
        if let Some((before_query, _)) = address.split_once(QUERY_OR_FRAGMENT) {
            // Any further URL is part of this query.
            let punctuation = &word[word.trim_end_matches(CLOSING_PUNCTUATION).len()..];
            return redacted + before_query + punctuation;
        }
        redacted += address;
    }
    redacted
}

/// `url` begins after its scheme.
fn without_credentials(url: &str) -> &str {
    let Some(first_at) = url.find('@') else {
        return url;
    };
    let authority = url.split(['/', '?', '#']).next().unwrap_or_default();
    // If the authority ends in something other than a port, a password contains one of the
    // delimiters above. Otherwise, an `@` after them belongs to the path or the query.
    let is_cut_short = authority.rsplit_once(':').is_some_and(|(_, port)| {
        let is_port = port.parse::<u16>().is_ok();
        let is_ipv6 = port.ends_with(']');
        !is_port && !is_ipv6
    });
    if first_at >= authority.len() && !is_cut_short {
        return url;
    }
    // A password may contain `@` too.
    let rest = &url[first_at..];
    let before_query = rest.split(QUERY_OR_FRAGMENT).next().unwrap_or_default();
    let last_at = before_query.rfind('@').unwrap_or_default();
    &rest[last_at + 1..]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_and_query_are_removed() {
        for (text, expected) in [
            ("https://bot:secret@host/v1?key=secret", "https://host/v1"),
            ("https://secret@host", "https://host"),
            ("redis://:secret@[::1]:6379/0", "redis://[::1]:6379/0"),
            ("https://host/#token=secret", "https://host/"),
            ("s3://id:se/cr?e#t@bucket/é?secret", "s3://bucket/é"),
            ("pg://bot:sec@r/et@host/db", "pg://host/db"),
            ("http://host:80/?to=a@b&key=secret", "http://host:80/"),
            ("http://a:secret@host?to=a@b&key=secret", "http://host"),
            ("http://a/?next=http://b/&key=secret", "http://a/"),
            ("redis://:secret@a,redis://:secret@b", "redis://a,redis://b"),
            ("for (http://a?secret): 503", "for (http://a): 503"),
            ("a://b?secret\r\n\tc://secret@d ", "a://b\r\n\tc://d "),
        ] {
            assert_eq!(redact_urls(text), expected);
        }
    }

    #[test]
    fn other_text_is_kept() {
        for text in [
            "",
            "why? ask ops@example.com about #7",
            "GET https://example.com/v1 failed: is it up?",
            "http://localhost:4873/@scope/package",
            "http://[::1]/users/a@b",
            "file:///srv/a@b ://",
        ] {
            assert_eq!(redact_urls(text), text);
        }
    }
}
