#!/usr/bin/env python3
"""Study of `attribution.maps`: the example job across seeds, with images classified by shape and by stripe direction.

    python3 ops/study/attribution.py target/release/evoring OUT [--seeds 1,2,3,4,5]

Runs the jobs without results in OUT, then prints the tables of docs/methods/attribution.md.
"""

import json
import statistics

from common import compare, each, example, parser, run, spread


def maps(arguments, data, seed):
    text = example("attribution-shapes.toml", seed=seed, set=data)
    if data == "stripes":
        text = text.replace("units = 6", "units = 4")
    folder, report = run(arguments, f"{data}-{seed}", text)
    print(f"{data}, seed {seed}: {report['run']['job_seconds']:.0f} s, accuracy {report['result']['metrics']['accuracy']:.1f} %")

    def area(curve):
        return (sum(curve) - (curve[0] + curve[-1]) / 2) / (len(curve) - 1)

    def scores(row):
        shape, stripes = row["relevance_mass"]
        curves = row["curves"]
        return {"score": area(curves["insertion"]) - area(curves["deletion"]), "shapes": 100 * shape, "stripes": 100 * stripes}

    return {row["kind"]: scores(row) for row in json.loads((folder / "scores.json").read_text())["maps"]}


def main():
    arguments = parser(__doc__, "1,2,3,4,5").parse_args()
    for data in ("shapes", "stripes"):
        found = [maps(arguments, data, seed) for seed in arguments.seeds]
        values = {kind: {name: [run[kind][name] for run in found] for name in found[0][kind]} for kind in found[0]}
        print(f"\n`{data}`\n\n| Map | Insertion − deletion | per seed | On shape, % | On stripes, % |\n|---|---|---|---|---|")
        for kind, scores in values.items():
            score, shape, stripes = (scores[name] for name in ("score", "shapes", "stripes"))
            print(f"| {kind} | {spread(score, 3)} | {each(score, 3)} | {spread(shape)} | {spread(stripes)} |")
        learned = values.pop("learned-rules")
        best = max(values, key=lambda kind: statistics.mean(values[kind]["score"]))
        highest = [max(scores) for scores in zip(*(scores["score"] for scores in values.values()))]
        pairs = [(f"learned − {best}", learned["score"], values[best]["score"]), ("learned − best of each seed", learned["score"], highest)]
        compare("Insertion − deletion", pairs, 3)
        compare(f"Relevance mass on the {data}, points", [("learned − input-x-gradient", learned[data], values["input-x-gradient"][data])])


if __name__ == "__main__":
    main()
