//! The glob patterns of Redis, which match bytes and give no meaning to `/` or to braces.

/// Whether `pattern` matches all of `name`, as it would in `SCAN`.
pub(super) fn matches(pattern: &str, name: &str) -> bool {
    let mut pattern = pattern.as_bytes();
    let mut name = name.as_bytes();
    // Where to continue if the latest `*` has to take one more byte.
    let mut retry = None;
    while let [byte, rest @ ..] = name {
        if let [b'*', after_star @ ..] = pattern {
            retry = Some((pattern, rest));
            pattern = after_star;
        } else if let Some(remaining) = match_byte(pattern, *byte) {
            pattern = remaining;
            name = rest;
        } else if let Some(position) = retry {
            (pattern, name) = position;
        } else {
            return false;
        }
    }
    pattern.iter().all(|&byte| byte == b'*')
}

/// Returns the rest of `pattern`, if its first element matches `byte`.
fn match_byte(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    let (is_match, rest) = match pattern {
        [] => return None,
        [b'?', rest @ ..] => (true, rest),
        [b'[', b'^', class @ ..] => {
            let (is_member, rest) = match_class(class, byte);
            (!is_member, rest)
        }
        [b'[', class @ ..] => match_class(class, byte),
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => (*literal == byte, rest),
    };
    is_match.then_some(rest)
}

/// Returns whether `class` contains `byte`, and what follows its closing bracket.
fn match_class(mut class: &[u8], byte: u8) -> (bool, &[u8]) {
    let mut is_member = false;
    loop {
        let (from, to, rest) = match class {
            [] => return (is_member, class),
            [b']', rest @ ..] => return (is_member, rest),
            [b'\\', literal, rest @ ..] => (literal, literal, rest),
            [from, b'-', to, rest @ ..] => (from.min(to), from.max(to), rest),
            [literal, rest @ ..] => (literal, literal, rest),
        };
        is_member |= (*from..=*to).contains(&byte);
        class = rest;
    }
}
