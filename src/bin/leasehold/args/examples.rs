//! The examples in `--help` and the man pages.

/// A task, and the shell command that performs it.
pub(crate) type Example = (&'static str, &'static str);

/// Returns the examples of the program or of a subcommand.
///
/// Tests require at least two for each, which must parse and fit in 80 columns. Continue a long
/// command on the next line with a backslash.
pub(crate) fn of(command: &clap::Command) -> &'static [Example] {
    match command.get_name() {
        "leasehold" => &[
            (
                "Select the server for the following commands",
                "export LEASEHOLD_URL=redis://redis.example.com:6379/",
            ),
            (
                "Deploy from one host at a time",
                "leasehold run deploy -- ./deploy.sh",
            ),
            (
                "Run a nightly job on one of several hosts (from each crontab)",
                "leasehold once --schedule '0 3 * * *' --max-hold 1h report -- report.sh",
            ),
        ],
        "run" => &[
            (
                "Deploy from one host at a time, waiting up to 10 minutes for a turn",
                "leasehold run --wait 10m deploy -- ./deploy.sh",
            ),
            (
                "Apply any pending schema migrations, from one host at a time",
                "./manage.py migrate --check || leasehold run schema -- ./manage.py migrate",
            ),
            (
                "Start a daemon, which must not keep the lock",
                "leasehold run --close deploy -- ./restart-server.sh",
            ),
            (
                "Allow three concurrent conversions across all hosts",
                "leasehold run --permits 3 convert -- ffmpeg -i talk.mov talk.mp4",
            ),
            (
                "Run ten commands on three GPUs; each finds its GPU in $LEASEHOLD_NAME",
                "seq 10 | xargs -P10 -n1 leasehold run --any gpu:0,gpu:1,gpu:2 -- ./train.sh",
            ),
        ],
        "once" => &[
            (
                "Run a nightly job on one of several hosts (from each crontab)",
                "leasehold once --schedule '0 3 * * *' --max-hold 1h report -- report.sh",
            ),
            (
                "Run a one-off task on one host, and never again",
                "leasehold once backfill:thumbnails -- ./backfill.sh",
            ),
            (
                "Rerun last night's job by hand, although it succeeded",
                "leasehold once --force --schedule '0 3 * * *' report -- report.sh",
            ),
            (
                "Run a pipeline as one job, and upload only a complete dump",
                "leasehold once --schedule @daily --max-hold 1h backup -- \\\n    \
                 bash -o pipefail -c 'dump | gzip > backup.tmp && upload < backup.tmp'",
            ),
        ],
        "status" => &[
            (
                "Find out which jobs failed or did not run last night",
                "leasehold status",
            ),
            (
                "From cron, send mail if a backup failed or is an hour late",
                "leasehold status --quiet 'backup:*' --grace 1h",
            ),
        ],
        "history" => &[
            (
                "See where and when a job ran, and how each attempt ended",
                "leasehold history report",
            ),
            (
                "Pass the latest attempt to a script",
                "leasehold history report --json | jq '.[0]'",
            ),
        ],
        "forget" => &[
            (
                "Stop monitoring a job that you have retired",
                "leasehold forget report",
            ),
            (
                "Allow a one-off task to run again",
                "leasehold forget backfill:thumbnails",
            ),
        ],
        "list" => &[
            ("See which locks are in use", "leasehold list"),
            ("Monitor the GPU locks", "leasehold list --watch 'gpu:*'"),
            (
                "Print the locks of all orders as JSON",
                "leasehold list 'order:*' --json",
            ),
        ],
        "show" => &[
            (
                "Find out who holds a lock and who is waiting for it",
                "leasehold show deploy",
            ),
            (
                "Save the details for an incident report",
                "leasehold show deploy --json > deploy-lock.json",
            ),
            (
                "From a script, check whether a deployment is in progress",
                "leasehold show --quiet deploy && echo 'deployment in progress'",
            ),
        ],
        "unlock" => &[
            (
                "Free the lock of a host that has crashed, after a confirmation prompt",
                "leasehold unlock --force deploy",
            ),
            (
                "Revoke all permits of a semaphore from a script",
                "leasehold unlock --force --yes --kind semaphore convert",
            ),
        ],
        "doctor" => &[
            (
                "Check a server before you rely on it",
                "leasehold doctor --url redis://redis.example.com:6379/",
            ),
            (
                "Fail a CI job if a finding is unsafe, and keep the findings",
                "leasehold doctor --json > findings.json",
            ),
        ],
        "end-quarantine" => &[
            (
                "Start using three new Redlock nodes right away",
                "leasehold end-quarantine --redlock redis://r1,redis://r2,redis://r3",
            ),
            (
                "Start using a new standalone server, from a provisioning script",
                "leasehold end-quarantine --restart-quarantine --yes",
            ),
        ],
        "install-docs" => &[
            (
                "Install where man looks if ~/.cargo/bin is on PATH",
                "leasehold install-docs ~/.cargo/share",
            ),
            (
                "Install where bash and fish look for your completions",
                "leasehold install-docs ~/.local/share",
            ),
            (
                "Install for all users",
                "sudo \"$(command -v leasehold)\" install-docs /usr/local/share",
            ),
        ],
        _ => &[],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::help;

    /// Returns the arguments of each call of `leasehold` in a shell command.
    fn invocations(script: &str) -> Vec<Vec<String>> {
        let words = shlex::split(&script.replace("\\\n", "")).expect(script);
        let commands = words.split(|word| ["|", "||", "&&", ">"].contains(&word.as_str()));
        let calls = commands.filter_map(|words| {
            let start = words.iter().position(|word| word == "leasehold")?;
            Some(words[start..].to_vec())
        });
        calls.collect()
    }

    #[test]
    fn every_command_has_examples_that_the_parser_accepts() {
        let program = help::parser();
        for command in [&program].into_iter().chain(program.get_subcommands()) {
            let name = command.get_name();
            let mut has_example = false;
            for (_, script) in of(command) {
                for arguments in invocations(script) {
                    let matches = help::parser().try_get_matches_from(arguments);
                    let matches = matches.unwrap_or_else(|e| panic!("{script}: {e}"));
                    has_example |= name == "leasehold" || matches.subcommand_name() == Some(name);
                }
            }
            assert!(has_example, "no example of {name} calls it");
        }
    }
}
