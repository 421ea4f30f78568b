"""Computes the weight and stiffness of a coil spring under 1,000 lbf. Reads and writes JSON lines.

Based on Sandgren, *Nonlinear integer and discrete programming in mechanical design optimization* (1990).
"""

import json
import math
import sys

FORCE, STRENGTH, MODULUS = 1000.0, 189e3, 11.5e6

for line in sys.stdin:
    spring = json.loads(line)
    wire, coil, turns = (spring[name] for name in ("wire", "coil", "turns"))
    weight = math.pi**2 * coil * wire**2 * (turns + 2) / 4
    stiffness = MODULUS * wire**4 / (8 * coil**3 * turns)
    index = coil / wire
    if index >= 3:
        correction = (4 * index - 1) / (4 * index - 4) + 0.615 / index
        stress = correction * 8 * FORCE * coil / (math.pi * wire**3)
    # An infeasible spring (too tight to wind, or overstressed) gets zero stiffness.
    holds = index >= 3 and stress <= STRENGTH
    print(json.dumps({"value": [weight, stiffness if holds else 0.0]}), flush=True)
