#!/usr/bin/env python3
"""Study of `enrich.gce`: the example job across seeds.

    python3 ops/study/enrich.py target/release/evoring OUT [--seeds 21,22,23,24,25]

Runs the jobs without results in OUT, then prints the tables of docs/methods/enrich.md.
"""

import json

from common import compare, each, example, parser, run, spread

NETWORK, COUNTED, GIVEN = "graph network", "co-occurrence", "none (input objects only)"


def main():
    arguments = parser(__doc__, "21,22,23,24,25").parse_args()
    found, legal = [], []
    for seed in arguments.seeds:
        folder, report = run(arguments, f"rooms-{seed}", example("enrich-rooms.toml", seed=seed))
        scores = json.loads((folder / "scores.json").read_text())
        print(f"seed {seed}: {report['run']['job_seconds']:.0f} s")
        found.append({row["name"]: row for row in scores["methods"]})
        legal.append(100 * scores["valid_relations"])

    def values(name, measure):
        return [100 * seed[name][measure] for seed in found]

    for measure, title in (("recall", "Recall@3 of removed objects, %"), ("room_accuracy", "Room accuracy, %")):
        print(f"\n| {title} | Mean ± std | per seed |\n|---|---|---|")
        for name, row in found[0].items():
            if row[measure] is not None:
                print(f"| {name} | {spread(values(name, measure))} | {each(values(name, measure))} |")
    print(f"\nValid relations, %: {each(legal)}")
    pairs = [(f"recall, graph network − {COUNTED}", values(NETWORK, "recall"), values(COUNTED, "recall"))]
    pairs += [(f"room accuracy, graph network − {GIVEN}", values(NETWORK, "room_accuracy"), values(GIVEN, "room_accuracy"))]
    compare("Difference, points", pairs)


if __name__ == "__main__":
    main()
