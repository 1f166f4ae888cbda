//! `--help` and the man pages. The examples are parsed by a unit test next to their definition.

use std::fs;

use crate::prelude::*;

/// Returns the subcommands that the program's help lists.
fn subcommands(cli: &Cli) -> Vec<String> {
    let help = cli.ok("-h");
    let (_, list) = help.split_once("Commands:\n").unwrap();
    let rows = list.lines().take_while(|line| !line.is_empty());
    let names = rows.filter_map(|row| row.strip_prefix("  ")?.split(' ').next());
    let names = names.filter(|name| !["", "help"].contains(name));
    let names: Vec<_> = names.map(String::from).collect();
    assert!(names.iter().any(|name| name == "run"), "{help}");
    names
}

/// Returns the long options that `help` lists under its connection heading.
fn connection_options(help: &str) -> Vec<&str> {
    let section = help.split_once("\nConnection:\n").unwrap_or_default().1;
    let rows = section.lines().filter(|line| line.starts_with("      --"));
    rows.filter_map(|row| row.split_whitespace().next())
        .collect()
}

/// Returns the nonempty lines of the examples in `help`.
fn examples(help: &str) -> Vec<&str> {
    let (_, section) = help.split_once("\nExamples:\n").unwrap();
    let lines = section.lines().map(str::trim);
    lines.filter(|line| !line.is_empty()).collect()
}

#[rstest]
fn help_fits_in_80_columns(mut cli: Cli, #[values("-h", "--help")] flag: &str) {
    for command in subcommands(&cli).into_iter().chain([String::new()]) {
        for columns in ["", "200"] {
            cli.set("COLUMNS", columns);
            let help = cli.ok(&format!("{command} {flag}"));
            for line in help.lines() {
                assert!(line.chars().count() <= 80, "{command} {flag}: {line}");
            }
            // An example that was wrapped could not be pasted into a shell.
            let lines = examples(&help);
            for pair in lines.windows(2).filter(|pair| !pair[1].starts_with('#')) {
                let is_intact = pair[0].starts_with('#') || pair[0].ends_with('\\');
                assert!(is_intact, "{command} {flag}: {pair:?}");
            }
            assert!(lines.iter().any(|line| line.starts_with('#')), "{help}");
        }
    }
}

#[rstest]
fn help_wraps_to_a_narrow_terminal(cli: Cli) {
    let mut shell = cli.terminal("stty cols 60 rows 24; NO_COLOR=1 leasehold run --help");
    let output = shell.finish().success();
    let help = String::from_utf8_lossy(&output.get_output().stdout);
    assert_contains_all(&help, &["--hold-at-least"]);
    for line in help.lines() {
        assert!(line.chars().count() <= 60, "{line}");
    }
}

#[rstest]
#[ignore = "long level"]
fn connection_options_are_listed_once_and_accepted_everywhere(cli: Cli) {
    let help = cli.ok("--help");
    let options = connection_options(&help);
    assert!(options.contains(&"--namespace"), "{options:?}");
    assert_eq!(connection_options(&cli.ok("-h")), ["--url"]);

    let with_value = |option: &&str| {
        if help.contains(&format!("      {option} <")) {
            format!("{option} 1")
        } else {
            option.to_string()
        }
    };
    let all = options.iter().map(with_value).collect::<Vec<_>>().join(" ");
    for command in subcommands(&cli) {
        for flag in ["-h", "--help"] {
            // An unknown option would be rejected before the help flag is reached.
            let help = cli.ok(&format!("{command} {all} {flag}"));
            if command == "install-docs" {
                assert!(!help.contains("--url"), "{help}");
            } else {
                assert_eq!(connection_options(&help), ["--url"], "{help}");
                assert_contains_all(&help, &["'leasehold --help'"]);
            }
        }
    }
}

#[rstest]
fn unlisted_option_applies_before_and_after_the_subcommand(cli: Cli) {
    let _holder = cli.hold("--namespace shop run");
    cli.run("run -n --namespace shop job -- true").code(1);
    cli.ok("run -n job -- true");
}

#[rstest]
#[ignore = "long level"]
fn each_man_page_has_the_examples_of_its_command(cli: Cli) {
    cli.ok("install-docs .");
    let commands = subcommands(&cli);
    let pages = fs::read_dir(cli.path("man/man1")).unwrap();
    assert_eq!(pages.count(), commands.len() + 1);
    for command in commands.into_iter().chain([String::new()]) {
        let name = format!("leasehold {command}").trim().replace(' ', "-");
        let page = fs::read_to_string(cli.path(&format!("man/man1/{name}.1"))).unwrap();
        let (_, section) = page.split_once(".SH EXAMPLES\n").unwrap();
        let section = section.split(".SH").next().unwrap();
        let section = section.replace(r"\-", "-").replace(r"\(aq", "'");
        let section = section.replace(r"\(ti", "~").replace(r"\e", r"\");
        let lines = section.lines().filter(|line| !line.starts_with('.'));
        let lines = lines.map(|line| line.trim_start_matches(r"\&").trim());
        let actual: Vec<_> = lines.map(|line| line.trim_end_matches(':')).collect();

        let help = cli.ok(&format!("{command} --help"));
        let mut expected = examples(&help);
        for line in &mut expected {
            *line = line.trim_start_matches("# ");
        }
        assert_eq!(actual, expected, "{name}");
    }
}

#[rstest]
fn main_man_page_describes_every_connection_option(cli: Cli) {
    cli.ok("install-docs .");
    let page = fs::read_to_string(cli.path("man/man1/leasehold.1")).unwrap();
    let page = page.replace(r"\-", "-");
    let help = cli.ok("--help");
    assert_contains_all(&page, &connection_options(&help));
    assert_contains_all(&page, &["LEASEHOLD_CLUSTER", "LEASEHOLD_NAMESPACE"]);
}
