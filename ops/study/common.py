"""Shared helpers for the studies: cached job runs and comparisons across seeds."""

import argparse
import itertools
import json
import re
import statistics
import subprocess
import sys
from pathlib import Path

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"


def parser(document, seeds):
    """Returns a parser with the arguments common to all studies."""
    parser = argparse.ArgumentParser(description=document, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("evoring", help="path of a release build of evoring")
    parser.add_argument("out", type=Path, help="output directory; jobs with existing results are skipped")
    parser.add_argument("--seeds", default=seeds, type=lambda text: [int(seed) for seed in text.split(",")])
    return parser


def example(name, **fields):
    """Returns the text of an example job file with existing keys overridden."""
    text = (EXAMPLES / name).read_text()
    for field, value in fields.items():
        text, count = re.subn(rf"(?m)^{field} = .*$", f"{field} = {json.dumps(value)}", text, count=1)
        assert count == 1, f"{name} has no field {field}"
    return text


def run(arguments, name, text):
    """Runs a job file unless its results exist; returns the output directory and its parsed `report.json`."""
    folder = arguments.out / name
    if not (folder / "report.json").exists():
        arguments.out.mkdir(parents=True, exist_ok=True)
        file = arguments.out / f"{name}.toml"
        file.write_text(text)
        print(f"running {file.name}", file=sys.stderr, flush=True)
        with open(arguments.out / f"{name}.log", "w") as log:
            command = [arguments.evoring, "run", file, "--workers", "2", "--out", folder]
            subprocess.run(command, check=True, stdout=log, stderr=log)
    return folder, json.loads((folder / "report.json").read_text())


def spread(values, digits=1):
    deviation = statistics.stdev(values) if len(values) > 1 else 0.0
    return f"{statistics.mean(values):.{digits}f} ± {deviation:.{digits}f}"


def each(values, digits=1, sign=""):
    return ", ".join(f"{value:{sign}.{digits}f}" for value in values)


def sign_flip(differences):
    """Exact two-sided sign-flip test of mean 0."""
    observed = abs(sum(differences))
    flips = [abs(sum(s * d for s, d in zip(signs, differences))) for signs in itertools.product((1, -1), repeat=len(differences))]
    return sum(flip >= observed - 1e-12 for flip in flips) / len(flips)


def compare(title, pairs, digits=1):
    """Prints a table of paired differences. Each pair is (name, values, baseline values)."""
    print(f"\n| {title} | Mean ± std | per seed | sign-flip p |\n|---|---|---|---|")
    for name, ours, theirs in pairs:
        gaps = [a - b for a, b in zip(ours, theirs)]
        print(f"| {name} | {spread(gaps, digits)} | {each(gaps, digits, '+')} | {sign_flip(gaps):.3f} |")
