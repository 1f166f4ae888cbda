#!/usr/bin/env python3
"""Applies each mutant in this directory to the working tree in turn, and fails unless a test catches it."""

import argparse
import os
import subprocess
import sys
import tomllib
from pathlib import Path


def selection_of(mutant):
    return mutant.get("cargo_test", "--workspace --test primitives")


def passes(selection):
    command = ["cargo", "test", *selection.split()]
    subprocess.run([*command, "--quiet", "--no-run"], check=True)
    # That test edits the scripts itself, so it can fail for a harmless mutant.
    command += ["--quiet", "--", "--skip=injected_bugs_are_detected"]
    command += ["--include-ignored", "--skip=serial_"]
    return subprocess.run(command).returncode == 0


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("filter", nargs="?", default="", help="part of a mutant's name")
parser.add_argument("--check", action="store_true", help="only check that the mutants apply")
args = parser.parse_args()
os.chdir(Path(__file__).resolve().parents[2])

lists = sorted(Path("tests/mutants").glob("*.toml"))
mutants = [mutant for path in lists for mutant in tomllib.loads(path.read_text())["mutant"]]
mutants = [mutant for mutant in mutants if args.filter in mutant["name"]]
if not mutants:
    sys.exit("no mutant matches")

for mutant in mutants:
    if Path(mutant["file"]).read_text().count(mutant["old"]) != 1:
        sys.exit(f"out of date: {mutant['name']}")
if args.check:
    sys.exit()

for selection in dict.fromkeys(map(selection_of, mutants)):
    if not passes(selection):
        sys.exit(f"the tests fail without a mutant: cargo test {selection}")

missed = 0
for mutant in mutants:
    file = Path(mutant["file"])
    source = file.read_text()
    try:
        file.write_text(source.replace(mutant["old"], mutant["new"]))
        is_missed = passes(selection_of(mutant))
    finally:
        file.write_text(source)
    missed += is_missed
    print(f"{'missed' if is_missed else 'caught'}: {mutant['name']}", flush=True)
if missed:
    sys.exit(f"missed {missed} of {len(mutants)} mutants")
