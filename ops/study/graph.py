#!/usr/bin/env python3
"""Study of `graph.lsp`: the example job (ten seeds) with few labels, with all labels, and on point clouds.

    python3 ops/study/graph.py target/release/evoring OUT [--seeds 1]

Runs the jobs without results in OUT, then prints the tables of docs/methods/graph.md. `--seeds` lists each job's first seed.
"""

import json
import statistics

from common import example, parser, run, sign_flip, spread

JOBS = {
    "few labels": {},
    "all labels": {"label_rate": 1.0},
    "point clouds": {"set": "solids", "label_rate": 1.0},
}


def main():
    arguments = parser(__doc__, "1").parse_args()
    for seed in arguments.seeds:
        for name, fields in JOBS.items():
            text = example("graph-lsp.toml", seed=seed, **fields)
            folder, report = run(arguments, f"{name.replace(' ', '-')}-{seed}", text)
            scores = json.loads((folder / "scores.json").read_text())
            labels = next(row["scores"] for row in scores["methods"] if row["name"] == "labels only")
            print(f"\n{name}, seeds {scores['seeds'][0]} to {scores['seeds'][-1]}, {report['run']['job_seconds']:.0f} s\n")
            print(f"| Network | {scores['metric']}, % | Over labels only | positive | sign-flip p | KL |\n|---|---|---|---|---|---|")
            for row in scores["methods"]:
                gaps = [a - b for a, b in zip(row["scores"], labels)]
                positive = f"{sum(gap > 0 for gap in gaps)} of {len(gaps)}"
                compared = f"{spread(gaps, 2)} | {positive} | {sign_flip(gaps):.3f}" if any(gaps) else " | | "
                print(f"| {row['name']} | {spread(row['scores'], 2)} | {compared} | {statistics.mean(row['kl_divergences']):.3f} |")


if __name__ == "__main__":
    main()
