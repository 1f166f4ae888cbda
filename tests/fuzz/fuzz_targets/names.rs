//! Distinct locks never share a key.
//!
//! The one permitted alias is a client without a namespace that spells out a lock's full name.
#![no_main]

use leasehold::fuzzing::keys;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|pair: [(&str, &str); 2]| {
    let [a, b] = pair.map(|(namespace, name)| keys(namespace, name));
    let may_alias = pair[0] == pair[1] || pair[0].0.is_empty() != pair[1].0.is_empty();
    let are_disjoint = a.iter().all(|key| !b.contains(key));
    assert!(
        are_disjoint || (may_alias && a == b),
        "{pair:?}: {a:?} overlaps {b:?}"
    );
});
