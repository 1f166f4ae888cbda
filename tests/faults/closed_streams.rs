//! A daemon closes its standard streams, and keeps printing.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::fs::MetadataExt;

use leasehold::connection::Credentials;

use crate::faults::util::*;

/// Stdin stays open, because it tells the child when its parent has exited.
const STREAMS: [RawFd; 2] = [libc::STDOUT_FILENO, libc::STDERR_FILENO];

/// Restores stdout and stderr on drop, so that the test can report its result. The message of a
/// panic would be lost until then, so these tests return their failures as errors.
struct SavedStreams([OwnedFd; 2]);

impl SavedStreams {
    fn new() -> io::Result<Self> {
        let stdout = io::stdout().as_fd().try_clone_to_owned()?;
        let stderr = io::stderr().as_fd().try_clone_to_owned()?;
        Ok(Self([stdout, stderr]))
    }
}

impl Drop for SavedStreams {
    fn drop(&mut self) {
        for (saved, stream) in self.0.iter().zip(STREAMS) {
            // SAFETY: This process runs no other test, and nothing else owns these descriptors.
            unsafe { libc::dup2(saved.as_raw_fd(), stream) };
        }
    }
}

fn close_streams() {
    for stream in STREAMS {
        // SAFETY: This process runs no other test, and `std` ignores a closed stream.
        unsafe { libc::close(stream) };
    }
}

fn check_is_null_device(stream: impl AsFd) -> TestResult {
    let file = File::from(stream.as_fd().try_clone_to_owned()?);
    if file.metadata()?.rdev() != fs::metadata("/dev/null")?.rdev() {
        return Err(format!("expected /dev/null, but found {file:?}").into());
    }
    Ok(())
}

fn unix_url(server: &Server) -> String {
    format!("redis+unix://{}", server.unix_socket().unwrap().display())
}

/// A Redlock client creates a poller before its first connection.
#[rstest]
#[case::tcp(|servers: &[Server]| Client::builder().url(servers[0].url()))]
#[case::unix_socket(|servers: &[Server]| Client::builder().url(unix_url(&servers[0])))]
#[case::redlock(|servers: &[Server]| Client::builder().redlock(servers.iter().map(Server::url)))]
fn closed_streams_are_reopened(#[case] builder: fn(&[Server]) -> ClientBuilder) {
    isolated(|| -> TestResult {
        let _saved = SavedStreams::new()?;
        let servers = [Server::start()?, Server::start()?, Server::start()?];
        let client = client_with_long_timeouts(builder(&servers));

        close_streams();
        client.mutex("job").is_locked()?;
        check_is_null_device(io::stdout())?;
        check_is_null_device(io::stderr())
    });
}

/// The credentials provider runs after the client has reopened any closed streams, and right before
/// it creates its socket. It stands in for a thread that frees their descriptors at that moment.
#[rstest]
#[case::tcp(Server::url)]
#[case::unix_socket(unix_url)]
fn output_does_not_reach_the_server_if_the_streams_close_during_a_connect(
    #[case] url: fn(&Server) -> String,
) {
    isolated(|| -> TestResult {
        let _saved = SavedStreams::new()?;
        let server = Server::start_with(["--requirepass", "s3cret"])?;
        let builder = Client::builder().url(url(&server));
        let client = client_with_long_timeouts(builder.credentials_provider(|| {
            close_streams();
            Ok(Credentials::new("s3cret"))
        }));

        client.ping()?;
        writeln!(io::stdout(), "working")?;
        writeln!(io::stderr(), "still working")?;
        // If the server had received either line, this would read its "unknown command" error.
        client.ping()?;
        Ok(())
    });
}
