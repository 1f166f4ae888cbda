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
///
/// A password may contain any character unescaped, so every `@` may be the end of one.
fn without_credentials(url: &str) -> &str {
    let has_authority = !url.starts_with('/');
    match url.rsplit_once('@').filter(|_| has_authority) {
        // If the `@` belongs to the query instead, the secret may follow it. Keep neither side.
        Some((before, _)) if before.contains(QUERY_OR_FRAGMENT) => "?",
        Some((_, address)) => address,
        None => url,
    }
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
            ("s3://id:se/cret@bucket/é?secret", "s3://bucket/é"),
            ("s3://id:123/secret@bucket", "s3://bucket"),
            ("s3://id:123/secret/@bucket", "s3://bucket"),
            ("https://se/cret@host", "https://host"),
            ("pg://bot:sec@r/et@host/db", "pg://host/db"),
            ("unix:///socket?pass=se@cret", "unix:///socket"),
            ("http://a/?next=http://b/&key=secret", "http://a/"),
            ("redis://:secret@a,redis://:secret@b", "redis://a,redis://b"),
            ("for (http://a?secret): 503", "for (http://a): 503"),
            ("a://b?secret\r\n\tc://secret@d ", "a://b\r\n\tc://d "),
        ] {
            assert_eq!(redact_urls(text), expected);
        }
    }

    #[test]
    fn only_the_scheme_remains_if_a_password_and_a_query_look_alike() {
        for url in [
            "https://bot:p@ss?word@host",
            "https://id:se/cr?e#t@host/é?secret",
            "https://bot:80/?secret@host",
            "https://host:80/?to=a@b&key=secret",
            "https://a:secret@host?to=a@b&next=http://c/secret",
        ] {
            assert_eq!(redact_urls(&format!("({url}): 503")), "(https://): 503");
        }
    }

    #[test]
    fn other_text_is_kept() {
        for text in [
            "",
            "why? ask ops@example.com about #7",
            "GET https://example.com/v1 failed: is it up?",
            "http://[::1]:4873/users/a",
            "file:///srv/a@b ://",
        ] {
            assert_eq!(redact_urls(text), text);
        }
    }
}
