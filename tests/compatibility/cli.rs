//! The old and the new CLI agree on locks and on completed jobs.

use std::io::Read;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use test_support::prelude::*;
use test_support::rstest::rstest;

use crate::fixture::Version::{New, Old};
use crate::fixture::*;

fn program(version: Version) -> PathBuf {
    match version {
        Old => old_path("bin/leasehold"),
        New => env!("CARGO_BIN_EXE_leasehold").into(),
    }
}

fn leasehold(version: Version, server: &Server, args: &str) -> Command {
    let mut command = Command::new(program(version));
    command.args(["--url", &server.url()]);
    command.args(shlex::split(args).unwrap());
    command.stdin(Stdio::null());
    command
}

#[rstest]
fn once_skips_a_job_that_the_other_version_completed(
    #[values(
        "",
        "--keep 2d",
        "--every 300d",
        "--schedule '0 3 1 7 *' --timezone Asia/Tokyo"
    )]
    flags: &str,
    #[values(Old, New)] first: Version,
) -> TestResult {
    let server = Server::start()?;
    let args = format!("once {flags} job -- echo ran");
    for (version, expected) in [(first, "ran\n"), (first.other(), "")] {
        let output = leasehold(version, &server, &args).output()?;
        assert!(output.status.success(), "{output:?}");
        assert_eq!(String::from_utf8(output.stdout)?, expected);
    }
    Ok(())
}

#[rstest]
fn run_excludes_the_other_version(
    #[values("", "--shared")] flags: &str,
    #[values(Old, New)] first: Version,
) -> TestResult {
    let server = Server::start()?;
    let args = format!("run {flags} job -c 'echo; cat'");
    let mut holder = leasehold(first, &server, &args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    holder.stdout.as_mut().unwrap().read_exact(&mut [0])?;

    let mut rival = leasehold(first.other(), &server, "run -n -E 42 job -- true");
    assert_eq!(rival.output()?.status.code(), Some(42));
    assert!(holder.wait()?.success()); // This closes the input of `cat`.
    assert_eq!(rival.output()?.status.code(), Some(0));
    Ok(())
}
