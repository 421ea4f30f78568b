#!/usr/bin/env python3
"""Trains the same networks on the CPU, on one GPU, and on two GPU slots with NCCL all-reduce, and compares the results.

Called by check.sh with the path of `evoring`. On a machine with one GPU both slots share it.
"""

import json
import os
import pathlib
import subprocess
import sys
import tempfile

# A job stays pending forever if its workers cannot use their GPU.
TIMEOUT_SECONDS = 1800
# Accuracy tolerance, in percentage points, between runs with the same seed that differ only in rounding.
TOLERANCE = 1.5
JOB = """name = "check"
kind = "train.classify"
{top}
[data]
set = "fashion-mnist"
[network]
{network}
[train]
ranks = {ranks}
shards = {ranks}
epochs = 2
batch_size = 512
"""
NETWORKS = {
    "lenet": 'name = "lenet"',
    "wide": """input_size = [1, 28, 28]
layers = [{ type = "flatten" }, { type = "dense", units = 4096 }, { type = "relu" }, { type = "dense", units = 4096 },
    { type = "relu" }, { type = "dense", units = 10 }]""",
}


def run(evoring, folder, network, gpus, ranks):
    """Runs one job and returns its test accuracy and total duration in seconds."""
    file = folder / "job.toml"
    file.write_text(JOB.format(network=NETWORKS[network], ranks=ranks, top="gpus = 1" if gpus else ""))
    out = folder / f"{network}-{gpus}-{ranks}"
    environment = {**os.environ, "EVORING_CLUSTER": "", "XDG_STATE_HOME": str(folder / "state")}
    command = [evoring, "run", file, "--json", "--workers", "1", "--slots-per-worker", str(ranks), "--gpu-slots", "2", "--out", out]
    done = subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, timeout=TIMEOUT_SECONDS)
    if done.returncode != 0:
        sys.exit(f"{network}, gpus = {gpus}, ranks = {ranks}: failed (see above)")
    lines = map(json.loads, done.stdout.splitlines())
    view = next(line["view"] for line in lines if line["type"] == "end")
    seconds = (view["ended_ms"] - view["started_ms"]) / 1e3
    return {"accuracy": view["metrics"]["accuracy"], "seconds": round(seconds, 1)}


def main():
    evoring = os.path.abspath(sys.argv[1])
    gpus = subprocess.run(["nvidia-smi", "-L"], stdout=subprocess.PIPE, text=True, check=True).stdout.strip().splitlines()
    print("\n".join(gpus), flush=True)
    found, wrong = {"gpus": gpus}, []
    with tempfile.TemporaryDirectory() as name:
        folder = pathlib.Path(name)
        for network in NETWORKS:
            results = {
                "CPU": run(evoring, folder, network, 0, 1),
                "one GPU": run(evoring, folder, network, 1, 1),
                "two GPU slots, NCCL": run(evoring, folder, network, 1, 2),
            }
            found[network] = results
            print(network, json.dumps(results), flush=True)
            expected = results["CPU"]["accuracy"]
            wrong += [f"{network}: {where}" for where, result in results.items() if abs(result["accuracy"] - expected) > TOLERANCE]
    found["outside tolerance"] = wrong
    print(json.dumps(found))
    sys.exit(bool(wrong))


if __name__ == "__main__":
    main()
