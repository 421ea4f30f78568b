#!/bin/sh
# Runs the GPU checks. Requires a checkout on a machine with an NVIDIA GPU and driver.
# Builds against CUDA-enabled libtorch, then runs ops/gpu/check.py. The last line is one JSON object.
set -eu
cd -- "$(dirname -- "$0")/../.."
make setup CUDA=1
cargo build --release --locked --workspace --bins
exec python3 ops/gpu/check.py "${CARGO_TARGET_DIR:-target}/release/evoring"
