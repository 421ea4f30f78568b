#!/usr/bin/env python3
"""Benchmarks task throughput and latency against Ray and Dask: `make bench-tasks`. The last line is one JSON object.

Each round runs all systems in turn; results are medians across rounds.
"""

import argparse
import json
import pathlib
import statistics
import subprocess
import sys
import tempfile
import time

import evoring
import functions
from peers import median_ms, rate

HERE = pathlib.Path(__file__).parent


def built_in(program, coordinators, asynchronous):
    """Measures durable evaluations per second of a trivial built-in function."""
    with tempfile.TemporaryDirectory() as folder:
        size = ["--population-size", "1000", "--generations", "400", "--dimensions", "8"]
        cluster = ["--coordinators", str(coordinators), "--out", folder, "--json"]
        command = [program, "function", "onemax", "--asynchronous", str(asynchronous).lower(), *size, *cluster]
        lines = subprocess.run(command, capture_output=True, check=True, text=True).stdout.splitlines()
    views = [view for line in lines if (view := json.loads(line).get("view"))]
    return views[-1]["evaluated"] / (views[-1]["ended_ms"] - views[-1]["started_ms"]) * 1e3


def executor(calls):
    with evoring.Executor(HERE, workers=2) as pool:
        list(pool.map(functions.same, range(1000)))
        return {
            "calls_per_s": rate(calls, lambda: list(pool.map(functions.same, range(calls)))),
            "one_call_ms": median_ms(lambda: pool.submit(functions.same, 0).result()),
        }


def processes(program, count):
    """Measures items per second with one process per item, against `xargs` as the no-overhead baseline."""

    def timed(command, **options):
        began = time.perf_counter()
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, **options)
        return time.perf_counter() - began

    with tempfile.TemporaryDirectory() as folder:
        items = lambda last: [program, "map", "--workdir", folder, "--out", f"{folder}/out", "--array", f"1-{last}", "--", "true"]
        # Subtract a one-item run to exclude cluster startup and shutdown.
        ours = timed(items(count)) - timed(items(1))
        numbers = "\n".join(map(str, range(count)))
        bare = timed(["xargs", "-P2", "-n1", "true"], input=numbers, text=True)
    return {"evoring_per_s": count / ours, "xargs_per_s": count / bare}


def peer(name, calls):
    output = subprocess.run([sys.executable, HERE / "peers.py", name, str(calls)], capture_output=True, check=True, text=True)
    return json.loads(output.stdout.splitlines()[-1])


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("evoring", help="path of a release build of evoring")
    parser.add_argument("--rounds", type=int, default=3)
    arguments = parser.parse_args()
    rounds = []
    for number in range(1, arguments.rounds + 1):
        measured = {
            "ray": peer("ray", 10_000),
            "dask": peer("dask", 5_000),
            "executor": executor(100_000),
            "processes": processes(arguments.evoring, 5_000),
            "built_in": {
                f"{coordinators}_coordinators_per_s": built_in(arguments.evoring, coordinators, True)
                for coordinators in (1, 3)
            },
        }
        print(f"round {number}: {json.dumps(measured)}", flush=True)
        rounds.append(measured)
    medians = {
        system: {name: round(statistics.median(each[system][name] for each in rounds), 3) for name in values}
        for system, values in rounds[0].items()
    }
    ray, ours = medians["ray"], medians["executor"]
    best = max(ray["tasks_per_s"], ray["actor_calls_per_s"])
    medians["calls_over_ray"] = round(ours["calls_per_s"] / best, 2)
    medians["one_call_over_ray"] = round(ours["one_call_ms"] / ray["one_task_ms"], 2)
    for name, values in medians.items():
        print(f"{name:20} {values}")
    print(json.dumps(medians))


if __name__ == "__main__":
    main()
