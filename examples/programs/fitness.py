"""Plain fitness functions with no dependency on Evoring."""

import numpy as np


def onemax(bits):
    return (sum(bits),)


def two(x):
    return [float(x[0] ** 2 + x[1] ** 2), float((x[0] - 1) ** 2 + x[1] ** 2)]


def shifted(x):
    return float(np.sum((np.asarray(x) - 1) ** 2))
