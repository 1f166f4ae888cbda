//! `LEASEHOLD_MAP_ADDRESS`: rewrites the addresses that a cluster or sentinel announces.

use std::net::Ipv6Addr;
use std::num::NonZeroU16;

const ANY_HOST: &str = "*";

#[derive(Clone, Debug)]
pub(super) struct Rule {
    from: Address,
    to: Address,
}

#[derive(Clone, Debug)]
struct Address {
    host: String,
    port: Option<u16>,
}

/// Parses comma-separated rules.
pub(super) fn parse_list(text: &str) -> Result<Vec<Rule>, &'static str> {
    text.split(',').map(parse).collect()
}

/// Parses `FROM=TO`.
fn parse(text: &str) -> Result<Rule, &'static str> {
    let (from, to) = text.split_once('=').ok_or("expected FROM=TO")?;
    let from = Address::parse(from.trim())?;
    let to = Address::parse(to.trim())?;
    if to.host == ANY_HOST {
        return Err("* is allowed only in FROM");
    }
    Ok(Rule { from, to })
}

/// Applies the first rule that matches.
pub(super) fn apply(rules: &[Rule], host: &str, port: u16) -> (String, u16) {
    match rules.iter().find(|rule| rule.from.matches(host, port)) {
        Some(Rule { to, .. }) => (to.host.clone(), to.port.unwrap_or(port)),
        None => (host.to_owned(), port),
    }
}

impl Address {
    fn parse(text: &str) -> Result<Self, &'static str> {
        const SYNTAX: &str = "expected HOST or HOST:PORT, with an IPv6 address in brackets";
        let (host, port) = match text.rsplit_once(':') {
            Some((host, port)) if !text.ends_with(']') => {
                let port: NonZeroU16 = port.parse().map_err(|_| SYNTAX)?;
                (host, Some(port.get()))
            }
            _ => (text, None),
        };
        let is_name = !host.is_empty()
            && host
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
        let host = match host.strip_prefix('[').and_then(|ip| ip.strip_suffix(']')) {
            Some(ip) => ip.parse::<Ipv6Addr>().map_err(|_| SYNTAX)?.to_string(),
            None if is_name || host == ANY_HOST => host.to_owned(),
            None => return Err(SYNTAX),
        };
        Ok(Self { host, port })
    }

    fn matches(&self, host: &str, port: u16) -> bool {
        (self.host == ANY_HOST || self.host.eq_ignore_ascii_case(host))
            && self.port.is_none_or(|own| own == port)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_matching_rule_applies() {
        let rules = ["a:1=b:2", "a=c", "[::1]=[::2]:3", "*:1=d"].map(|rule| parse(rule).unwrap());
        assert_eq!(apply(&rules, "a", 1), ("b".into(), 2));
        assert_eq!(apply(&rules, "A", 5), ("c".into(), 5));
        assert_eq!(apply(&rules, "::1", 5), ("::2".into(), 3));
        assert_eq!(apply(&rules, "z", 1), ("d".into(), 1));
        assert_eq!(apply(&rules, "z", 5), ("z".into(), 5));
    }

    #[test]
    fn malformed_rule_is_rejected() {
        for rule in [
            "a", "a=", "=b", "a=*", "a=b:0", "a:x=b", "::1=b", "10.*=b", "a=b=c",
        ] {
            assert!(parse(rule).is_err(), "{rule}");
        }
    }
}
