//! Promise: the server's clock decides on the server, and the boot clock in the client. The wall clock is only shown to people.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use test_support::prelude::*;

fn sources(folder: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        match path.is_dir() {
            true => sources(&path, found),
            false => found.push(path),
        }
    }
}

#[test]
fn only_the_doctor_and_schedules_read_the_wall_clock() {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("../src");
    let mut files = Vec::new();
    sources(&src, &mut files);
    let readers = files.into_iter().filter(|file| {
        let text = fs::read_to_string(file)
            .unwrap()
            .replace(char::is_whitespace, "");
        text.contains("SystemTime::now") || text.contains("UNIX_EPOCH.elapsed")
    });
    let mut readers: Vec<_> = readers
        .map(|file| file.strip_prefix(&src).unwrap().to_owned())
        .collect();
    readers.sort();
    assert_eq!(
        readers,
        [
            "admin/doctor.rs",
            "bin/leasehold/run.rs",
            "bin/leasehold/schedule.rs",
            "schedule.rs"
        ]
        .map(Path::new)
    );
}

#[test]
fn fencing_token_is_the_servers_time_in_microseconds() {
    let bench = ProxiedServer::start();
    let mut raw = bench.connection();
    let mut now = || {
        let (seconds, micros): (u64, u64) = redis::cmd("TIME").query(&mut raw).unwrap();
        seconds * 1_000_000 + micros
    };
    let mutex = bench.client_with_ttl(secs(30)).mutex("m");
    let before = now();
    let guard = mutex.lock().unwrap();
    let token = guard.fencing_token().get();
    assert!(before < token && token < now());
    let since = mutex.inspect().unwrap().holders[0].since;
    assert_eq!(since, SystemTime::UNIX_EPOCH + Duration::from_micros(token));
}
