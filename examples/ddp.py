"""A standard PyTorch DistributedDataParallel training script with no dependency on Evoring.

Standalone: `python3 examples/ddp.py`. On a cluster: `evoring run examples/ddp.toml`.
"""

import os

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel


def main():
    if "RANK" in os.environ:
        dist.init_process_group("gloo")
    rank, ranks = (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)
    torch.manual_seed(0)
    inputs = torch.randn(4096, 32)
    targets = torch.sin(inputs.sum(1, keepdim=True))
    model = torch.nn.Sequential(torch.nn.Linear(32, 128), torch.nn.ReLU(), torch.nn.Linear(128, 1))
    trained = DistributedDataParallel(model) if ranks > 1 else model
    optimizer = torch.optim.Adam(trained.parameters(), 1e-3)
    own = range(rank, len(inputs), ranks)
    for epoch in range(20):
        for start in range(0, len(own), 64):
            batch = own[start : start + 64]
            optimizer.zero_grad()
            loss = torch.nn.functional.mse_loss(trained(inputs[list(batch)]), targets[list(batch)])
            loss.backward()
            optimizer.step()
        if rank == 0:
            print(f"epoch {epoch}: loss {loss.item():.4f}")
    if rank == 0:
        torch.save(model.state_dict(), os.path.join(os.environ.get("EVORING_OUTPUT", "."), "model.pt"))


if __name__ == "__main__":
    main()
