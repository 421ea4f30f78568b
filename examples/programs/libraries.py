"""Runs three optimization libraries on a cluster. Requires `pip install ./python deap pymoo nevergrad`."""

import random

import evoring
import fitness
import nevergrad
import numpy as np
from deap import algorithms, base, creator, tools
from pymoo.algorithms.moo.nsga2 import NSGA2
from pymoo.core.problem import Problem
from pymoo.optimize import minimize


def deap(pool):
    """Maximizes the number of ones in 20 bits."""
    creator.create("Max", base.Fitness, weights=(1.0,))
    creator.create("Bits", list, fitness=creator.Max)
    toolbox = base.Toolbox()
    toolbox.register("evaluate", fitness.onemax)
    toolbox.register("mate", tools.cxTwoPoint)
    toolbox.register("mutate", tools.mutFlipBit, indpb=0.05)
    toolbox.register("select", tools.selTournament, tournsize=3)
    toolbox.register("map", pool.map)  # evaluates on the cluster
    random.seed(1)
    start = [creator.Bits(random.choices([0, 1], k=20)) for _ in range(20)]
    last, _ = algorithms.eaSimple(start, toolbox, 0.5, 0.2, 60, verbose=False)
    return max(map(sum, last))


def pymoo(pool):
    """Minimizes the distances to (0, 0) and (1, 0); returns the front's size and its largest error."""

    class Two(Problem):
        def _evaluate(self, X, out, *args, **kwargs):
            out["F"] = np.array(list(pool.map(fitness.two, X)))  # evaluates on the cluster

    found = minimize(Two(n_var=2, n_obj=2, xl=-2, xu=2), NSGA2(pop_size=40), ("n_gen", 40), seed=1)
    return len(found.F), float(np.abs(found.X[:, 1]).max())


def of_nevergrad(pool):
    """Minimizes a sphere function centered at (1, 1)."""
    optimizer = nevergrad.optimizers.OnePlusOne(2, budget=200, num_workers=2)
    optimizer.parametrization.random_state.seed(1)
    return optimizer.minimize(fitness.shifted, executor=pool).value  # evaluates on the cluster


if __name__ == "__main__":
    with evoring.Executor() as pool:
        print("DEAP:", deap(pool), "of 20 ones")
        print("pymoo: {} solutions, at most {:.2f} away".format(*pymoo(pool)))
        print("Nevergrad:", np.round(of_nevergrad(pool), 1))
