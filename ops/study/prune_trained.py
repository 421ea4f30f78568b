#!/usr/bin/env python3
"""Study of `evolve.prune` with `fitness = "trained"`: the example job across seeds.

    python3 ops/study/prune_trained.py target/release/evoring OUT [--seeds 1,2,3,4,5]

Runs the jobs without results in OUT, then prints the tables of docs/methods/prune.md.
"""

import json

from common import compare, each, example, parser, run, spread


def main():
    arguments = parser(__doc__, "1,2,3,4,5").parse_args()
    found = []
    for seed in arguments.seeds:
        folder, report = run(arguments, f"trained-{seed}", example("prune-trained.toml", seed=seed))
        print(f"seed {seed}: {report['run']['job_seconds']:.0f} s")
        rows = json.loads((folder / "curve.json").read_text())["rows"]
        found.append({(row["steps"], row["net"]): 100 * row["accuracy"] for row in rows})
    values = {key: [run[key] for run in found] for key in found[0]}
    print("\n| Fine-tuning steps | Net | Test accuracy, % | per seed |\n|---|---|---|---|")
    for (steps, net), accuracies in values.items():
        print(f"| {steps} | {net} | {spread(accuracies, 2)} | {each(accuracies, 2)} |")
    for steps in sorted({steps for steps, _ in values if steps > 0}):
        evolved = values.get((steps, "evolved"))
        baselines = [(net, other) for (other_steps, net), other in values.items() if other_steps == steps and net != "evolved"]
        if evolved and baselines:
            compare(f"After {steps} steps, points", [(f"evolved − {net}", evolved, other) for net, other in baselines], 2)


if __name__ == "__main__":
    main()
