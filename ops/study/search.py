#!/usr/bin/env python3
"""Study of `evolve.command` on standard benchmark functions. The baselines are pymoo's NSGA-II and genetic
algorithm, and a DEAP loop that uses the same operators as Evoring.

    pip install pymoo deap
    python3 ops/study/search.py target/release/evoring OUT [--seeds 1,2,…]

Runs the jobs without results in OUT, then prints the table.
"""

import json
import pathlib
import random
import statistics

import numpy as np
from deap import tools
from pymoo.algorithms.moo.nsga2 import NSGA2
from pymoo.algorithms.soo.nonconvex.ga import GA
from pymoo.core.problem import ElementwiseProblem
from pymoo.indicators.hv import HV
from pymoo.optimize import minimize

import functions
from common import parser, run

POPULATION, EVALUATIONS = 100, 25_000
HERE = pathlib.Path(__file__).parent
# Hypervolume reference point, dominated by every solution on the three fronts.
WORST = np.array([1.1, 1.1])


def job(name, dimensions, bounds, goals, seed):
    return f"""name = "{name}"
kind = "evolve.command"
seed = {seed}
[program]
command = ["python3", "functions.py", "{name}"]
start = "once"
workdir = "{HERE}"
[genome]
x = {{ real = [{bounds[0]}, {bounds[1]}], count = {dimensions} }}
[search]
population_size = {POPULATION}
evaluations = {EVALUATIONS}
directions = {json.dumps(["minimize"] * goals)}
"""


def usual(name, dimensions, bounds, goals, seed):
    """Runs pymoo and returns all objective values in evaluation order, and those of its final result."""
    seen = []

    class Problem(ElementwiseProblem):
        def __init__(self):
            super().__init__(n_var=dimensions, n_obj=goals, xl=bounds[0], xu=bounds[1])

        def _evaluate(self, x, out, *args, **kwargs):
            out["F"] = getattr(functions, name)([float(v) for v in x])
            seen.append(out["F"])

    search = (GA if goals == 1 else NSGA2)(pop_size=POPULATION)
    found = minimize(Problem(), search, ("n_eval", EVALUATIONS), seed=seed)
    return seen, np.atleast_2d(found.F)


def loop(name, dimensions, bounds, seed):
    """Runs a search built from DEAP's operators and returns all objective values in evaluation order."""
    random.seed(seed)
    function, seen = getattr(functions, name), []

    def evaluated(genome):
        seen.append(function(genome))
        return seen[-1], genome

    def tournament(members):
        return list(min(random.sample(members, 2))[1])

    low, up = bounds
    random_genome = lambda: [random.uniform(low, up) for _ in range(dimensions)]
    members = [evaluated(random_genome()) for _ in range(POPULATION)]
    while len(seen) < EVALUATIONS:
        children = []
        for _ in range(POPULATION // 2):
            pair = tournament(members), tournament(members)
            if random.random() < 0.9:
                pair = tools.cxSimulatedBinaryBounded(*pair, eta=15, low=low, up=up)
            children += [tools.mutPolynomialBounded(child, eta=20, low=low, up=up, indpb=1 / dimensions)[0] for child in pair]
        members = sorted(members + [evaluated(child) for child in children])[:POPULATION]
    return seen


def evaluations_to(target, values):
    """Returns the number of evaluations needed to reach `target`, or infinity if it was not reached."""
    return next((number for number, value in enumerate(values, 1) if value <= target), float("inf"))


def main():
    arguments = parser(__doc__, "1,2,3,4,5,6,7,8,9,10,11").parse_args()
    print("| Function | Metric | Evoring | pymoo | DEAP | Evoring / pymoo |\n|---|---|---|---|---|---|")
    for name, (dimensions, bounds, target) in functions.ONE_GOAL.items():
        ours, theirs, loops = [], [], []
        for seed in arguments.seeds:
            folder, _ = run(arguments, f"{name}-{seed}", job(name, dimensions, bounds, 1, seed))
            lines = map(json.loads, (folder / "results.jsonl").read_text().splitlines())
            ours.append(evaluations_to(target, (line["value"] for line in lines)))
            theirs.append(evaluations_to(target, usual(name, dimensions, bounds, 1, seed)[0]))
            loops.append(evaluations_to(target, loop(name, dimensions, bounds, seed)))
        ours, theirs, loops = map(statistics.median, (ours, theirs, loops))
        print(f"| {name} | median evaluations to {target} | {ours:,.0f} | {theirs:,.0f} | {loops:,.0f} | {ours / theirs:.2f} |")
    for name, (dimensions, bounds) in functions.TWO_GOALS.items():
        ours, theirs = [], []
        for seed in arguments.seeds:
            folder, report = run(arguments, f"{name}-{seed}", job(name, dimensions, bounds, 2, seed))
            front = np.array([solution["values"] for solution in report["result"]["best"]])
            ours.append(HV(ref_point=WORST)(front))
            theirs.append(HV(ref_point=WORST)(usual(name, dimensions, bounds, 2, seed)[1]))
        ours, theirs = statistics.median(ours), statistics.median(theirs)
        print(f"| {name} | median hypervolume | {ours:.4f} | {theirs:.4f} | – | {ours / theirs:.4f} |")


if __name__ == "__main__":
    main()
