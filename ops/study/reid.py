#!/usr/bin/env python3
"""Study of `reid.train`: each method on the synthetic dataset, with the same seeds.

    python3 ops/study/reid.py target/release/evoring OUT [--seeds 21,22,23,24,25] [--folder DIR]

Runs the jobs without results in OUT, then prints the tables of docs/methods/reid.md. With --folder, images are read from
DIR/SEED (Market-1501 layout) instead, and methods that need a source dataset are skipped.
"""

import json
import statistics
from pathlib import Path

from common import compare, each, parser, run, spread

SYNTHETIC = {"source": {"set": "synthetic"}}
NOISE = {"clusters": {"label_noise": 0.2}}
HARD = {"objective": {"agreement_filter": False, "distill_weight": 0.0}}
# Row name and its overrides of the defaults.
ROWS = {
    "pseudo-label": {},
    "pseudo-label, half CE": {"objective": {"ce_weight": 0.5}},
    "SCC": {"": {"method": "scc"}},
    "supervised": {"": {"method": "supervised"}},
    "SSKD": {"": {"method": "sskd"}, **SYNTHETIC},
    "SSKD, 20 % label noise": {"": {"method": "sskd"}, **SYNTHETIC, **NOISE},
    "source, then pseudo-label": {"": {"method": "sskd"}, **SYNTHETIC, **HARD},
    "source, then pseudo-label, 20 % label noise": {"": {"method": "sskd"}, **SYNTHETIC, **HARD, **NOISE},
}
PAIRS = [
    ("SCC", "pseudo-label, half CE"),
    ("SCC", "pseudo-label"),
    ("SSKD", "source, then pseudo-label"),
    ("SSKD, 20 % label noise", "SSKD"),
    ("source, then pseudo-label, 20 % label noise", "source, then pseudo-label"),
]


def job(row, seed, folder):
    data = {"folder": str(folder / str(seed))} if folder else {"set": "synthetic"}
    sections = {"": {"name": "study", "kind": "reid.train", "seed": seed}, "data": data}
    if folder:
        sections["encoder"] = {"height": 32, "width": 16}
        sections["clusters"] = {"k1": 16, "k2": 3, "eps": 0.45}
    for section, fields in ROWS[row].items():
        sections[section] = {**sections.get(section, {}), **fields}
    lines = []
    for section, fields in sections.items():
        lines += [f"[{section}]"] if section else []
        lines += [f"{name} = {json.dumps(value)}" for name, value in fields.items()]
    return "\n".join(lines) + "\n"


def metrics(arguments, row, seed):
    name = f"{row.replace(' ', '-').replace(',', '').replace('%', '')}-{seed}"
    _, report = run(arguments, name, job(row, seed, arguments.folder))
    return {**report["result"]["metrics"], "seconds": report["run"]["job_seconds"]}


def main():
    options = parser(__doc__, "21,22,23,24,25")
    options.add_argument("--folder", type=Path)
    arguments = options.parse_args()
    rows = [row for row in ROWS if not (arguments.folder and "source" in ROWS[row])]
    found = {row: [metrics(arguments, row, seed) for seed in arguments.seeds] for row in rows}

    print("| Method | mAP before, % | mAP, % | per seed | rank-1, % | seconds |\n|---|---|---|---|---|---|")
    for row, runs in found.items():
        before, after, first = ([run[name] for run in runs] for name in ("mAP before training", "mAP", "rank-1"))
        seconds = statistics.median(run["seconds"] for run in runs)
        print(f"| {row} | {spread(before)} | {spread(after)} | {each(after)} | {spread(first)} | {seconds:.0f} |")
    values = {row: [run["mAP"] for run in runs] for row, runs in found.items()}
    pairs = [(f"{ours} − {theirs}", values[ours], values[theirs]) for ours, theirs in PAIRS if {ours, theirs} <= set(values)]
    compare("Paired difference, mAP", pairs)


if __name__ == "__main__":
    main()
