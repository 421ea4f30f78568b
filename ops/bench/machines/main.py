#!/usr/bin/env python3
"""Benchmarks two-node training and data transfer against raw streams and PyTorch: `make bench-machines`, as root.

The nodes are network namespaces on this host and share its cores. The last line is one JSON object;
times are in seconds unless labeled otherwise.
"""

import argparse
import json
import os
import pathlib
import signal
import statistics
import subprocess
import sys
import tempfile
import time

from network import ADDRESSES, WIRES, Cluster, network, received, start

HERE = pathlib.Path(__file__).parent
ALLREDUCE = 'name = "allreduce"\nkind = "benchmark.allreduce"\n[allreduce]\nsizes_mb = [1, 16, 100]\nranks = 2\n'
# Runs long enough to be killed repeatedly.
SHAPES = """name = "shapes"
kind = "train.classify"
[data]
set = "shapes"
[network]
input_size = [1, 24, 24]
layers = [{ type = "conv", filters = 16, kernel_size = 3 }, { type = "relu" }, { type = "max-pool", kernel_size = 2 },
    { type = "flatten" }, { type = "dense", units = 6 }]
[train]
"""
# 11.5 million parameters.
WIDE = """name = "wide"
kind = "train.classify"
[data]
npz = "FILE"
[network]
input_size = [3, 32, 32]
layers = [{ type = "flatten" }, { type = "dense", units = 2048 }, { type = "relu" }, { type = "dense", units = 2048 },
    { type = "relu" }, { type = "dense", units = 500 }]
[train]
batch_size = 32
shards = 2
epochs = 1
"""


def by_size(view):
    """Maps size in MB to time in ms, from the metrics of an all-reduce benchmark job."""
    return {name.split()[0]: value for name, value in view["metrics"].items()}


def peer(what, machines):
    """Runs the PyTorch baseline: two processes on one node, one on each node, or a single process."""
    places, address = {"one": ([0, 0], "127.0.0.1"), "two": ([0, 1], ADDRESSES[0]), "alone": ([0], "alone")}[machines]
    started = []
    for rank, place in enumerate(places):
        interface = "lo" if machines == "one" else WIRES[place]
        environment = {**os.environ, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": interface}
        command = [sys.executable, HERE / "peers.py", what, rank, address]
        started.append(start(place, command, env=environment, stdout=subprocess.PIPE, text=True))
    return json.loads([process.communicate()[0] for process in started][0])


def streams(program, megabytes):
    """Times two raw streams, one in each direction."""
    with tempfile.NamedTemporaryFile() as certificate:
        address = f"{ADDRESSES[0]}:7499"
        options = {"stdout": subprocess.PIPE, "text": True}
        listener = start(0, [program, "listen", address, certificate.name, megabytes], **options)
        while os.path.getsize(certificate.name) == 0:
            time.sleep(0.01)
        start(1, [program, "connect", address, certificate.name, megabytes], **options).communicate()
        return float(listener.communicate()[0].split()[-1])


def joining(evoring):
    """Measures the time from running `join` until a pending gang starts on the new worker."""
    with Cluster(evoring, 1) as cluster:
        job = cluster.submit(ALLREDUCE)
        began = time.time()
        cluster.join(1)
        view, _ = cluster.wait(job, lambda view: view["started_ms"] is not None)
        return view["started_ms"] / 1e3 - began


def allreduce(evoring, program):
    found = {}
    for mtu in (1500, 9000):
        with network(mtu), Cluster(evoring, 1) as cluster:
            cluster.join(1)
            found[f"two machines, MTU {mtu}"] = by_size(cluster.run(ALLREDUCE))
            found[f"streams, MTU {mtu}"] = {size: streams(program, size) * 1e3 for size in (1, 16, 100)}
            found[f"gloo between two, MTU {mtu}"] = peer("allreduce", "two")
    with network(), Cluster(evoring, 2) as cluster:
        found["one machine"] = by_size(cluster.run(ALLREDUCE))
        found["gloo on one"] = peer("allreduce", "one")
    return {what: {size: round(ms, 2) for size, ms in values.items()} for what, values in found.items()}


def images(path, count):
    import numpy

    random = numpy.random.default_rng(1)
    pixels = lambda count: random.integers(0, 255, (count, 32, 32, 3), dtype=numpy.uint8)
    labels = lambda count: numpy.arange(count) % 500
    numpy.savez(path, x_train=pixels(count), y_train=labels(count), x_test=pixels(500), y_test=labels(500))


def training(evoring, folder):
    """Measures training throughput in images per second, for a network with 11.5 million parameters."""
    images(folder / "few.npz", 8_000)
    text = WIDE.replace("FILE", str(folder / "few.npz"))
    found = {}
    for ranks in (1, 2):
        with Cluster(evoring, ranks) as cluster:
            job, speeds = cluster.submit(f"{text}ranks = {ranks}\n"), {}
            while (view := cluster.show(job))["ended_ms"] is None:
                for progress in view["progress"]:
                    speeds[progress["done"]] = progress["values"].get("images/s", 0)
                time.sleep(0.05)
            found[f"evoring, ranks {ranks}"] = round(statistics.median(speeds.values()), 1)
    found["pytorch, 1 process"] = round(peer("training", "alone"), 1)
    found["pytorch, 2 processes"] = round(peer("training", "one"), 1)
    return found


def done(view):
    return max((progress["done"] for progress in view["progress"]), default=0)


def kill(cluster, number):
    executors = [process for worker in cluster.ask("workers")[0] for process in worker["executors"] if process > 0]
    os.kill(executors[number % len(executors)], signal.SIGKILL)


def recovery(evoring, kills):
    """Kills one of three ranks on two nodes; measures the time until a later step is reported, and the steps repeated."""
    times, lost = [], 0
    with Cluster(evoring, 2) as cluster:
        cluster.join(1)
        job = cluster.submit(f"{SHAPES}epochs = 10000\ncheckpoint_steps = 200\nranks = \"1..3\"\n")
        for number in range(kills):
            before, _ = cluster.wait(job, lambda view: view["slots"] == 3 and done(view) > 0)
            time.sleep(0.3 + 0.01 * number)
            killed = time.time()
            kill(cluster, number)
            broken, _ = cluster.wait(job, lambda view: view["retries"] > before["retries"])
            step, steps = done(broken), []
            has_resumed = lambda view: steps.append(done(view)) or steps[-1] > step
            times.append(cluster.wait(job, has_resumed)[1] - killed)
            # No progress is reported while the gang has no roster.
            lost += step - min(each for each in [step, *steps] if each > 0)
        cluster.ask("cancel", job)
    times.sort()
    slowest = times[min(kills - 1, kills * 99 // 100)]
    return {"kills": kills, "p50": round(times[kills // 2], 2), "p99": round(slowest, 2), "steps lost": lost}


def disturbed(evoring, epochs, pause):
    """Times a training job without faults, with one rank killed every `pause` seconds, and with all ranks killed."""
    found = {}
    for how in ("undisturbed", "a rank killed", "all ranks killed"):
        with Cluster(evoring, 1) as cluster:
            cluster.join(1)
            job, number = cluster.submit(f"{SHAPES}epochs = {epochs}\ncheckpoint_steps = 2000\nranks = \"1..2\"\n"), 0
            next_kill = time.time() + pause
            while (view := cluster.show(job))["ended_ms"] is None:
                if how != "undisturbed" and time.time() >= next_kill:
                    for executor in range(1 if how == "a rank killed" else 2):
                        kill(cluster, number + executor)
                    number, next_kill = number + 1, next_kill + pause
                time.sleep(0.05)
            found[how] = round((view["ended_ms"] - view["started_ms"]) / 1e3, 1)
    found["a rank killed / undisturbed"] = round(found["a rank killed"] / found["undisturbed"], 2)
    return found


def data(evoring, program, folder):
    """Measures the transfer of a 1 GB dataset to four slots on two nodes, against a raw stream in each direction."""
    images(folder / "many.npz", 325_000)
    size = (folder / "many.npz").stat().st_size
    with Cluster(evoring, 2) as cluster:
        cluster.join(2)
        base = received(1)
        text = WIDE.replace("FILE", str(folder / "many.npz")).replace("shards = 2", "shards = 4\nranks = 4")
        job = cluster.submit(text)
        began = ended = None
        while (got := received(1) - base) < size or time.time() - ended < 1:
            now = time.time()
            began = began or (now if got > size / 100 else None)
            ended = now if ended is None or got < size else ended
            time.sleep(0.02)
        cluster.ask("cancel", job)
    return {"sent over the link": round(got / size, 2), "MB/s": round(size / 1e6 / (ended - began)), "streams, MB/s each way": round(1000 / streams(program, 1000))}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("evoring", help="path of a release build of evoring")
    parser.add_argument("streams", help="path of the binary built from streams.rs")
    parser.add_argument("--only", nargs="*", help="run only the named benchmarks")
    parser.add_argument("--kills", type=int, default=50)
    arguments = parser.parse_args()
    evoring, program = arguments.evoring, arguments.streams
    found = {}
    with tempfile.TemporaryDirectory() as name:
        folder = pathlib.Path(name)
        parts = {
            "join": lambda: round(statistics.median(joining(evoring) for _ in range(5)), 2),
            "training": lambda: training(evoring, folder),
            "recovery": lambda: recovery(evoring, arguments.kills),
            "disturbed": lambda: disturbed(evoring, 300, 30),
            "data": lambda: data(evoring, program, folder),
        }
        if not arguments.only or "allreduce" in arguments.only:
            found["allreduce, ms"] = allreduce(evoring, program)
            print(json.dumps(found["allreduce, ms"]), flush=True)
        for part, measure in parts.items():
            if not arguments.only or part in arguments.only:
                with network():
                    found[part] = measure()
                print(f"{part}: {json.dumps(found[part])}", flush=True)
    print(json.dumps(found))


if __name__ == "__main__":
    main()
