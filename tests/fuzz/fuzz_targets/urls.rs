//! Parsing a URL never panics, and its errors never reveal the password.
#![no_main]

use leasehold::fuzzing::url;
use libfuzzer_sys::fuzz_target;

const PASSWORD: &str = "s3cr3t";

fuzz_target!(|parts: (&str, &str)| {
    url(parts.0);
    let (user, address) = parts;
    if let Some(error) = url(&format!("redis://{user}:{PASSWORD}@{address}")) {
        let message = format!("{error} {error:?}");
        assert!(!message.contains(PASSWORD), "{message}");
    }
});
