#!/usr/bin/env python3
"""PyTorch baseline with two processes: `peers.py allreduce|training RANK ADDRESS`; rank 0 prints one JSON object.

`allreduce`: Gloo all-reduce. `training`: DistributedDataParallel over Gloo, with the network of `main.py`; the address
`alone` runs a single process without DDP. Each process uses one thread.
"""

import json
import os
import statistics
import sys
import time

import torch
import torch.distributed as distributed
from torch import nn

SIZES, REPEATS, STEPS, WARM = (1, 16, 100), 20, 60, 10


def allreduce():
    found = {}
    for megabytes in SIZES:
        values, seconds = torch.ones(megabytes * 250_000), []
        for _ in range(REPEATS + 1):
            distributed.barrier()
            began = time.perf_counter()
            distributed.all_reduce(values)
            seconds.append(time.perf_counter() - began)
            values.fill_(1)
        found[megabytes] = statistics.median(seconds[1:]) * 1e3
    return found


def training(ranks):
    layers = [nn.Flatten(), nn.Linear(3 * 32 * 32, 2048), nn.ReLU(), nn.Linear(2048, 2048), nn.ReLU(), nn.Linear(2048, 500)]
    network = nn.Sequential(*layers)
    if ranks > 1:
        network = nn.parallel.DistributedDataParallel(network)
    optimizer, loss = torch.optim.SGD(network.parameters(), 0.01, momentum=0.9), nn.CrossEntropyLoss()
    images, labels, seconds = torch.randn(32 // ranks, 3, 32, 32), torch.randint(0, 500, (32 // ranks,)), []
    for _ in range(STEPS):
        began = time.perf_counter()
        optimizer.zero_grad()
        loss(network(images), labels).backward()
        optimizer.step()
        seconds.append(time.perf_counter() - began)
    return 32 / statistics.median(seconds[WARM:])


def main():
    what, rank, address = sys.argv[1], int(sys.argv[2]), sys.argv[3]
    torch.set_num_threads(1)
    ranks = 1 if address == "alone" else 2
    if ranks > 1:
        os.environ.update(MASTER_ADDR=address, MASTER_PORT="29711")
        distributed.init_process_group("gloo", rank=rank, world_size=ranks)
    found = allreduce() if what == "allreduce" else training(ranks)
    if rank == 0:
        print(json.dumps(found), flush=True)
    if ranks > 1:
        distributed.destroy_process_group()


if __name__ == "__main__":
    main()
