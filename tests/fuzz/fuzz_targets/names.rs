//! Distinct locks never share a key.
//!
//! A namespace is a literal prefix, so two locks are the same if their full names are.
#![no_main]

use leasehold::fuzzing::keys;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|pair: [(&str, &str); 2]| {
    let [a, b] = pair.map(|(namespace, name)| keys(namespace, name));
    let [first, second] = pair.map(|(namespace, name)| match namespace {
        "" => name.to_owned(),
        _ => format!("{namespace}:{name}"),
    });
    let may_alias = first == second;
    let are_disjoint = a.iter().all(|key| !b.contains(key));
    assert!(
        are_disjoint || (may_alias && a == b),
        "{pair:?}: {a:?} overlaps {b:?}"
    );
});
