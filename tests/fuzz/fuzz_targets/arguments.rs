//! Parsing CLI arguments never panics.
#![no_main]
#![allow(dead_code, unreachable_pub)]

#[path = "../../../src/bin/leasehold/args.rs"]
mod args;
#[path = "../../../src/bin/leasehold/connect.rs"]
mod connect;
#[path = "../../../src/bin/leasehold/cron.rs"]
mod cron;
#[path = "../../../src/bin/leasehold/duration.rs"]
mod duration;
#[path = "../../../src/bin/leasehold/failure.rs"]
mod failure;
#[path = "../../../src/bin/leasehold/history.rs"]
mod history;
#[path = "../../../src/bin/leasehold/info.rs"]
mod info;
#[path = "../../../src/bin/leasehold/list.rs"]
mod list;
#[path = "../../../src/bin/leasehold/pair.rs"]
mod pair;
#[path = "../../../src/bin/leasehold/schedule.rs"]
mod schedule;
#[path = "../../../src/bin/leasehold/term.rs"]
mod term;

use clap::Parser;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|arguments: Vec<&str>| {
    let argv = ["leasehold"].into_iter().chain(arguments);
    let Ok(args::Args { connection, .. }) = args::Args::try_parse_from(argv) else {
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
