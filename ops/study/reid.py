#!/usr/bin/env python3
"""The study of `reid.train`: the methods on the drawn world, each over the same seeds.

    python3 ops/study/reid.py target/release/evoring OUT [--seeds 21,22,23,24,25] [--folder DIR]

Runs what is missing in OUT, then prints the tables of docs/methods/reid.md. With --folder, pictures come from
DIR/SEED (Market-1501's layout) instead of being drawn, for the rows that need no source.
"""

import json
import statistics
from pathlib import Path

from common import compare, each, parser, run, spread

DRAWN = {"source": {"set": "synthetic"}}
NOISE = {"clusters": {"label_noise": 0.2}}
HARD = {"objective": {"agreement_filter": False, "distill_weight": 0.0}}
# Name, and what differs from the defaults.
ROWS = {
    "clusters": {},
    "clusters, half CE": {"objective": {"ce_weight": 0.5}},
    "SCC": {"": {"method": "scc"}},
    "given labels": {"": {"method": "supervised"}},
    "SSKD": {"": {"method": "sskd"}, **DRAWN},
    "SSKD, 20 % flipped": {"": {"method": "sskd"}, **DRAWN, **NOISE},
    "source, then clusters": {"": {"method": "sskd"}, **DRAWN, **HARD},
    "source, then clusters, 20 % flipped": {"": {"method": "sskd"}, **DRAWN, **HARD, **NOISE},
}
PAIRS = [
    ("SCC", "clusters, half CE"),
    ("SCC", "clusters"),
    ("SSKD", "source, then clusters"),
    ("SSKD, 20 % flipped", "SSKD"),
    ("source, then clusters, 20 % flipped", "source, then clusters"),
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

    print("| Method | mAP before, % | mAP, % | each seed | rank-1, % | seconds |\n|---|---|---|---|---|---|")
    for row, runs in found.items():
        before, after, first = ([run[name] for run in runs] for name in ("mAP before training", "mAP", "rank-1"))
        seconds = statistics.median(run["seconds"] for run in runs)
        print(f"| {row} | {spread(before)} | {spread(after)} | {each(after)} | {spread(first)} | {seconds:.0f} |")
    values = {row: [run["mAP"] for run in runs] for row, runs in found.items()}
    pairs = [(f"{ours} − {theirs}", values[ours], values[theirs]) for ours, theirs in PAIRS if {ours, theirs} <= set(values)]
    compare("Paired difference, mAP", pairs)


if __name__ == "__main__":
    main()
