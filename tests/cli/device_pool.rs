//! The guide's recipe for a pool of devices, of which `recipes/device_pool.rs` is an exact copy.

use std::{env, fs};

use crate::prelude::*;

const GUIDE: &str = include_str!("../../src/guide/recipes.md");
const DATE: &str = "2026-03-01";

#[expect(dead_code, reason = "`main` would read the test harness's arguments")]
mod recipe {
    include!("recipes/device_pool.rs");

    pub(super) fn run(date: &str) -> Result<(), Box<dyn Error>> {
        encode_all(date)
    }
}

fn host() -> Result<(), Box<dyn std::error::Error>> {
    env::set_current_dir(&child_args()[0])?;
    recipe::run(DATE)
}
entry_point!(host);

/// Lists `files` files, and installs an encoder that runs `work` and then logs its file in `done`.
/// It logs the device of each attempt in `attempts`.
fn prepare(cli: &Cli, files: usize, work: &str) -> Vec<String> {
    let files: Vec<_> = (0..files).map(|n| format!("talk {n:02}.mov")).collect();
    cli.write(&format!("{DATE}.txt"), files.join("\n"));
    let encoder = format!(
        "#!/bin/sh\n\
         echo \"$1\" >> attempts\n\
         {work}\n\
         echo \"$2\" >> done\n"
    );
    cli.write_executable("encoder", &encoder);
    files
}

/// Starts the program. Executables in the working directory replace those on the `PATH`.
fn start_host(cli: &Cli) -> Child {
    let directory = cli.path("").display().to_string();
    Child::builder(host)
        .arg(&directory)
        .env("PATH", format!("{directory}:{}", cli.env["PATH"]))
        .env("LEASEHOLD_URL", cli.server.url())
        .spawn()
}

fn sorted_lines(cli: &Cli, name: &str) -> Vec<String> {
    let text = fs::read_to_string(cli.path(name)).unwrap_or_default();
    let mut lines: Vec<_> = text.lines().map(String::from).collect();
    lines.sort();
    lines
}

fn attempts_on(cli: &Cli, device: &str) -> usize {
    let attempts = sorted_lines(cli, "attempts");
    attempts.iter().filter(|name| *name == device).count()
}

#[test]
fn recipe_is_tested_as_it_is_printed() {
    let code = include_str!("recipes/device_pool.rs");
    assert!(GUIDE.contains(&format!("no_run\n{code}```")));
}

#[rstest]
fn broken_device_gets_no_file_during_its_pause(cli: Cli) {
    // The healthy devices wait until the broken one has been tried, and its pause lasts until the
    // test repairs it, so the result does not depend on the speed of the machine.
    let work = "if [ $1 = gpu:1 ] && [ ! -e repaired ]; then exit 1; fi\n\
                until [ -e pauses ]; do /bin/sleep 0.05; done";
    let files = prepare(&cli, 12, work);
    let pause = "#!/bin/sh\necho $1 >> pauses; until [ -e repaired ]; do /bin/sleep 0.05; done\n";
    cli.write_executable("sleep", pause);

    let mut host = start_host(&cli);
    eventually("the healthy devices have encoded the other files", || {
        sorted_lines(&cli, "done").len() == files.len() - 1
    });
    assert_eq!(attempts_on(&cli, "gpu:1"), 1);
    assert_eq!(sorted_lines(&cli, "pauses"), ["5"]);
    assert!(cli.client.mutex("gpu:1").is_locked().unwrap());

    cli.write("repaired", "");
    host.assert_success(TIMEOUT);
    assert_eq!(sorted_lines(&cli, "done"), files);
}

#[rstest]
#[ignore = "long level"]
fn encoder_is_stopped_when_its_lease_runs_out(cli: Cli) -> TestResult {
    let work = "if [ ! -e hung ]; then echo $$ > hung; exec sleep 600; fi";
    let files = prepare(&cli, 1, work);
    // Shortens the lease of the first attempt, so that the outage can be brief.
    let wrapper = format!(
        "#!/bin/sh\nshift; [ -e hung ] || set -- --ttl 4 \"$@\"; exec '{}' run \"$@\"\n",
        env!("CARGO_BIN_EXE_leasehold")
    );
    cli.write_executable("leasehold", &wrapper);

    let mut host = start_host(&cli);
    eventually("the encoder runs", || {
        !sorted_lines(&cli, "hung").is_empty()
    });
    let encoder = &sorted_lines(&cli, "hung")[0];
    cli.server.pause()?;
    // Nobody else can get the device until the server resumes.
    eventually("the encoder is stopped", || !is_alive(encoder));
    cli.server.resume()?;

    host.assert_success(TIMEOUT);
    assert_eq!(sorted_lines(&cli, "done"), files);
    Ok(())
}

#[rstest]
#[ignore = "long level"]
#[case::brief(ms(100))]
#[ignore = "long level"]
#[case::longer_than_the_default_ttl(secs(35))]
fn two_hosts_avoid_a_device_whose_maintenance_has_met_an_outage(
    cli: Cli,
    #[case] outage: Duration,
) -> TestResult {
    let files = prepare(&cli, 12, "");
    cli.write_executable("maintain.sh", "#!/bin/sh\necho up; read line\n");
    let command = GUIDE.lines().find(|line| line.ends_with("./maintain.sh"));
    let mut maintenance = cli.sh(&format!("exec {}", command.unwrap()));
    maintenance.stdout.expect("up\n");

    cli.server.pause()?;
    thread::sleep(outage);
    cli.server.resume()?;
    let remaining = cli.client.mutex("gpu:1").inspect()?.expires_in;
    assert!(remaining > Some(secs(30 * 60)), "{remaining:?}");

    for mut host in [start_host(&cli), start_host(&cli)] {
        host.assert_success(TIMEOUT);
    }
    assert_eq!(sorted_lines(&cli, "done"), files);
    assert_eq!(attempts_on(&cli, "gpu:1"), 0);
    maintenance.send("\n").finish().success();
    Ok(())
}
