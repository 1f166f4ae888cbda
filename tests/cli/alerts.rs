//! The guide's Prometheus rules, evaluated by `promtool` on files that its crontab entry writes.

use std::collections::BTreeMap;
use std::fs;
use std::time::UNIX_EPOCH;

use serde_json::{Value, json};
use test_support::assert_cmd::assert::Assert;

use crate::once::distant_nightly;
use crate::prelude::*;

const GUIDE: &str = include_str!("../../src/guide/cli.md");
const TIMESTAMP: &str = "leasehold_status_timestamp_seconds";
/// Prometheus scrapes once a minute, and each phase of a test lasts this many simulated minutes.
const PHASE: usize = 30;

/// Two hosts, `a` and `b`, which both export the status of the same jobs.
struct Fleet {
    cli: Cli,
    /// The contents of each host's file, and the last simulated minute in which it was written.
    files: BTreeMap<&'static str, (String, usize)>,
    /// The samples of each series, by minute.
    series: BTreeMap<String, BTreeMap<usize, String>>,
    checks: Vec<Value>,
    minutes: usize,
}

impl Fleet {
    /// Returns a healthy fleet with two scheduled jobs, or `None` if `promtool` is missing.
    fn start() -> Option<Self> {
        let cli = cli();
        if !cli.sh("command -v promtool").wait().success() {
            skip("requires promtool");
            return None;
        }
        let mut fleet = Self {
            cli,
            files: BTreeMap::new(),
            series: BTreeMap::new(),
            checks: Vec::new(),
            minutes: 0,
        };
        fleet.run_job("frequent", "true").success();
        fleet.run_job("nightly", "true").success();
        fleet.expect(&[]);
        Some(fleet)
    }

    fn run_job(&self, name: &str, command: &str) -> Assert {
        self.cli
            .run(&format!("{} {name} -- {command}", scheduled()))
    }

    /// Runs the guide's crontab entry, and returns the file if that replaced it.
    fn run_crontab(&self) -> Option<String> {
        let mut lines = GUIDE.lines();
        let entry = lines.find_map(|line| line.strip_prefix("* * * * * "));
        let entry = entry.unwrap().replace("/var/lib/node_exporter", ".");
        self.cli.write("jobs.prom", "unchanged");
        let start = UNIX_EPOCH.elapsed().unwrap().as_secs();
        self.cli.sh(&entry).wait();
        let text = fs::read_to_string(self.cli.path("jobs.prom")).unwrap();
        for time in text.lines().filter_map(|line| line.strip_prefix(TIMESTAMP)) {
            let during = start..=UNIX_EPOCH.elapsed().unwrap().as_secs();
            assert!(during.contains(&time.trim().parse().unwrap()), "{time}");
        }
        (text != "unchanged").then_some(text)
    }

    fn expect(&mut self, alerts: &[&str]) {
        self.expect_with_cron_on(&["a", "b"], alerts);
    }

    /// Simulates a phase, in which exactly `alerts` must fire.
    fn expect_with_cron_on(&mut self, hosts: &[&'static str], alerts: &[&str]) {
        let written = self.run_crontab();
        for minute in self.minutes..self.minutes + PHASE {
            if let Some(text) = &written {
                let files = hosts.iter().map(|host| (*host, (text.clone(), minute)));
                self.files.extend(files);
            }
            self.scrape(minute);
        }
        self.minutes += PHASE;
        let samples = alerts.iter().map(|it| json!({"labels": it, "value": 1}));
        let samples = Vec::from_iter(samples);
        let at_the_end = r#"ALERTS{alertstate="firing"}"#;
        let at_any_time = &format!("max_over_time({at_the_end}[{}m])", PHASE - 2);
        for firing in [at_the_end, at_any_time] {
            self.checks.push(json!({
                "expr": format!("count by (alertname, name, instance) ({firing})"),
                "eval_time": format!("{}m", self.minutes - 1),
                "exp_samples": samples,
            }));
        }
    }

    fn scrape(&mut self, minute: usize) {
        for (host, (text, written)) in &self.files {
            for line in text.lines().filter(|line| !line.starts_with('#')) {
                let (series, value) = line.rsplit_once(' ').unwrap();
                let (metric, labels) = series.split_once('{').unwrap_or((series, "}"));
                // The simulated clock starts at zero.
                let value = match metric {
                    TIMESTAMP => (written * 60).to_string(),
                    _ => value.into(),
                };
                let series = format!(r#"{metric}{{instance="{host}",{labels}"#);
                self.series.entry(series).or_default().insert(minute, value);
            }
        }
    }

    fn verify(self) {
        let input = self.series.iter().map(|(series, samples)| {
            let sample = |minute| samples.get(&minute).map_or("stale", String::as_str);
            let values = Vec::from_iter((0..self.minutes).map(sample)).join(" ");
            json!({"series": series, "values": values})
        });
        let test = json!({
            "interval": "1m",
            "input_series": Vec::from_iter(input),
            "promql_expr_test": self.checks,
        });
        let tests = json!({"rule_files": ["rules.yml"], "tests": [test]});
        self.cli.write("tests.yml", tests.to_string());
        let rules = &GUIDE[GUIDE.find("groups:\n").unwrap()..];
        self.cli
            .write("rules.yml", rules.split_once("```").unwrap().0);
        self.cli
            .sh("promtool test rules tests.yml")
            .finish()
            .success();
    }
}

fn scheduled() -> String {
    format!("once --schedule 'TZ=UTC {}'", distant_nightly())
}

#[test]
fn healthy_fleet_is_silent() {
    let Some(mut fleet) = Fleet::start() else {
        return;
    };
    let mut running = fleet.cli.hold(&scheduled());
    fleet.cli.ok("once item -- true");
    fleet.expect(&[]);
    running.send("\n").finish().success();
    fleet.expect(&[]);
    fleet.verify();
}

#[test]
#[ignore = "long level"]
fn job_that_always_fails_alerts_once_even_while_it_runs_again() {
    let Some(mut fleet) = Fleet::start() else {
        return;
    };
    let alert = r#"{alertname="JobUnhealthy", name="job"}"#;
    fleet.run_job("job", "false").code(1);
    fleet.expect(&[alert]);
    let mut retry = fleet.cli.hold(&scheduled());
    fleet.expect(&[alert]);
    retry.send("\n").finish().success();
    fleet.expect(&[]);
    fleet.verify();
}

#[test]
#[ignore = "long level"]
fn stale_file_alerts_for_its_host() {
    let Some(mut fleet) = Fleet::start() else {
        return;
    };
    fleet.expect_with_cron_on(&["a"], &[r#"{alertname="JobStatusStale", instance="b"}"#]);
    fleet.expect(&[]);
    fleet.verify();
}

#[test]
#[ignore = "long level"]
fn unreachable_server_makes_the_files_stale_but_no_job_vanish() {
    let Some(mut fleet) = Fleet::start() else {
        return;
    };
    fleet.cli.server.kill().unwrap();
    fleet.expect(&[
        r#"{alertname="JobStatusStale", instance="a"}"#,
        r#"{alertname="JobStatusStale", instance="b"}"#,
    ]);
    fleet.verify();
}

#[test]
#[ignore = "long level"]
fn missing_files_alert_but_no_job_vanishes() {
    let Some(mut fleet) = Fleet::start() else {
        return;
    };
    fleet.files.clear();
    fleet.expect_with_cron_on(&[], &[r#"{alertname="JobStatusStale"}"#]);
    fleet.verify();
}

#[test]
#[ignore = "long level"]
fn job_that_vanished_among_others_alerts_until_it_runs_again() {
    let Some(mut fleet) = Fleet::start() else {
        return;
    };
    fleet.cli.redis("FLUSHALL");
    fleet.run_job("frequent", "true").success();
    // It takes up to a day for the nightly job to return.
    for _ in 0..24 * 60 / PHASE {
        fleet.expect(&[r#"{alertname="JobVanished", name="nightly"}"#]);
    }
    fleet.run_job("nightly", "true").success();
    fleet.expect(&[]);
    fleet.verify();
}

#[test]
#[ignore = "long level"]
fn retired_job_has_not_vanished() {
    let Some(mut fleet) = Fleet::start() else {
        return;
    };
    fleet.cli.ok("forget nightly");
    fleet.expect(&[]);
    for job in fleet.cli.client.jobs("*").unwrap() {
        job.forget().unwrap();
    }
    fleet.expect(&[]);
    fleet.verify();
}

#[test]
#[ignore = "long level"]
fn batch_item_that_succeeds_on_a_retry_has_not_vanished() {
    let Some(mut fleet) = Fleet::start() else {
        return;
    };
    fleet.cli.run("once item -- false").code(1);
    fleet.expect(&[r#"{alertname="JobUnhealthy", name="item"}"#]);
    fleet.cli.ok("once item -- true");
    fleet.expect(&[]);
    fleet.verify();
}
