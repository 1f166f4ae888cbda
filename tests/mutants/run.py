#!/usr/bin/env python3
"""Tests the mutants that cargo-mutants generates, and those in handwritten.toml.

`cargo mutants` rebuilds the workspace and reruns every suite for each mutant. This script compiles
all mutants into one build, selects one through an environment variable (mutant schemata: Untch,
Offutt and Harrold, 1993), and runs only the tests that reached its function in an unmutated run.
It fails if that baseline fails, or if a survivor is not explained in survivors.toml.

Requires Python 3.11 and cargo-mutants. Coverage and results are kept in target/mutants.
"""

import argparse
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import tomllib
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
OUT = ROOT / "target/mutants"
TREE = OUT / "tree"
SUITES = ["primitives", "conformance", "faults", "deployment", "observability"]
SWITCH = """
fn mutant(function: &str, id: &str) -> bool {
    use std::{env, fs, sync::LazyLock};
    static ACTIVE: LazyLock<String> = LazyLock::new(|| env::var("MUTANT").unwrap_or_default());
    static COVERAGE: LazyLock<Option<String>> = LazyLock::new(|| env::var("COVERAGE").ok());
    if let Some(directory) = &*COVERAGE && !function.is_empty() {
        let _ = fs::File::create(format!("{directory}/{function}"));
    }
    *ACTIVE == id
}
"""
# Reports the function on the first call only.
CONDITION = """{{
    static SEEN: std::sync::atomic::AtomicBool = std::sync::atomic::AtomicBool::new(false);
    let seen = SEEN.swap(true, std::sync::atomic::Ordering::Relaxed);
    mutant(if seen {{ "" }} else {{ "{function}" }}, r#"{name}"#)
}}"""


@dataclass
class Mutant:
    name: str
    file: str
    start: int
    end: int
    new: str
    cargo_test: str = "--workspace --test primitives"
    handwritten: bool = False

    def __post_init__(self):
        """Finds the enclosing function, relying on rustfmt's indentation."""
        self.source, self.body, self.function = (ROOT / self.file).read_text(), None, None
        pattern = r"^( *)(?:pub\S* )?fn (\w+)((?:(?![;}]\n).)*?)\{\n(.*?)^\1\}"
        for match in re.finditer(pattern, self.source, re.M | re.S):
            # A function that returns `impl Trait` cannot have two bodies.
            if match.start(4) <= self.start < match.end(4) and "-> impl" not in match[3]:
                self.body = match.span(4)
                index = self.source.count(f"fn {match[2]}", 0, match.start())
                self.function = f"{self.file.replace('/', '.')}.{match[2]}.{index}"

    def apply(self, start=0, end=None):
        return self.source[start : self.start] + self.new + self.source[self.end : end]


def list_mutants():
    seen = Counter()
    for entry in json.loads(subprocess.check_output(["cargo", "mutants", "--list", "--json"])):
        lines = (ROOT / entry["file"]).read_text().splitlines(keepends=True)
        start, end = (
            len("".join(lines[: at["line"] - 1])) + at["column"] - 1
            for at in (entry["span"]["start"], entry["span"]["end"])
        )
        # Number duplicates instead of keeping line numbers, which change with every edit.
        name = re.sub(r":\d+:\d+:", ":", entry["name"], count=1)
        seen[name] += 1
        name += f" #{seen[name]}" if seen[name] > 1 else ""
        yield Mutant(name, entry["file"], start, end, entry["replacement"])
    for entry in tomllib.loads((HERE / "handwritten.toml").read_text())["mutant"]:
        name, old = f"{entry['file']}: {entry.pop('name')}", entry.pop("old")
        source = (ROOT / entry["file"]).read_text()
        if source.count(old) != 1:
            sys.exit(f"out of date: {name}")
        start = source.index(old)
        yield Mutant(name, start=start, end=start + len(old), handwritten=True, **entry)


def write_tree(changed):
    """Copies the repository with the given files replaced. Touches only files that differ."""
    listing = subprocess.check_output(["git", "ls-files", "-co", "--exclude-standard"], text=True)
    for file in listing.splitlines():
        content = changed[file].encode() if file in changed else (ROOT / file).read_bytes()
        if not (TREE / file).exists() or (TREE / file).read_bytes() != content:
            (TREE / file).parent.mkdir(parents=True, exist_ok=True)
            (TREE / file).write_bytes(content)
            shutil.copymode(ROOT / file, TREE / file)


def build(mutants):
    """Compiles the mutants that are viable. Returns them, and the test executables."""
    while True:
        files, branches = {}, {}
        for mutant in sorted(mutants, key=lambda mutant: mutant.body, reverse=True):
            text, at = files.get(mutant.file, mutant.source + SWITCH), mutant.body[0]
            condition = CONDITION.format(**vars(mutant))
            branch = f"if {condition} {{ return {{\n{mutant.apply(*mutant.body)}}}; }}\n"
            files[mutant.file] = text[:at] + branch + text[at:]
            branches[mutant.name] = branch.encode()
        write_tree(files)
        command = "cargo test --workspace --no-run --message-format=json --lib".split()
        command += [f"--test={suite}" for suite in SUITES]
        cargo = subprocess.run(command, cwd=TREE, capture_output=True, text=True)
        messages = [json.loads(line) for line in cargo.stdout.splitlines()]
        if cargo.returncode == 0:
            tests = [m for m in messages if m.get("executable") and m["profile"]["test"]]
            return mutants, {test["target"]["name"]: test for test in tests}
        errors = [m["message"] for m in messages if m.get("message", {}).get("level") == "error"]
        spans = [span for error in errors for span in error["spans"] if span["is_primary"]]

        def compiles(mutant):
            start = files[mutant.file].encode().index(branches[mutant.name])
            extent = range(start, start + len(branches[mutant.name]))
            return not any(s["file_name"] == mutant.file and s["byte_start"] in extent for s in spans)

        viable = list(filter(compiles, mutants))
        if len(viable) == len(mutants):
            sys.exit("".join(error["rendered"] for error in errors) + cargo.stderr)
        mutants = viable


def run(command, timeout, cwd=TREE, **env):
    """Returns "passed", "failed" or "timeout"."""
    quiet = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.DEVNULL)
    process = subprocess.Popen(command, cwd=cwd, env=os.environ | env, process_group=0, **quiet)
    try:
        return "failed" if process.wait(timeout) else "passed"
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        return "timeout"


class Tests:
    """The tests of the instrumented build. Each is named "SUITE TEST"."""

    def __init__(self, suites, pool):
        self.suites = suites
        names = [name for suite in suites for name in self.list(suite)]
        self.coverage = {name: c for name, c in load("coverage.json").items() if name in names}
        new = [name for name in names if name not in self.coverage]
        failed = [name for name, ok in zip(new, pool.map(self.run_baseline, new)) if not ok]
        (OUT / "coverage.json").write_text(json.dumps(self.coverage))
        if failed:
            sys.exit("the unmutated baseline failed:\n" + "\n".join(failed))

    def list(self, suite):
        def names(*flags):
            command = [self.suites[suite]["executable"], "--list", *flags]
            return set(re.findall(r"(?m)^(.*): test$", subprocess.check_output(command, text=True)))

        return [f"{suite} {name}" for name in sorted(names() - names("--ignored"))]

    def run(self, name, timeout, **env):
        suite, test = name.split()
        package = Path(self.suites[suite]["manifest_path"]).parent
        return run([self.suites[suite]["executable"], "--exact", test], timeout, package, **env)

    def run_baseline(self, name):
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
            os.chmod(directory, 0o777)  # Some tests drop their privileges.
            start = time.monotonic()
            if self.run(name, 300, COVERAGE=directory) == "passed":
                seconds = time.monotonic() - start
                self.coverage[name] = {"seconds": seconds, "functions": os.listdir(directory)}
        return name in self.coverage

    def reaching(self, mutant):
        """Lists unit tests first, then alternates between modules, fastest tests first."""
        rank, seen = {}, defaultdict(int)
        for name, baseline in sorted(self.coverage.items(), key=lambda item: item[1]["seconds"]):
            if mutant.function in baseline["functions"]:
                module, case = name.split("::")[0], tuple(name.split("::")[:2])
                seen[case] += 1
                seen[module] += seen[case] == 1
                rank[name] = () if name.startswith("leasehold ") else (seen[case], seen[module])
        return sorted(rank, key=rank.get)

    def kill(self, mutant, candidates):
        for name in candidates:
            timeout = 10 + 3 * self.coverage[name]["seconds"]
            # To rule out flakiness, the test must fail, pass without the mutant, and fail again.
            if (
                self.run(name, timeout, MUTANT=mutant.name) != "passed"
                and self.run(name, timeout) == "passed"
                and (outcome := self.run(name, timeout, MUTANT=mutant.name)) != "passed"
            ):
                return outcome, name
        return "passed", f"{len(candidates)} tests"


def test_with_rebuilds(mutants):
    write_tree({})
    for arguments in {mutant.cargo_test for mutant in mutants}:
        subprocess.run(["cargo", "test", "-q", "--no-run", *arguments.split()], cwd=TREE, check=True)
        if failed := failing_tests(arguments.split()):
            sys.exit("the unmutated baseline failed:\n" + "\n".join(failed))
    for mutant in mutants:
        write_tree({mutant.file: mutant.apply()})
        arguments = mutant.cargo_test.split()
        if run(["cargo", "test", "--no-run", *arguments], None) != "passed":
            yield mutant, "unviable", "does not compile"
        # To rule out flakiness, a test must fail twice.
        elif (failed := failing_tests(arguments)) and (
            failed := failing_tests(arguments, failed[:3])
        ):
            yield mutant, "failed", " ".join(failed)
        else:
            yield mutant, "passed", mutant.cargo_test


def failing_tests(arguments, names=()):
    # That test edits the scripts itself, so it can fail for a harmless mutant.
    command = ["cargo", "test", *arguments, "--", "--skip=injected_bugs_are_detected", *names]
    cargo = subprocess.run(["timeout", "300", *command], cwd=TREE, capture_output=True, text=True)
    failed = re.findall(r"(?m)^test (\S+) .*FAILED$", cargo.stdout)
    if cargo.returncode and not failed:
        sys.exit(f"{cargo.stdout}{cargo.stderr}hung or crashed: {' '.join(command)}")
    return failed


def load(file):
    return json.loads((OUT / file).read_text()) if (OUT / file).exists() else {}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("mutants", nargs="?", default="", help="regex that selects mutants")
    parser.add_argument("--tests", default="", help="regex that selects tests")
    parser.add_argument("--max-tests", type=int, help="most tests to run per mutant")
    parser.add_argument("--iterate", action="store_true", help="reuse earlier kills and baseline")
    parser.add_argument("--jobs", type=int, default=10)
    args = parser.parse_args()
    os.chdir(ROOT)
    os.environ.update(CARGO_TARGET_DIR=str(OUT / "build"), RUST_BACKTRACE="0")
    os.environ.setdefault("LEASEHOLD_SERVER_BIN", str(ROOT / ".ci/server"))

    if not args.iterate:
        (OUT / "coverage.json").unlink(missing_ok=True)
    mutants, results = list(list_mutants()), load("results.json")
    selected = [mutant for mutant in mutants if re.search(args.mutants, mutant.name)]
    if not selected:
        sys.exit("no mutant matches")
    done = {name for name, (outcome, _) in results.items() if args.iterate and outcome != "survived"}
    pending = [mutant for mutant in selected if mutant.name not in done]

    def record(mutant, outcome, test):
        outcome = {"passed": "survived", "failed": "killed"}.get(outcome, outcome)
        results[mutant.name] = outcome, test
        (OUT / "results.json").write_text(json.dumps(results, indent=1))
        line = mutant.source.count("\n", 0, mutant.start) + 1
        print(f"{outcome:8} {mutant.name} (line {line}): {test}", flush=True)

    def test(mutant):
        if mutant not in viable:
            return "unviable", "does not compile"
        _, last_killer = results.get(mutant.name, (None, None))
        candidates = [name for name in tests.reaching(mutant) if re.search(args.tests, name)]
        candidates.sort(key=lambda name: name != last_killer)
        return tests.kill(mutant, candidates[: args.max_tests])

    if switched := [mutant for mutant in pending if mutant.body]:
        unviable = {name for name in done if results[name][0] == "unviable"}
        viable, suites = build([m for m in mutants if m.body and m.name not in unviable])
        with ThreadPoolExecutor(args.jobs) as pool:
            tests = Tests(suites, pool)
            for mutant, result in zip(switched, pool.map(test, switched)):
                record(mutant, *result)
    if rebuilt := [mutant for mutant in pending if not mutant.body]:
        for result in test_with_rebuilds(rebuilt):
            record(*result)

    print(dict(Counter(results[mutant.name][0] for mutant in selected)))
    entries = tomllib.loads((HERE / "survivors.toml").read_text()).get("survivor", [])
    explained = {name for entry in entries for name in entry["mutants"]}
    problems = [f"no such mutant: {name}" for name in explained - {m.name for m in mutants}]
    for mutant in selected:
        outcome, _ = results[mutant.name]
        if outcome == "survived" and mutant.name not in explained:
            problems.append(f"unexplained survivor: {mutant.name}")
        elif outcome != "survived" and mutant.name in explained:
            problems.append(f"no longer a survivor: {mutant.name}")
        elif outcome == "unviable" and mutant.handwritten:
            problems.append(f"out of date: {mutant.name}")
    sys.exit("\n".join(problems) or 0)


if __name__ == "__main__":
    main()
