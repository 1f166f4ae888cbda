#!/usr/bin/env python3
"""Measures how many of a random sample of cargo-mutants' mutants the default tier catches.

Building and testing each mutant separately takes ten minutes per survivor. This script instead
compiles them all into one build, where an environment variable enables any subset, and runs the
suite once with all survivors enabled. When a test fails, it is rerun with each mutant alone. A
mutant is caught if the test then reaches it and fails twice, the second time with nothing else
running, and passes without any mutant. One mutant can hide another. Doctests are not run.

It edits the working tree during the build, and restores it.
"""

import argparse
import json
import os
import queue
import random
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

# Logs that the process has reached mutant ID, and returns whether it is enabled.
SWITCH = """{ static IS_ON: std::sync::OnceLock<bool> = std::sync::OnceLock::new();
*IS_ON.get_or_init(|| {
    if let Ok(dir) = std::env::var("MUTANTS_REACHED") { let _ = std::fs::create_dir(dir + "/ID"); }
    std::env::var("MUTANTS").is_ok_and(|ids| ids.split(',').any(|id| id == "ID"))
}) }"""
# The fast suites come first, because they catch most mutants.
ORDER = ["leasehold", "primitives", "suites"]
RESULT = re.compile(r"^test (\S+)(?: - should panic)? \.\.\. (ok|FAILED|ignored)")


def offsets(source, span):
    lines = source.splitlines(keepends=True)
    ends = span["start"], span["end"]
    return [sum(map(len, lines[: end["line"] - 1])) + end["column"] - 1 for end in ends]


def instrument(source, mutants):
    """Prefixes each affected function with its mutated copies. Also returns their line ranges."""
    functions = defaultdict(list)
    for mutant in mutants:
        start, end = offsets(source, mutant["function"]["span"])
        line_start = source.rfind("\n", 0, start) + 1
        body = re.compile(r"(?m)^(?!\s*//).*\{$").search(source, line_start, end).end()
        functions[body, end - 1].append(mutant)
    output, ranges, position = "", {}, 0
    for (body, end), group in sorted(functions.items()):
        output += source[position:body]
        for mutant in group:
            first, last = offsets(source, mutant["span"])
            if mutant["genre"] == "StructField" and source[last] == ",":
                last += 1
            mutated = source[body:first] + mutant["replacement"] + source[last:end]
            line = output.count("\n") + 2
            output += f"\nif {SWITCH.replace('ID', str(mutant['id']))} {{ return {{{mutated}}}; }}\n"
            ranges[mutant["id"]] = range(line, output.count("\n") + 1)
        position = body
    return output + source[position:], ranges


def cargo(*args):
    command = ["cargo", *args, "--workspace", "--message-format=json"]
    result = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
    return result.returncode == 0, [json.loads(line) for line in result.stdout.splitlines()]


def apply(mutants, sources):
    ranges = {}
    for file, source in sources.items():
        text, ranges[file] = instrument(source, [m for m in mutants if m["file"] == file])
        Path(file).write_text(text)
    return ranges


def build(candidates, count):
    """Builds the first `count` candidates that compile. Returns them and the test executables."""
    fixture = Path("tests/cli/fixture.rs")
    sources = {file: Path(file).read_text() for file in {m["file"] for m in candidates}}
    sources[str(fixture)] = fixture.read_text()
    try:
        while True:
            ranges = apply(candidates, sources)
            is_ok, messages = cargo("check", "--lib", "--all-features")
            if is_ok:
                break
            errors = [m["message"] for m in messages if m.get("message", {}).get("level") == "error"]
            unviable = {
                id: error["message"]
                for error in errors
                for span in error["spans"]
                for id, lines in ranges.get(span["file_name"], {}).items()
                if span["line_start"] in lines
            }
            if not unviable:
                sys.exit("\n".join(error["rendered"] for error in errors))
            for mutant in (m for m in candidates if m["id"] in unviable):
                print(f"unviable: {mutant['name']} ({unviable[mutant['id']]})", flush=True)
            candidates = [m for m in candidates if m["id"] not in unviable]
        apply(candidates[:count], sources)
        keep = 'env_clear().envs(env::vars().filter(|(name, _)| name.starts_with("MUTANTS")))'
        fixture.write_text(fixture.read_text().replace("env_clear()", keep))
        is_ok, messages = cargo("test", "--no-run")
        if not is_ok or len(candidates) < count:
            sys.exit("failed to build enough mutants")
    finally:
        for file, source in sources.items():
            Path(file).write_text(source)
    suites = [m for m in messages if m.get("executable") and m["profile"]["test"]]
    rank = {name: index for index, name in enumerate(ORDER)}
    return candidates[:count], sorted(suites, key=lambda s: rank.get(s["target"]["name"], len(rank)))


def run(suite, tests, ids, timeout):
    """Runs tests until one fails, or none ends for `timeout` seconds.

    Returns the tests that passed, one that did not or None, and the mutants that were reached.
    """
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as reached:
        env = dict(os.environ, MUTANTS=",".join(map(str, ids)), MUTANTS_REACHED=reached)
        process = subprocess.Popen(
            [suite["executable"], "--test-threads=10", "--exact", *tests],
            cwd=Path(suite["manifest_path"]).parent, env=env, start_new_session=True, text=True,
            errors="replace", stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
        )  # fmt: skip
        results, pending, failed = queue.Queue(), list(tests), None

        def read():
            for result in filter(None, map(RESULT.match, process.stdout)):
                results.put(result.groups())
            results.put((None, "FAILED"))

        threading.Thread(target=read, daemon=True).start()
        while pending and not failed:
            try:
                test, result = results.get(timeout=timeout)
            except queue.Empty:
                test, result = None, "FAILED"
            if result == "FAILED":
                failed = test or pending[0]
            elif test in pending:
                pending.remove(test)
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        return set(tests) - set(pending), failed, set(map(int, os.listdir(reached)))


def culprits(suite, test, ids):
    start = time.monotonic()
    if run(suite, [test], [], 600)[1]:
        print(f"fails without a mutant: {test}", flush=True)
        return []
    timeout = 30 + 5 * (time.monotonic() - start)

    def is_caught(id):
        _, failed, reached = run(suite, [test], [id], timeout)
        return failed and id in reached

    with ThreadPoolExecutor(16) as pool:
        suspects = [id for id, caught in zip(ids, pool.map(is_caught, ids)) if caught]
    # The load of the other runs may have caused a failure.
    return list(filter(is_caught, suspects))


def test_all(suite, survivors):
    listing = subprocess.check_output([suite["executable"], "--list"], text=True)
    tests = re.findall(r"(?m)^(\S+): test$", listing)
    while tests and survivors:
        passed, failed, reached = run(suite, tests, list(survivors), 120)
        tests = [test for test in tests if test not in passed]
        if failed:
            caught = culprits(suite, failed, sorted(reached & set(survivors)))
            for id in caught:
                if mutant := survivors.pop(id, None):
                    print(f"caught: {mutant['name']} by {failed}", flush=True)
            if not caught:
                print(f"no single mutant fails: {failed}", flush=True)
                tests.remove(failed)
    print(f"finished {suite['target']['name']}", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seed", type=int, required=True)
    parser.add_argument("--count", type=int, default=60)
    args = parser.parse_args()
    os.chdir(Path(__file__).resolve().parents[2])
    os.environ.setdefault("LEASEHOLD_SERVER_BIN", os.path.abspath(".ci/server"))

    mutants = json.loads(subprocess.check_output(["cargo", "mutants", "--list", "--json"]))
    mutants.sort(key=lambda mutant: mutant["name"])
    random.Random(args.seed).shuffle(mutants)
    # About a third do not compile.
    candidates = [dict(m, id=id) for id, m in enumerate(mutants[: 2 * args.count + 10])]
    sample, suites = build(candidates, args.count)

    survivors = {mutant["id"]: mutant for mutant in sample}
    for suite in suites:
        test_all(suite, survivors)
    for mutant in survivors.values():
        print(f"missed: {mutant['name']} (MUTANTS={mutant['id']})")
    print(f"caught {len(sample) - len(survivors)} of {len(sample)}")


main()
