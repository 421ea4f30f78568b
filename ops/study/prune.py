#!/usr/bin/env python3
"""Study of `evolve.prune`: five seeds of the example job with the `default` and `paper` presets.

    python3 ops/study/prune.py target/release/evoring OUT [--presets default,paper] [--seeds 31,32,33,34,35]

Runs the jobs without results in OUT, then prints the tables of docs/results.md. The seeds were used for
nothing else; that page describes how the hyperparameters were chosen.
"""

import statistics

from common import compare, each, example, parser, run, spread

PRESETS = {
    "default": {},
    # The `paper` preset is only reported, not compared after fine-tuning, so it runs no baselines.
    "paper": {"l1_same_widths": False, "l1_allocations": 0, "random_search": False, "full_finetuned": False},
}


def rows(arguments, preset, seed):
    text = example("prune-fashion.toml", seed=seed, preset=preset, **PRESETS[preset])
    _, report = run(arguments, f"{preset}-{seed}", text)
    return {row["name"]: row for row in report["result"]["rows"]}


def table(preset, runs):
    print(f"\n### `{preset}`\n\n| Net | Parameters | Compression | Test accuracy, % | per seed |\n|---|---|---|---|---|")
    for name in runs[0]:
        rows = [run[name] for run in runs]
        accuracies = [100 * row["accuracy"] for row in rows]
        parameters = round(statistics.mean(row["parameters"] for row in rows))
        smaller = statistics.mean(row["compression"] for row in rows)
        print(f"| {name} | {parameters:,} | {smaller:.2f} | {spread(accuracies, 2)} | {each(accuracies, 2)} |")


def differences(runs):
    accuracy = lambda name: [100 * run[name]["accuracy"] for run in runs]
    better_l1, better_tuned = (
        [max(pair) for pair in zip(accuracy(f"l1_same_widths_{when}"), accuracy(f"l1_best_{when}"))] for when in ("before", "after")
    )
    questions = [
        ("before fine-tuning: evolved − better L1", accuracy("compressed_before"), better_l1),
        ("before fine-tuning: evolved − random search", accuracy("compressed_before"), accuracy("random_before")),
        ("after: evolved − full net", accuracy("compressed_after"), accuracy("full")),
        ("after: evolved − full net with the same extra epochs", accuracy("compressed_after"), accuracy("full_finetuned")),
        ("after: evolved − L1 at its widths", accuracy("compressed_after"), accuracy("l1_same_widths_after")),
        ("after: evolved − L1 at the best allocation", accuracy("compressed_after"), accuracy("l1_best_after")),
        ("after: evolved − better L1 of each seed", accuracy("compressed_after"), better_tuned),
    ]
    compare("Paired difference, points", questions, 2)


def main():
    options = parser(__doc__, "31,32,33,34,35")
    options.add_argument("--presets", default="default,paper")
    arguments = options.parse_args()
    for preset in arguments.presets.split(","):
        runs = [rows(arguments, preset, seed) for seed in arguments.seeds]
        table(preset, runs)
        if preset == "default":
            differences(runs)


if __name__ == "__main__":
    main()
