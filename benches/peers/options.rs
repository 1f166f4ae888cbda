//! Parses the command line.

use std::env;
use std::num::NonZeroUsize;
use std::time::Duration;

use crate::libraries::CONFIGS;
use crate::protocol::Result;
use crate::scenarios::SCENARIOS;
use crate::toolchain::{BASELINE_VARIABLE, Toolchain};

pub(crate) const USAGE: &str = "\
Usage: cargo bench -p leasehold-benches --bench peers -- [OPTIONS]

Without options, runs the benchmark over a simulated network with `--save results`.
Any other run only prints its report, unless it has --save.

  --delay MS          Add this to every round trip; 0 connects over plain loopback [default: 1]
  --libraries A,B     Select configurations by prefix, such as leasehold,blpop,rslock-1ms
  --scenarios A,B     Select scenarios by prefix, such as stock,redlock
  --rounds N          Repeat each measurement this many times [default: 5]
  --seconds S         Set the length of every round [default: 0.3 to 2, by scenario]
  --warmup SECONDS    Set the least length of the JVM warm-up [default: 180]
  --quick             Run one short round without the JVM warm-up
  --save NAME         Write NAME.json, NAME.md, NAME-details.md and, with a delay, NAME.svg to
                      target/tmp; those of `results` go to benches/peers
  --render NAME       Rewrite the other files from NAME.json instead of benchmarking
  --interop [A,B]     Check mutual exclusion with all or some libraries instead of benchmarking

To compare two versions of leasehold, set LEASEHOLD_BASELINE to the absolute path of this
executable as built from the other version, and pass `--libraries leasehold,baseline`.";

/// The name of the only results that are checked in.
pub(crate) const PUBLISHED: &str = "results";

pub(crate) struct Options {
    pub(crate) args: Vec<String>,
    pub(crate) delay: Duration,
    pub(crate) libraries: Vec<&'static str>,
    pub(crate) scenarios: Vec<&'static str>,
    pub(crate) rounds: usize,
    /// Overrides the length of every round.
    pub(crate) duration: Option<Duration>,
    pub(crate) warmup: Duration,
    pub(crate) save: Option<String>,
}

impl Options {
    pub(crate) fn parse(args: &[&str]) -> Result<Self> {
        let has_baseline = env::var_os(BASELINE_VARIABLE).is_some();
        let configs = CONFIGS
            .iter()
            .filter(|config| has_baseline || config.toolchain != Toolchain::Baseline);
        let mut options = Self {
            args: args.iter().map(|&arg| arg.into()).collect(),
            delay: Duration::from_millis(1),
            libraries: configs.map(|config| config.id).collect(),
            scenarios: SCENARIOS.iter().map(|scenario| scenario.id).collect(),
            rounds: 5,
            duration: None,
            warmup: Duration::from_secs(180),
            save: match args {
                [] => Some(PUBLISHED.into()),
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
                "--rounds" => options.rounds = value()?.parse::<NonZeroUsize>()?.get(),
                "--seconds" => options.duration = Some(seconds(value()?)?),
                "--warmup" => options.warmup = seconds(value()?)?,
                "--save" => options.save = Some(value()?.into()),
                "--quick" => {
                    options.rounds = 1;
                    options.duration = Some(Duration::from_millis(300));
                    options.warmup = Duration::ZERO;
                }
                _ => return Err(USAGE.into()),
            }
        }
        if options.duration == Some(Duration::ZERO) {
            return Err("--seconds must be positive".into());
        }
        if cfg!(debug_assertions) && options.save.as_deref() == Some(PUBLISHED) {
            return Err(
                "a debug build cannot publish results; pass --save with another name".into(),
            );
        }
        Ok(options)
    }
}

fn seconds(text: &str) -> Result<Duration> {
    Ok(Duration::try_from_secs_f64(text.parse()?)?)
}

pub(crate) fn select(ids: &mut Vec<&str>, prefixes: &str) -> Result<()> {
    for prefix in prefixes.split(',') {
        if !ids.iter().any(|id| id.starts_with(prefix)) {
            return Err(format!("{prefix:?} matches none of: {}", ids.join(", ")).into());
        }
    }
    ids.retain(|id| prefixes.split(',').any(|prefix| id.starts_with(prefix)));
    Ok(())
}
