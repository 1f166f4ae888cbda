//! Parsing CLI arguments never panics.
#![no_main]
#![allow(dead_code, unreachable_pub)]

#[path = "../../../src/bin/leasehold/args/mod.rs"]
mod args;
#[path = "../../../src/bin/leasehold/connection.rs"]
mod connection;
#[path = "../../../src/bin/leasehold/failure.rs"]
mod failure;
#[path = "../../../src/bin/leasehold/locks/mod.rs"]
mod locks;
#[path = "../../../src/bin/leasehold/schedule/mod.rs"]
mod schedule;

use clap::FromArgMatches;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|arguments: Vec<&str>| {
    let argv = ["leasehold"].into_iter().chain(arguments);
    let matches = args::help::parser().try_get_matches_from(argv);
    let parsed = matches.and_then(|matches| args::Args::from_arg_matches(&matches));
    let Ok(args::Args { connection, .. }) = parsed else {
        return;
    };
    // Reading an arbitrary file could block.
    let files = [
        &connection.password_file,
        &connection.cacert,
        &connection.cert,
    ];
    if files.iter().all(|file| file.is_none()) {
        drop(connection.builder());
    }
});
