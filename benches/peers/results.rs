//! The raw results of a run, and their statistics.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::libraries::{CONFIGS, Config};
use crate::metric::{Measurement, Metric};
use crate::scenarios::Scenario;

/// Medians that differ by more than this fraction are never called a tie.
const TIE_MARGIN: f64 = 0.1;

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Results {
    /// The command line arguments of the run.
    pub(crate) args: Vec<String>,
    /// The time that the relay added to every round trip, or zero on loopback.
    pub(crate) delay: Duration,
    /// Describes the machine, the versions and the options.
    pub(crate) setup: Vec<String>,
    /// The times of `PING`s throughout the run, in milliseconds.
    pub(crate) round_trips: Vec<f64>,
    pub(crate) records: Vec<Record>,
}

/// One round of one scenario for one configuration.
#[derive(Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) config: String,
    pub(crate) scenario: String,
    /// `None` for a warm-up, which is recorded only if it fails.
    pub(crate) round: Option<usize>,
    pub(crate) values: Measurement,
    pub(crate) error: Option<String>,
}

impl Results {
    /// Describes the path between the clients and the servers.
    pub(crate) fn network(&self) -> String {
        let round_trip = quantile(&self.round_trips, 0.5);
        if self.delay.is_zero() {
            format!("loopback with a {round_trip:.2} ms round trip")
        } else {
            format!("a simulated network with a {round_trip:.1} ms round trip")
        }
    }

    pub(crate) fn median(
        &self,
        config: &Config,
        scenario: Scenario,
        metric: Metric,
    ) -> Option<f64> {
        Some(self.spread(config, scenario, metric)?.median)
    }

    /// Returns the peer configurations that have a result, best median first.
    pub(crate) fn peers(
        &self,
        scenario: Scenario,
        metric: Metric,
    ) -> Vec<(&'static Config, Spread)> {
        let mut peers: Vec<_> = CONFIGS
            .iter()
            .filter(|config| config.is_peer())
            .filter_map(|config| Some((config, self.spread(config, scenario, metric)?)))
            .collect();
        peers.sort_by(|(_, a), (_, b)| a.median.total_cmp(&b.median));
        if metric.higher_is_better() {
            peers.reverse();
        }
        peers
    }

    pub(crate) fn records(&self, id: &str, scenario: Scenario) -> impl Iterator<Item = &Record> {
        let records = self.records.iter();
        records.filter(move |record| record.config == id && record.scenario == scenario.id)
    }

    pub(crate) fn failures(&self, config: &Config, scenario: Scenario) -> usize {
        let records = self.records(config.id, scenario);
        records.filter(|record| record.error.is_some()).count()
    }

    /// Returns the value of each round that has one, by the number of the round.
    fn rounds(&self, config: &Config, scenario: Scenario, metric: Metric) -> BTreeMap<usize, f64> {
        self.records(config.id, scenario)
            .filter_map(|record| Some((record.round?, *record.values.get(&metric)?)))
            .collect()
    }

    /// Compares `ours` with `theirs`. Every ratio in the reports comes from here.
    ///
    /// The two are compared round by round. The machine's speed changes between rounds, so their
    /// ranges can overlap although one of them is always ahead.
    pub(crate) fn compare(
        &self,
        ours: &Config,
        theirs: &Config,
        scenario: Scenario,
        metric: Metric,
    ) -> Option<Comparison> {
        let our_median = self.median(ours, scenario, metric)?;
        let their_median = self.median(theirs, scenario, metric)?;
        let their_rounds = self.rounds(theirs, scenario, metric);
        let pairs: Vec<_> = self
            .rounds(ours, scenario, metric)
            .into_iter()
            .filter_map(|(round, value)| Some((value, *their_rounds.get(&round)?)))
            .collect();
        let beats = |a: f64, b: f64| {
            if metric.higher_is_better() {
                a > b
            } else {
                a < b
            }
        };
        let verdict = if pairs.is_empty() {
            Verdict::Inconclusive
        } else if pairs.iter().all(|&(ours, theirs)| beats(ours, theirs)) {
            Verdict::Better
        } else if pairs.iter().all(|&(ours, theirs)| beats(theirs, ours)) {
            Verdict::Worse
        } else if (our_median - their_median).abs() > TIE_MARGIN * their_median {
            Verdict::Inconclusive
        } else {
            Verdict::Tie
        };
        Some(Comparison {
            ratio: our_median / their_median,
            verdict,
        })
    }

    pub(crate) fn spread(
        &self,
        config: &Config,
        scenario: Scenario,
        metric: Metric,
    ) -> Option<Spread> {
        let values: Vec<_> = self
            .rounds(config, scenario, metric)
            .into_values()
            .collect();
        if values.is_empty() {
            return None;
        }
        Some(Spread {
            median: quantile(&values, 0.5),
            min: quantile(&values, 0.0),
            max: quantile(&values, 1.0),
        })
    }
}

pub(crate) struct Comparison {
    /// The ratio of the medians. It is not finite if the other median is zero.
    pub(crate) ratio: f64,
    pub(crate) verdict: Verdict,
}

/// `method.md` defines these.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Better,
    Worse,
    Tie,
    Inconclusive,
}

impl fmt::Display for Comparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = match self.verdict {
            Verdict::Better => "better",
            Verdict::Worse => "worse",
            Verdict::Tie => "tie",
            Verdict::Inconclusive => "inconclusive",
        };
        if self.ratio.is_finite() {
            write!(f, "{:.2}× ({verdict})", self.ratio)
        } else {
            f.write_str(verdict)
        }
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Spread {
    pub(crate) median: f64,
    pub(crate) min: f64,
    pub(crate) max: f64,
}

impl Spread {
    /// Formats `value` with two significant digits, or with three if the rounds agree on the
    /// second. A single round has no spread to support a third.
    pub(crate) fn round(self, value: f64) -> String {
        if value == 0.0 {
            return "0".into();
        }
        let second_digit = value.log10().floor() as i32 - 1;
        let width = self.max - self.min;
        let last_digit = if width > 0.0 && width < 10f64.powi(second_digit) {
            second_digit - 1
        } else {
            second_digit
        };
        let step = 10f64.powi(last_digit);
        let rounded = (value / step).round() * step;
        match rounded as u64 {
            0..1000 => format!("{rounded:.*}", (-last_digit).max(0) as usize),
            whole => format!("{},{:03}", whole / 1000, whole % 1000),
        }
    }
}

/// Shows the median, and the range unless its ends look the same.
impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [median, min, max] = [self.median, self.min, self.max].map(|value| self.round(value));
        if min == max {
            f.write_str(&median)
        } else {
            write!(f, "{median} ({min}–{max})")
        }
    }
}

/// Returns the interpolated quantile of a non-empty slice.
pub(crate) fn quantile(values: &[f64], q: f64) -> f64 {
    let mut values = values.to_vec();
    values.sort_by(f64::total_cmp);
    let rank = (values.len() - 1) as f64 * q;
    let (low, high) = (values[rank as usize], values[rank.ceil() as usize]);
    low + (high - low) * rank.fract()
}
