#!/usr/bin/env python3
"""Compares generational and asynchronous search on 16 slots when evaluation times vary widely.

    python3 ops/bench/tasks/uneven.py target/release/evoring [--rounds 3]

Each evaluation sleeps for a log-normal time (sigma 1.5). The last line is one JSON object with, for each search, the
slot utilization until the last evaluation starts and the time to reach the target value.
"""

import argparse
import json
import os
import pathlib
import random
import statistics
import subprocess
import sys
import tempfile
import time

SLOTS, POPULATION, EVALUATIONS, TARGET = 16, 64, 64 * 20, 0.5
MEDIAN_S, SIGMA = 0.05, 1.5


def program(log):
    """Sleeps, prints the value of the sphere function, and logs the start and end times."""
    draw = random.Random(os.getpid())
    with open(log, "a", buffering=1) as file:
        for line in sys.stdin:
            began = time.time()
            time.sleep(draw.lognormvariate(0, SIGMA) * MEDIAN_S)
            value = sum(x * x for x in json.loads(line)["x"])
            file.write(f"{began} {time.time()} {value}\n")
            print(json.dumps({"value": value}), flush=True)


def search(evoring, asynchronous, seed):
    with tempfile.TemporaryDirectory() as folder:
        log, job = pathlib.Path(folder, "log"), pathlib.Path(folder, "job.toml")
        job.write_text(f"""name = "uneven"
kind = "evolve.command"
seed = {seed}
[program]
command = [{json.dumps(sys.executable)}, {json.dumps(os.path.abspath(__file__))}, "--program", {json.dumps(str(log))}]
start = "once"
[genome]
x = {{ real = [-5, 5], count = 5 }}
[search]
population_size = {POPULATION}
evaluations = {EVALUATIONS}
asynchronous = {str(asynchronous).lower()}
""")
        size = ["--workers", "1", "--slots-per-worker", str(SLOTS), "--out", f"{folder}/out"]
        subprocess.run([evoring, "run", job, *size], check=True, capture_output=True)
        lines = [tuple(map(float, line.split())) for line in log.read_text().splitlines()]
    first, last = min(began for began, _, _ in lines), max(began for began, _, _ in lines)
    busy = sum(min(ended, last) - began for began, ended, _ in lines)
    reached = min((ended for _, ended, value in lines if value <= TARGET), default=float("inf"))
    return {"busy": busy / (SLOTS * (last - first)), "seconds_to_value": reached - first}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("evoring", nargs="?")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--program", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.program:
        return program(arguments.program)
    rounds = [{kind: search(arguments.evoring, kind == "asynchronous", seed) for kind in ("generations", "asynchronous")} for seed in range(1, arguments.rounds + 1)]
    medians = {kind: {name: round(statistics.median(each[kind][name] for each in rounds), 3) for name in rounds[0][kind]} for kind in rounds[0]}
    medians["time_ratio"] = round(medians["asynchronous"]["seconds_to_value"] / medians["generations"]["seconds_to_value"], 3)
    print(json.dumps(medians))


if __name__ == "__main__":
    main()
