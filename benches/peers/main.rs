//! Compares leasehold with five other lock libraries. See `method.md` for the methodology.

mod interop;
mod libraries;
mod protocol;
mod report;
mod scenarios;
mod toolchain;
mod warmup;
mod worker;
mod workload;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use leasehold::Client;
use leasehold::testing::Server;

use libraries::LIBRARIES;
use protocol::Result;
use scenarios::{Scenario, Subject};
use worker::Launcher;

const USAGE: &str = "\
Usage: cargo bench -p leasehold-benches --bench peers -- [OPTIONS]

Without options, runs the full benchmark and writes benches/peers/results.md.

  --quick             Run one short round without the JVM warm-up
  --libraries A,B     Select configurations by prefix, such as leasehold,redsync-1ms
  --scenarios A,B     Select scenarios by prefix, such as handoff,redlock
  --warmup SECONDS    Limit the JVM warm-up [default: 230]
  --interop           Check mutual exclusion across libraries instead of benchmarking";

const ROUNDS: usize = 5;
/// Idle load takes the longest to measure and varies the least.
const IDLE_ROUNDS: usize = 3;
/// Rounds that would not finish within this time are skipped. Excludes building the workers.
const TIME_LIMIT: Duration = Duration::from_secs(640);
/// Exceeds rueidislock's 5-second TTL, so that a waiter can recover from a missed notification.
const REPLY_TIMEOUT: Duration = Duration::from_secs(7);
/// The number of failures after which a configuration skips a scenario.
const MAX_FAILURES: usize = 2;

struct Options {
    quick: bool,
    libraries: Vec<&'static str>,
    scenarios: Vec<&'static str>,
    warmup: Duration,
    save: bool,
}

impl Options {
    fn parse(args: &[&str]) -> Result<Self> {
        let quick = args.contains(&"--quick");
        let configs = LIBRARIES.iter().flat_map(|library| library.configs);
        let mut options = Self {
            quick,
            libraries: configs.map(|(id, _)| *id).collect(),
            scenarios: Scenario::ALL.map(Scenario::id).into(),
            warmup: Duration::from_secs(if quick { 0 } else { 230 }),
            save: args.is_empty(),
        };
        let mut args = args.iter().filter(|&&arg| arg != "--quick");
        while let Some(&flag) = args.next() {
            let value = args.next().ok_or(USAGE)?;
            match flag {
                "--libraries" => select(&mut options.libraries, value)?,
                "--scenarios" => select(&mut options.scenarios, value)?,
                "--warmup" => options.warmup = Duration::from_secs(value.parse()?),
                _ => return Err(USAGE.into()),
            }
        }
        Ok(options)
    }
}

fn select(ids: &mut Vec<&str>, prefixes: &str) -> Result<()> {
    for prefix in prefixes.split(',') {
        if !ids.iter().any(|id| id.starts_with(prefix)) {
            return Err(format!("{prefix:?} matches none of: {}", ids.join(", ")).into());
        }
    }
    ids.retain(|id| prefixes.split(',').any(|prefix| id.starts_with(prefix)));
    Ok(())
}

fn main() -> ExitCode {
    // Cargo appends `--bench`.
    let args: Vec<_> = std::env::args().filter(|arg| arg != "--bench").collect();
    let args: Vec<_> = args.iter().map(String::as_str).collect();
    let result = match &args[1..] {
        ["--help" | "-h"] => {
            println!("{USAGE}");
            Ok(())
        }
        ["--worker", port, id, urls @ ..] => leasehold_worker(port, id, urls),
        ["--interop"] => interop::check(),
        args => Options::parse(args).and_then(|options| benchmark(&options)),
    };
    if let Err(error) = result {
        eprintln!("{error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn leasehold_worker(port: &str, id: &str, urls: &[&str]) -> Result<()> {
    let client = match urls {
        [url] => Client::open(url)?,
        _ => Client::builder().redlock(urls.iter().copied()).build()?,
    };
    if id == "leasehold-fair" {
        let lock = |name: &str| Ok(client.fair_mutex(name).lock()?);
        protocol::serve(port, lock, |guard| Ok(guard.unlock()?))
    } else {
        let lock = |name: &str| Ok(client.mutex(name).lock()?);
        protocol::serve(port, lock, |guard| Ok(guard.unlock()?))
    }
}

fn benchmark(options: &Options) -> Result<()> {
    let nodes = [Server::start()?, Server::start()?, Server::start()?];
    let urls = nodes.each_ref().map(Server::url);
    Client::builder().redlock(&urls).build()?.end_quarantine()?;
    let machine = report::machine(&urls[0])?;

    let mut launcher = Launcher::new(REPLY_TIMEOUT);
    let (mut subjects, mut cells) = (Vec::new(), Vec::new());
    for library in LIBRARIES {
        for &config in library.configs {
            if options.libraries.contains(&config.0) {
                launcher.build(library.toolchain)?;
                subjects.push(Subject::new(library, config, &urls)?);
            }
        }
    }

    let start = Instant::now();
    for (index, subject) in subjects.iter_mut().enumerate() {
        eprintln!("starting {}", subject.id);
        for scenario in Scenario::ALL {
            if options.scenarios.contains(&scenario.id()) && subject.supports(scenario) {
                cells.push((index, scenario));
                // Spawn the workers, open their connections and load their scripts.
                subject.measure(&mut launcher, scenario, Duration::from_millis(50));
            }
        }
    }
    let warmup = warmup::warm_jvm(&mut launcher, &mut subjects, options.warmup);
    eprintln!("JVM warm-up: {warmup}");

    let (max_rounds, divisor) = if options.quick { (1, 4) } else { (ROUNDS, 1) };
    let (mut rounds, mut round_time) = (0, Duration::ZERO);
    while rounds == 0 || rounds < max_rounds && start.elapsed() + round_time < TIME_LIMIT {
        rounds += 1;
        eprintln!("round {rounds} of {max_rounds}, {:.0?}", start.elapsed());
        let round_start = Instant::now();
        cells.retain(|&(index, scenario)| {
            subjects[index].failures(scenario) < MAX_FAILURES
                && (scenario != Scenario::Idle || rounds <= IDLE_ROUNDS)
        });
        // Grouping by scenario keeps the measurements that are compared close together in time.
        fastrand::shuffle(&mut cells);
        cells.sort_by_key(|&(_, scenario)| scenario);
        for &(index, scenario) in &cells {
            let (subject, duration) = (&mut subjects[index], scenario.duration() / divisor);
            for (metric, value) in subject.measure(&mut launcher, scenario, duration) {
                subject
                    .results
                    .entry((scenario, metric))
                    .or_default()
                    .push(value);
            }
        }
        round_time = round_start.elapsed();
    }

    let mut setup = vec![
        machine,
        format!(
            "Rounds: {rounds} ({} for idle load)",
            rounds.min(IDLE_ROUNDS)
        ),
        format!("JVM warm-up: {warmup}"),
        format!("Total time: {} s", start.elapsed().as_secs()),
    ];
    setup.extend(launcher.versions.values().cloned());
    if options.quick {
        setup.push("**This was a smoke run. Do not quote its results.**".into());
    }
    let report = report::render(&subjects, &setup);
    print!("{report}");
    if options.save {
        std::fs::write(toolchain::source_dir().join("results.md"), report)?;
    }
    if subjects.iter().any(|subject| !subject.errors.is_empty()) {
        return Err("some measurements failed; see the report".into());
    }
    Ok(())
}
