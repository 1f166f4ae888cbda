//! Shares a day's sales files among threads and hosts, and merges their totals into one report.
//!
//! Run it on every host, with a shared directory that has files such as `2026-03-01/store-07.txt`.
//! Each line of a file is one amount. The report on 40 files is `report-40.csv`. If another file
//! arrives later, run the program again to get `report-41.csv`.
//!
//! ```text
//! export LEASEHOLD_URL=redis://127.0.0.1:6379/
//! cargo run -p leasehold-examples --features batch --bin batch -- /mnt/sales 2026-03-01
//! ```
//!
//! Without arguments, it runs two copies of itself on a temporary server.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use std::{env, thread};

use anyhow::{Context, Result, bail, ensure};
use indicatif::ProgressBar;
use leasehold::testing::Server; // Only the demonstration needs the `testing` feature.
use leasehold::{Batch, ClientBuilder, JobRun};

fn build_report(root: &Path, date: &str) -> Result<()> {
    let client = ClientBuilder::from_env()?.build()?;
    let handle = client.clone();
    ctrlc::set_handler(move || handle.exit(130))?; // The locks then expire within a second.

    let dir = root.join(date);
    let files = list_files(&dir).with_context(|| format!("cannot list {}", dir.display()))?;
    // An empty batch succeeds, and its empty report would count as done.
    ensure!(!files.is_empty(), "no sales files in {}", dir.display());

    // Without the date in the names, tomorrow's batch would skip every file. Names must be equal on
    // every host, so they omit the directory, and the date does not come from the clock.
    let bar = ProgressBar::new(files.len() as u64);
    let result = Batch::new(&files, |file| client.job(format!("sum:{date}:{file}")))
        .with_threads(4)
        .with_retry_delays([Duration::from_secs(1)])
        .on_progress(|completed| bar.set_position(completed))
        .run(|file, run| sum_file(&dir.join(file), run));
    bar.finish_and_clear();
    if let Err(error) = result {
        for failure in error.failed_jobs() {
            eprintln!("{failure:#}");
        }
        return Err(error.into());
    }

    // Every file is done, here or elsewhere. All hosts get this far, and one of them merges.
    //
    // The count in the job's name makes a rerun merge again if a file has arrived late. The count
    // in the report's name keeps a slow host with the shorter list from overwriting that result.
    let count = files.len();
    let job = client.job(format!("merge:{date}:{count}"));
    let report = format!("report-{count}.csv");
    match job.run(|run| merge(&dir, &files, &report, run))? {
        Some(()) => println!("merged {count} files into {report}"),
        None => println!("skipping {}, which has already completed", job.name()),
    }
    Ok(())
}

/// A file must be complete when it appears here, and then stay, so that a count identifies a list.
fn list_files(dir: &Path) -> Result<Vec<String>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name.ends_with(".txt") {
            files.push(name);
        }
    }
    files.sort();
    Ok(files)
}

fn sum_file(path: &Path, run: &JobRun) -> Result<()> {
    let mut total = 0;
    for line in fs::read_to_string(path)?.lines() {
        let amount = line.parse::<i64>();
        total += amount.with_context(|| format!("bad amount {line:?}"))?;
    }
    thread::sleep(Duration::from_millis(300)); // Stands in for heavier work.
    publish(&path.with_extension("total"), &total.to_string(), run)
}

fn merge(dir: &Path, files: &[String], name: &str, run: &JobRun) -> Result<()> {
    let mut report = String::new();
    for file in files {
        let total = fs::read_to_string(dir.join(file).with_extension("total"))?;
        report += &format!("{file},{total}\n");
    }
    publish(&dir.join(name), &report, run)
}

/// Replaces a file in one step, which makes the work safe to repeat.
///
/// A run that has lost its lock can overlap with the next one, so each has its own temporary file.
/// Both compute the same contents, so it does not matter which is renamed last.
fn publish(path: &Path, contents: &str, run: &JobRun) -> Result<()> {
    run.check()?;
    let partial = path.with_added_extension(format!("{}.partial", run.fencing_token()));
    let mut file = File::create(&partial)?;
    file.write_all(contents.as_bytes())?;
    file.sync_all()?;
    Ok(fs::rename(partial, path)?)
}

/// Runs the batch with a corrupt file, after repairing it, and after adding a late file.
fn demonstrate() -> Result<()> {
    let server = Server::start()?;
    let root = tempfile::tempdir()?;
    let date = "2026-03-01";
    let dir = root.path().join(date);
    fs::create_dir(&dir)?;
    for store in 0..40 {
        fs::write(dir.join(format!("store-{store:02}.txt")), "120\n80\n")?;
    }
    let mut host = Command::new(env::current_exe()?);
    host.arg(root.path()).arg(date);
    host.env("LEASEHOLD_URL", server.url());

    println!("Two processes share 40 files. One file is corrupt, so both report it:");
    fs::write(dir.join("store-13.txt"), "120\neighty\n")?;
    run_two_copies(&mut host, 1)?;

    println!("\nAfter a repair, they process only that file, and one of them merges:");
    fs::write(dir.join("store-13.txt"), "120\n80\n")?;
    run_two_copies(&mut host, 0)?;
    let report = fs::read_to_string(dir.join("report-40.csv"))?;
    ensure!(report.matches(",200\n").count() == 40);

    println!("\nA file arrives late. They process it, and one of them merges again:");
    fs::write(dir.join("store-40.txt"), "50\n")?;
    run_two_copies(&mut host, 0)?;
    ensure!(fs::read_to_string(dir.join("report-41.csv"))? == report + "store-40.txt,50\n");
    Ok(())
}

/// Only the first copy gets the terminal, because two progress bars would overwrite each other. Its
/// bar counts the work of both.
fn run_two_copies(host: &mut Command, expected_code: i32) -> Result<()> {
    let mut first = host.spawn()?;
    let second = host.output()?;
    let first_status = first.wait()?;
    print!("{}", String::from_utf8_lossy(&second.stdout));
    eprint!("{}", String::from_utf8_lossy(&second.stderr));
    for status in [first_status, second.status] {
        ensure!(status.code() == Some(expected_code), "unexpected {status}");
    }
    Ok(())
}

fn main() -> Result<()> {
    let args: Vec<String> = env::args().skip(1).collect();
    match args.as_slice() {
        [] => demonstrate(),
        [root, date] => build_report(root.as_ref(), date),
        _ => bail!("usage: batch [DIRECTORY DATE]"),
    }
}
