//! Prints what the library logs.

use log::{Level, LevelFilter, Log, Metadata, Record};

use super::stderr;

/// Prints everything if `is_verbose`, and otherwise only the warnings about replicas.
pub(crate) fn install(is_verbose: bool) {
    if is_verbose {
        env_logger::Builder::new()
            .parse_filters("leasehold=trace")
            .target(env_logger::Target::Pipe(Box::new(stderr::Writer)))
            .init();
    } else if log::set_logger(&ReplicaWarnings).is_ok() {
        log::set_max_level(LevelFilter::Warn);
    }
}

/// The CLI has its own words for every other warning, but cannot see why a call that succeeds has
/// paused, or that it is unprotected.
struct ReplicaWarnings;

impl Log for ReplicaWarnings {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.level() <= Level::Warn && metadata.target() == "leasehold"
    }

    fn log(&self, record: &Record<'_>) {
        let topic = record.key_values().get("topic".into());
        if topic.is_some_and(|topic| topic.to_borrowed_str() == Some("replicas")) {
            let message = record.args().to_string();
            stderr::report(&message.replace("min_replicas(0)", "--min-replicas 0"));
        }
    }

    fn flush(&self) {}
}
