#!/usr/bin/env python3
"""Measures the throughput of PyTorch DistributedDataParallel with the `small` encoder, one thread per rank.

    OMP_NUM_THREADS=1 ddp.py RANKS HEIGHT WIDTH      (needs `pip install torch`)

Uses 64 pregenerated random images per rank and step, a triplet loss on each rank's local batch, and
Adam. Compare with `evoring run` of a job with `method = "supervised"`, the same sizes and `num_views = 1`. Its reported
images/s also includes generating and augmenting the images and comparing them across all ranks.
"""

import os
import sys
import time

import torch
import torch.distributed as distributed
import torch.multiprocessing as multiprocessing
import torch.nn.functional as F
from torch import nn
from torch.nn.parallel import DistributedDataParallel

BATCH_SIZE, STEPS, WARM = 64, 60, 10


def encoder():
    layers, inputs = [], 3
    for filters, stride in ((16, 2), (32, 2), (64, 2), (128, 1)):
        layers += [nn.Conv2d(inputs, filters, 3, stride, 1, bias=False), nn.BatchNorm2d(filters), nn.ReLU()]
        inputs = filters
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten())


def triplet(features, same):
    distance = torch.cdist(features, features)
    farthest = (distance - 1e6 * ~same).amax(1)
    nearest = (distance + 1e6 * same).amin(1)
    return F.softplus(farthest - nearest).mean()


def run(rank, ranks, height, width):
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="29711", GLOO_SOCKET_IFNAME="lo")
    torch.set_num_threads(1)
    torch.manual_seed(rank)
    network = encoder()
    if ranks > 1:
        distributed.init_process_group("gloo", rank=rank, world_size=ranks)
        network = DistributedDataParallel(network)
    optimizer = torch.optim.Adam(network.parameters(), 1e-3, weight_decay=5e-4)
    images = torch.randn(BATCH_SIZE, 3, height, width)
    labels = torch.arange(BATCH_SIZE) % (BATCH_SIZE // 4)
    same = labels[:, None] == labels[None]
    seconds = []
    for _ in range(STEPS):
        began = time.perf_counter()
        optimizer.zero_grad()
        triplet(network(images), same).backward()
        optimizer.step()
        seconds.append(time.perf_counter() - began)
    seconds = sorted(seconds[WARM:])
    if rank == 0:
        print(f"{ranks} ranks: {ranks * BATCH_SIZE / seconds[len(seconds) // 2]:.0f} images/s", flush=True)
    if ranks > 1:
        distributed.destroy_process_group()


if __name__ == "__main__":
    ranks, height, width = map(int, sys.argv[1:])
    multiprocessing.spawn(run, (ranks, height, width), nprocs=ranks)
