"""Standard benchmark functions, as a persistent program for `evolve.command`: `functions.py NAME`."""

import json
import math
import sys


def sphere(x):
    return sum(v * v for v in x)


def rastrigin(x):
    return sum(10 + v * v - 10 * math.cos(2 * math.pi * v) for v in x)


def ackley(x):
    mean, cosines = sphere(x) / len(x), sum(math.cos(2 * math.pi * v) for v in x) / len(x)
    return 20 + math.e - 20 * math.exp(-0.2 * math.sqrt(mean)) - math.exp(cosines)


def front(x, shape):
    """ZDT1 to 3 (Zitzler, Deb and Thiele 2000)."""
    g = 1 + 9 * sum(x[1:]) / (len(x) - 1)
    return [x[0], g * shape(x[0], x[0] / g)]


def zdt1(x):
    return front(x, lambda _, part: 1 - math.sqrt(part))


def zdt2(x):
    return front(x, lambda _, part: 1 - part * part)


def zdt3(x):
    return front(x, lambda first, part: 1 - math.sqrt(part) - part * math.sin(10 * math.pi * first))


# Dimensions, bounds and, for single-objective functions, the target value.
ONE_GOAL = {"sphere": (10, (-5.12, 5.12), 1e-3), "rastrigin": (10, (-5.12, 5.12), 1.0), "ackley": (10, (-32.768, 32.768), 0.1)}
TWO_GOALS = {"zdt1": (30, (0, 1)), "zdt2": (30, (0, 1)), "zdt3": (30, (0, 1))}


if __name__ == "__main__":
    function = globals()[sys.argv[1]]
    for line in sys.stdin:
        print(json.dumps({"value": function(json.loads(line)["x"])}), flush=True)
