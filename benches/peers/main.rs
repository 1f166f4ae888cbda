//! Compares leasehold with five other lock libraries. See `method.md` for the methodology.

mod builtin;
mod chart;
mod conclusions;
mod cost;
mod family;
mod interop;
mod libraries;
mod link;
mod protocol;
mod report;
mod results;
mod scenarios;
mod target;
mod toolchain;
mod warmup;
mod worker;
mod workload;

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};
use std::{env, fs};

use libraries::{CONFIGS, Config, Role};
use link::{Link, Relay};
use protocol::Result;
use results::Results;
use scenarios::{Scenario, Subject};
use toolchain::{BASELINE_VARIABLE, Toolchain};
use worker::Launcher;

const USAGE: &str = "\
Usage: cargo bench -p leasehold-benches --bench peers -- [OPTIONS]

Without options, runs the benchmark over a simulated network with `--save results`.
With only --loopback, runs it over loopback with `--save loopback`.
Any other run only prints its report, unless it has --save.

  --loopback          Short for `--delay 0 --seconds 1`
  --delay MS          Add this to every round trip; 0 connects over plain loopback [default: 1]
  --libraries A,B     Select configurations by prefix, such as leasehold,blpop,rslock-1ms
  --scenarios A,B     Select scenarios by prefix, such as handoff,redlock
  --peers-in A,B      Skip the peers in all other scenarios
  --rounds N          Repeat each measurement this many times [default: 3]
  --seconds S         Set the length of a contended round [default: 2]
  --warmup SECONDS    Set the least length of the JVM warm-up [default: 180]
  --quick             Run one short round without the JVM warm-up
  --save NAME         Write NAME.json, NAME.md, NAME-details.md and, with a delay, NAME.svg to
                      target/tmp; the reports and the chart of `results` go to benches/peers
  --render NAME       Rewrite the other files from NAME.json instead of benchmarking
  --interop [A,B]     Check mutual exclusion with all or some libraries instead of benchmarking

To compare two versions of leasehold, set LEASEHOLD_BASELINE to the absolute path of this
executable as built from the other version, and pass `--libraries leasehold,baseline`.";

/// The name of the only results that are checked in.
const PUBLISHED: &str = "results";
/// Exceeds rueidislock's 5-second TTL, so that a waiter can recover from a missed notification.
const REPLY_TIMEOUT: Duration = Duration::from_secs(7);
/// The number of failed rounds after which a configuration skips a scenario.
const MAX_FAILURES: usize = 2;
/// The scenarios that loopback skips by default, because they would only repeat the other results.
const NETWORK_ONLY: [Scenario; 4] = [
    Scenario::LongHold,
    Scenario::Idle,
    Scenario::RedlockKilled,
    Scenario::RedlockFrozen,
];
/// The scenarios that run only on request, because similar ones show the same.
const OPTIONAL: [Scenario; 3] = [
    Scenario::BatchHold,
    Scenario::RedlockFar4,
    Scenario::RedlockFar16,
];

struct Options {
    args: Vec<String>,
    delay: Duration,
    libraries: Vec<&'static str>,
    scenarios: Vec<&'static str>,
    peer_scenarios: Vec<&'static str>,
    rounds: usize,
    contended: Duration,
    warmup: Duration,
    save: Option<String>,
}

impl Options {
    fn parse(args: &[&str]) -> Result<Self> {
        let has_baseline = env::var_os(BASELINE_VARIABLE).is_some();
        let configs = CONFIGS
            .iter()
            .filter(|config| has_baseline || config.toolchain != Toolchain::Baseline);
        let mut options = Self {
            args: args.iter().map(|&arg| arg.into()).collect(),
            delay: Duration::from_millis(1),
            libraries: configs.map(|config| config.id).collect(),
            scenarios: Scenario::ALL.map(Scenario::id).into(),
            peer_scenarios: Scenario::ALL.map(Scenario::id).into(),
            rounds: 3,
            contended: Duration::from_secs(2),
            warmup: Duration::from_secs(180),
            save: match args {
                [] => Some(PUBLISHED.into()),
                ["--loopback"] => Some("loopback".into()),
                _ => None,
            },
        };
        let mut words = args.iter().copied();
        while let Some(flag) = words.next() {
            let mut value = || words.next().ok_or(USAGE);
            match flag {
                "--delay" => options.delay = seconds(value()?)? / 1000,
                "--libraries" => select(&mut options.libraries, value()?)?,
                "--scenarios" => select(&mut options.scenarios, value()?)?,
                "--peers-in" => select(&mut options.peer_scenarios, value()?)?,
                "--rounds" => options.rounds = value()?.parse::<NonZeroUsize>()?.get(),
                "--seconds" => options.contended = seconds(value()?)?,
                "--warmup" => options.warmup = seconds(value()?)?,
                "--save" => options.save = Some(value()?.into()),
                "--loopback" => {
                    options.delay = Duration::ZERO;
                    options.contended = Duration::from_secs(1);
                }
                "--quick" => {
                    options.rounds = 1;
                    options.contended = Duration::from_millis(300);
                    options.warmup = Duration::ZERO;
                }
                _ => return Err(USAGE.into()),
            }
        }
        if options.contended.is_zero() {
            return Err("--seconds must be positive".into());
        }
        if !args.contains(&"--scenarios") {
            let skipped: &[Scenario] = if options.delay.is_zero() {
                &NETWORK_ONLY
            } else {
                // This scenario exposes CPU cost, which a delay hides.
                &[Scenario::Saturated]
            };
            let is_skipped = |id| {
                skipped
                    .iter()
                    .chain(&OPTIONAL)
                    .any(|scenario| scenario.id() == id)
            };
            options.scenarios.retain(|&id| !is_skipped(id));
        }
        // Distance is a multiple of the delay.
        if options.delay.is_zero() {
            let distant = [
                Scenario::BatchFar,
                Scenario::RedlockDistant,
                Scenario::RedlockFar4,
                Scenario::RedlockFar16,
                Scenario::RedlockFar64,
            ];
            options
                .scenarios
                .retain(|id| !distant.map(Scenario::id).contains(id));
        }
        Ok(options)
    }

    fn selects(&self, config: &Config, scenario: Scenario) -> bool {
        config.runs(scenario)
            && self.scenarios.contains(&scenario.id())
            && (!config.is_peer() || self.peer_scenarios.contains(&scenario.id()))
    }
}

fn seconds(text: &str) -> Result<Duration> {
    Ok(Duration::try_from_secs_f64(text.parse()?)?)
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
    let args: Vec<_> = env::args().filter(|arg| arg != "--bench").collect();
    let args: Vec<_> = args.iter().map(String::as_str).collect();
    let result = match &args[1..] {
        ["--help" | "-h"] => {
            println!("{USAGE}");
            Ok(())
        }
        ["--worker", ports, id, urls @ ..] => builtin::serve(ports, id, urls),
        ["--interop"] => interop::check(""),
        ["--interop", prefixes] => interop::check(prefixes),
        ["--render", name] => render(name),
        args => Options::parse(args).and_then(|options| run(&options)),
    };
    if let Err(error) = result {
        eprintln!("{error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn run(options: &Options) -> Result<()> {
    let results = benchmark(options)?;
    println!("{}", report::render(&results, "#benchmark-details"));
    print!("{}", report::render_details(&results));
    if let Some(name) = &options.save {
        fs::write(raw_path(name), serde_json::to_string(&results)?)?;
        render(name)?;
    }
    // A peer's failure is a result like any other.
    for config in CONFIGS.iter().filter(|c| c.role == Role::Leasehold) {
        if Scenario::ALL
            .iter()
            .any(|&s| results.failures(config, s) > 0)
        {
            return Err(format!("{} failed; see the report", config.id).into());
        }
    }
    Ok(())
}

fn raw_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}.json"))
}

fn render(name: &str) -> Result<()> {
    let path = raw_path(name);
    let json = fs::read_to_string(&path)
        .map_err(|error| format!("failed to read {}: {error}", path.display()))?;
    let results = serde_json::from_str(&json)?;
    let dir = if name == PUBLISHED {
        toolchain::source_dir()
    } else {
        env!("CARGO_TARGET_TMPDIR").into()
    };
    let details = format!("{name}-details.md");
    fs::write(
        dir.join(format!("{name}.md")),
        report::render(&results, &details),
    )?;
    fs::write(dir.join(details), report::render_details(&results))?;
    // The README's chart describes a network.
    if !results.delay.is_zero() {
        fs::write(dir.join(format!("{name}.svg")), chart::render(&results)?)?;
    }
    Ok(())
}

fn benchmark(options: &Options) -> Result<Results> {
    let nodes = scenarios::start_nodes()?;
    let relay = if options.delay.is_zero() {
        None
    } else {
        Some(Relay::start()?)
    };
    let probe = Link::new(relay.as_ref(), &nodes[..1], |_| 1)?;
    let mut results = Results {
        args: options.args.clone(),
        delay: options.delay,
        ..Results::default()
    };
    results.setup.push(report::machine(&nodes[0].url())?);

    let mut launcher = Launcher::new(REPLY_TIMEOUT);
    let (mut subjects, mut cells) = (Vec::new(), Vec::new());
    for config in CONFIGS.iter().filter(|c| options.libraries.contains(&c.id)) {
        launcher.build(config.toolchain)?;
        for scenario in Scenario::ALL {
            if options.selects(config, scenario) {
                cells.push((subjects.len(), scenario));
            }
        }
        subjects.push(Subject::new(config, relay.as_ref(), &nodes)?);
    }
    if cells.is_empty() {
        return Err("none of these libraries runs any of these scenarios".into());
    }

    // The relay has no delay yet, so that warming up takes less time.
    let start = Instant::now();
    eprintln!("starting the workers");
    for &(index, scenario) in &cells {
        let Some(warmup) = scenario.warmup() else {
            continue;
        };
        // Spawn the workers, open their connections and load their scripts.
        let (subject, duration) = (&mut subjects[index], Duration::from_millis(50));
        let record = subject.measure(&mut launcher, warmup, duration, None);
        if record.error.is_some() {
            results.records.push(record);
        }
    }
    eprintln!("warming up, {:.0?}", start.elapsed());
    let warmup = warmup::warm_jvm(&mut launcher, &mut subjects, options.warmup, &mut results);
    if let Some(relay) = &relay {
        relay.set_delay(options.delay);
    }

    for round in 1..=options.rounds {
        eprintln!(
            "round {round} of {}, {:.0?}",
            options.rounds,
            start.elapsed()
        );
        cells.retain(|&(index, scenario)| {
            let failed_rounds = results
                .records(subjects[index].config.id, scenario)
                .filter(|record| record.round.is_some() && record.error.is_some())
                .count();
            // Idle load varies the least, so one round is enough.
            failed_rounds < MAX_FAILURES && (scenario != Scenario::Idle || round == 1)
        });
        // Grouping by scenario keeps the measurements that are compared close together in time.
        fastrand::shuffle(&mut cells);
        cells.sort_by_key(|&(_, scenario)| scenario);
        for group in cells.chunk_by(|a, b| a.1 == b.1) {
            results.round_trips.extend(probe.ping()?);
            for &(index, scenario) in group {
                let duration = scenario.duration(options.contended);
                let record =
                    subjects[index].measure(&mut launcher, scenario, duration, Some(round));
                results.records.push(record);
            }
        }
    }

    results.setup.extend([
        format!(
            "Added delay: {} ms per round trip",
            options.delay.as_secs_f64() * 1e3
        ),
        format!(
            "Rounds: {}, of {:?} under contention",
            options.rounds, options.contended
        ),
        format!("JVM warm-up: {warmup}"),
        format!("Total time: {} s", start.elapsed().as_secs()),
    ]);
    results.setup.extend(launcher.versions.values().cloned());
    Ok(results)
}
