"""Loads a job's trained model into PyTorch: python examples/load_model.py evoring-out/prune-fashion"""
import json, pathlib, struct, sys, torch
from torch import nn

MAKE = {
    "conv": lambda e: nn.Conv2d(e["input"][0], e["output"][0], e["kernel_size"], padding=e["padding"]),
    "batch-norm": lambda e: (nn.BatchNorm2d if len(e["input"]) == 3 else nn.BatchNorm1d)(e["input"][0]),
    "relu": lambda e: nn.ReLU(),
    "max-pool": lambda e: nn.MaxPool2d(e["kernel_size"]),
    "average-pool": lambda e: nn.AvgPool2d(e["kernel_size"]),
    "flatten": lambda e: nn.Flatten(),
    "dense": lambda e: nn.Linear(e["input"][0], e["output"][0]),
    "dropout": lambda e: nn.Dropout(e["p"]),
}

def empty(description):
    if "layers" in description:
        return nn.Sequential(*(MAKE[entry["kind"]](entry) for entry in description["layers"]))
    import torchvision  # resnet18, resnet50, mobilenet_v2
    return torchvision.models.get_model(description["name"], num_classes=description["classes"])

def load(folder):
    description = json.loads(pathlib.Path(folder, "model.json").read_text())
    path = pathlib.Path(folder, description["weights"])
    if path.suffix == ".pt":
        return torch.jit.load(path).eval(), description
    raw = bytearray(path.read_bytes())
    start = 8 + struct.unpack("<Q", raw[:8])[0]  # safetensors layout: header length, header, tensor data
    net, state = empty(description), {}
    for name, tensor in json.loads(raw[8:start]).items():
        begin, end = tensor["data_offsets"]
        state[name] = torch.frombuffer(raw[start + begin : start + end], dtype=torch.float32).reshape(tensor["shape"])
    net.load_state_dict(state)
    return net.eval(), description  # normalize inputs as (value / 255 - mean) / std; see description["pixels"]

if __name__ == "__main__":
    net, description = load(sys.argv[1])
    logits = net(torch.zeros(1, *description["input"]))
    print(f"{description['name']}: {sum(p.numel() for p in net.parameters())} parameters, logits {list(logits.shape)}")
