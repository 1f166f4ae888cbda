//! How Redis Cluster assigns keys to its hash slots.

use std::ops::Range;

pub(crate) fn slot_of(key: impl AsRef<[u8]>) -> u16 {
    let key = key.as_ref();
    let hashed = tag_range(key).map_or(key, |range| &key[range]);
    crc16::State::<crc16::XMODEM>::calculate(hashed) % 16_384
}

/// Returns the cluster hash tag: the nonempty text between the first `{` and the next `}`.
pub(crate) fn hash_tag(key: &str) -> Option<&str> {
    tag_range(key.as_bytes()).map(|range| &key[range])
}

/// Returns a hash tag that selects the slot of `key`.
pub(crate) fn tag_for(key: &[u8]) -> String {
    let hashed = tag_range(key).map_or(key, |range| &key[range]);
    if let Ok(tag) = str::from_utf8(hashed)
        && !tag.is_empty()
        && !tag.contains('}')
    {
        return tag.to_owned();
    }
    // That part cannot stand between braces, so this tries about 16,000 numbers instead.
    let slot = slot_of(key);
    let mut tags = (0..u32::MAX).map(|number| number.to_string());
    let tag = tags.find(|tag| slot_of(tag) == slot);
    tag.expect("some number hashes to each slot")
}

fn tag_range(key: &[u8]) -> Option<Range<usize>> {
    let start = key.iter().position(|&byte| byte == b'{')? + 1;
    let len = key[start..].iter().position(|&byte| byte == b'}')?;
    (len > 0).then_some(start..start + len)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_match_cluster_keyslot() {
        assert_eq!(slot_of("somekey"), 11_058);
        assert_eq!(slot_of("foo{hash_tag}"), 2515);
        assert_eq!(slot_of(b"\xff{hash_tag}\xfe"), 2515);
    }

    #[test]
    fn every_slot_has_a_numeric_tag() {
        let mut has_tag = [false; 16_384];
        for number in 0..200_000 {
            has_tag[usize::from(slot_of(number.to_string()))] = true;
        }
        assert!(!has_tag.contains(&false));
    }

    #[test]
    fn tag_selects_the_slot_of_any_key() {
        for key in [&b"a"[..], b"x{a}y", b"", b"a}b", b"{}a", b"a{b", b"\xff"] {
            assert_eq!(slot_of(format!("n:{{{}}}", tag_for(key))), slot_of(key));
        }
    }
}
