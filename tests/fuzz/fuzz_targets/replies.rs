//! Decoding a server reply never panics.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| leasehold::fuzzing::reply(bytes));
