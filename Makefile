# Entry points for users and CI. `make help` lists the targets.

CARGO ?= cargo
export CARGO
CACHE := $(or $(EVORING_CACHE),$(or $(XDG_CACHE_HOME),$(HOME)/.cache)/evoring)
DENY := $(CACHE)/cargo-deny/bin/cargo-deny
TARGET := $(or $(CARGO_TARGET_DIR),target)
# Directory in which workers look up datasets by name; `make setup` creates the link.
export EVORING_DATA ?= $(CURDIR)/.evoring-data

GATE := ops/gate.sh
TIDY := python3 ops/tidy

.DEFAULT_GOAL := help
.NOTPARALLEL:
.PHONY: help setup weights demo test test-compose images wheel verify gates simulate simulate-combined fuzz-seeded injected-bugs simulator soak fuzz audit completions
.PHONY: bench-prune bench-reid bench-tasks bench-machines bench-scale bench-raft bench-failover bench-restart bench-raft-programs

# Simulation: number of seeds, first seed, and simulated minutes per seed.
SEEDS ?= 10000
START ?= 1
MINUTES ?= 10
SIMULATOR := $(TARGET)/injected-bugs
SIMULATE := $(SIMULATOR)/simulator/evoring-simulate
# Target directory of the Raft benchmarks, which are a separate package.
BENCH_RAFT := $(TARGET)/bench-raft-build

help:
	@echo 'make demo               set up and run a short pruning job locally (examples/prune-demo.toml)'
	@echo 'make test               set up and run the tests; the last line is "N passed, 0 failed"'
	@echo 'make verify             run all CI checks: format, lints, docs, licenses, dependency rules, simulation, injected bugs, tests'
	@echo 'make images             build the coordinator and worker images from locally compiled binaries'
	@echo 'make wheel              build a Python wheel with all binaries, for pip and uv'
	@echo 'make test-compose       test docker-compose.yml, the dashboards and the alerts (part of make verify)'
	@echo 'make setup              download the build dependencies (into $(CACHE))'
	@echo 'make weights            also download ImageNet-pretrained weights (MobileNetV2, 14 MB)'
	@echo 'make simulate           simulate clusters with fault injection: SEEDS=10000 START=1 MINUTES=10'
	@echo 'make simulate-combined  simulate with membership changes, power cuts, upgrades and clock drift in every seed'
	@echo 'make injected-bugs      check that the simulator detects injected bugs'
	@echo 'make soak               run overnight: 100,000 seeds, longer simulations and the full example'
	@echo 'make fuzz               run one fuzz target: TARGET_NAME=worker_report FUZZ_SECONDS=120 (needs nightly and cargo-fuzz)'
	@echo 'make fuzz-seeded        run all fuzz targets for about two hours: START=1 ROUNDS=150'
	@echo 'make bench-prune        benchmark pruned-network evaluation against the full masked network'
	@echo 'make bench-reid         benchmark re-identification clustering and ranking against reference code'
	@echo 'make bench-tasks        benchmark task throughput and latency against Ray and Dask'
	@echo 'make bench-machines     benchmark two-node training and data transfer against raw streams and PyTorch (needs root)'
	@echo 'make bench-scale        benchmark 10,000 workers, a million evaluations and 10,000 queued training jobs'
	@echo 'make bench-raft         benchmark durable commands per second against etcd (downloads the Debian package)'
	@echo 'make bench-failover     benchmark recovery after killing the leader'
	@echo 'make bench-restart      benchmark recovery after killing all coordinators'
	@echo 'make audit              check dependencies for known vulnerabilities (needs network access)'
	@echo 'make completions        write shell completions to $(TARGET)/completions'

setup:
	@ops/setup/setup.sh

weights: setup
	@python3 ops/setup/weights.py

# The dev profile optimizes the numeric code, and `make test` reuses this build.
DEMO_BINARIES := evoring evoring-coordinator evoring-worker evoring-executor evoring-executor-torch
demo: setup
	@$(GATE) "build" $(CARGO) build --locked --workspace $(addprefix --bin ,$(DEMO_BINARIES))
	@$(GATE) "job examples/prune-demo.toml" $(TARGET)/debug/evoring run examples/prune-demo.toml

test: setup
	@$(GATE) "test build" $(CARGO) test --workspace --locked --tests --no-run
	@ops/test.py --fast

# The binaries are compiled on the host, so the first image stage needs no compiler.
images: setup
	@$(GATE) "image binaries" ops/deploy/images/programs.sh release
	@$(GATE) "images" env BUILD=$${BASE:-debian:12-slim} $$(command -v docker-compose || echo docker compose) build

wheel: setup
	@$(GATE) "wheel" ops/deploy/wheel.sh

# Checks that need Debian packages are skipped on other systems.
PROMETHEUS := $(CACHE)/prometheus/usr/bin
test-compose:
	@ops/setup/setup.sh --python --deploy
	@test ! -x $(PROMETHEUS)/promtool || $(GATE) "alerts" $(PROMETHEUS)/promtool test rules ops/deploy/prometheus/alerts_test.yml
	@$(GATE) "dashboards" $(CACHE)/python/bin/python ops/deploy/dashboards.py check
	@test ! -x "$$(command -v kubectl)" || $(GATE) "Kubernetes manifests" sh -ec \
	  'mkdir -p $(TARGET); kubectl kustomize ops/deploy/kubernetes > $(TARGET)/kubernetes.yaml; $(CACHE)/python/bin/kubernetes-validate --strict --quiet $(TARGET)/kubernetes.yaml'
	@$(GATE) "docker-compose.yml" ops/deploy/test_compose.py $(PROMETHEUS)/prometheus

# One build serves both simulation and injected bugs; a bug is only active on request. The bugs are behind
# a cfg flag that no other build sets, hence the separate target directory.
simulator: setup
	@RUSTFLAGS='--cfg evoring_injected_bugs' $(GATE) "simulator" $(CARGO) build --profile simulator --locked --quiet -p evoring-simulator --target-dir $(SIMULATOR)

simulate: simulator
	@$(SIMULATE) --seeds $(SEEDS) --start $(START) --minutes $(MINUTES)

simulate-combined: simulator
	@$(SIMULATE) --combined --seeds $(SEEDS) --start $(START) --minutes $(MINUTES)

injected-bugs: simulator
	@$(SIMULATE) --injected-bugs

soak: setup
	@$(MAKE) --no-print-directory simulate SEEDS=100000 START=1000000
	@$(MAKE) --no-print-directory simulate SEEDS=200 START=5000000 MINUTES=600
	@$(MAKE) --no-print-directory simulate-combined MINUTES=3
	@$(MAKE) --no-print-directory fuzz-seeded
	@EVORING_FULL_EXAMPLE=1 ops/test.py --test e2e example::
	@ops/setup/setup.sh --deploy
	@$(GATE) "ten-minute soak without alerts" ops/deploy/test_compose.py $(PROMETHEUS)/prometheus 600

ROUNDS ?= 150
fuzz-seeded: setup
	@EVORING_FUZZ_SEED=$(START) EVORING_FUZZ_ROUNDS=$(ROUNDS) ops/test.py --test fuzz

TARGET_NAME ?= worker_report
FUZZ_SECONDS ?= 120
# The fuzz crate links libtorch through the tests crate, and cargo-fuzz sets no library path.
fuzz: setup
	@cd fuzz && LD_LIBRARY_PATH="$(CURDIR)/.libtorch/lib" cargo +nightly fuzz run $(TARGET_NAME) -- -max_total_time=$(FUZZ_SECONDS)

verify: setup
	@$(GATE) "fetch crates" $(CARGO) fetch --locked --quiet
	@ops/overlap.py '$(MAKE) -s -o setup gates' '$(MAKE) -s -o setup simulate injected-bugs SEEDS=600'

# Cheap gates run first. The tests run last, so that their count is the last line. A skipped test
# is a failure unless EVORING_MUST_RUN is empty.
gates: setup
	@$(GATE) "format" $(CARGO) fmt --all --check
	@$(GATE) "tidy self-tests" $(TIDY)/selftest.py
	@$(GATE) "sources (sizes, paths, ignored tests)" $(TIDY)/sources.py
	@$(GATE) "terminology" $(TIDY)/words.py
	@$(GATE) "dependency rules between crates" $(TIDY)/dependencies.py
	@$(GATE) "clippy" $(CARGO) clippy --workspace --all-targets --locked --quiet -- -D warnings
	@$(GATE) "jobs and kernels without the transport" $(CARGO) check --locked --quiet -p evoring-jobs -p evoring-runtime -p evoring-torch
	@RUSTDOCFLAGS="-D warnings" $(GATE) "rustdoc" $(CARGO) doc --workspace --no-deps --document-private-items --locked --quiet
	@$(GATE) "test dependencies" ops/setup/setup.sh --deny --pytorch --python
	@$(GATE) "benchmark lock file" $(CARGO) fetch --locked --quiet --manifest-path ops/bench/raft/Cargo.toml
	@$(GATE) "fuzz lock file" $(CARGO) fetch --locked --quiet --manifest-path fuzz/Cargo.toml
	@$(GATE) "bans, licenses, sources" $(DENY) --offline --workspace --log-level warn check --hide-inclusion-graph bans licenses sources
	@$(GATE) "build" $(CARGO) build --workspace --locked --quiet
	@$(GATE) "libtorch only in evoring-executor-torch" $(TIDY)/libtorch.py
	@$(GATE) "test build" $(CARGO) test --workspace --locked --no-run --quiet
	@$(MAKE) --no-print-directory test-compose
	@EVORING_MUST_RUN=$${EVORING_MUST_RUN-1} ops/test.py

audit:
	@ops/setup/setup.sh --deny
	@$(GATE) "advisories" $(DENY) --workspace --log-level warn check advisories || \
	  { echo 'If the advisory database could not be fetched, the audit did not run; check network access.' >&2; exit 1; }

bench-prune: setup
	@$(GATE) "bench-prune" $(CARGO) bench --locked -p evoring-torch --bench prune

# The reference implementation runs in its own virtual environment.
BENCH_REID := $(TARGET)/bench-reid
bench-reid: setup
	@mkdir -p $(BENCH_REID)
	@test -x $(BENCH_REID)/python/bin/python || python3 -m venv $(BENCH_REID)/python
	@$(GATE) "reference libraries" $(BENCH_REID)/python/bin/pip install --quiet numpy faiss-cpu scikit-learn
	@$(GATE) "bench-reid" $(CARGO) bench --locked -p evoring-torch --bench reid --no-run
	@$(BENCH_REID)/python/bin/python ops/bench/reid/usual.py $(BENCH_REID) 12936
	@$(CARGO) bench --locked --quiet -p evoring-torch --bench reid -- $(abspath $(BENCH_REID))

# Ray and Dask are installed in a virtual environment.
BENCH_TASKS := $(TARGET)/bench-tasks
bench-tasks: setup
	@$(GATE) "release build" $(CARGO) build --release --locked --workspace --bins
	@test -x $(BENCH_TASKS)/bin/python || python3 -m venv $(BENCH_TASKS)
	@$(GATE) "Ray and Dask" $(BENCH_TASKS)/bin/pip install --quiet ray distributed
	@$(BENCH_TASKS)/bin/python ops/bench/tasks/uneven.py $(abspath $(TARGET))/release/evoring
	@EVORING=$(abspath $(TARGET))/release/evoring PYTHONPATH=python $(BENCH_TASKS)/bin/python ops/bench/tasks/main.py $(abspath $(TARGET))/release/evoring

# Compares with PyTorch and raw streams, across network namespaces.
BENCH_MACHINES := $(TARGET)/bench-machines
bench-machines: setup
	@$(GATE) "release build" $(CARGO) build --release --locked --workspace --bins
	@test -x $(BENCH_MACHINES)/bin/python || python3 -m venv $(BENCH_MACHINES)
	@$(GATE) "PyTorch" $(BENCH_MACHINES)/bin/pip install --quiet torch numpy
	@$(CARGO) bench --locked --quiet -p evoring-coordinator --bench agents | tail -n 1
	@streams=$$($(CARGO) bench --locked -p evoring-protocol --features transport --bench streams --no-run --message-format json | python3 -c 'import json, sys; print([line["executable"] for line in map(json.loads, sys.stdin) if line.get("executable")][-1])') \
		&& $(BENCH_MACHINES)/bin/python ops/bench/machines/main.py $(abspath $(TARGET))/release/evoring "$$streams"

bench-scale: setup
	@$(GATE) "benchmark build" $(CARGO) bench --locked -p evoring-coordinator --bench scale --no-run
	@$(CARGO) bench --locked --quiet -p evoring-coordinator --bench scale | tail -n 1

bench-raft-programs: setup
	@$(GATE) "release build" $(CARGO) build --release --locked -p evoring -p evoring-coordinator
	@$(GATE) "benchmark build" $(CARGO) build --release --locked --manifest-path ops/bench/raft/Cargo.toml --target-dir $(BENCH_RAFT)

BENCH_RAFT_ARGUMENTS := --evoring $(TARGET)/release/evoring --dir $(TARGET)/bench-raft

bench-raft bench-failover: bench-raft-programs
	@etcd=$$(ops/bench/raft/etcd.sh) && $(GATE) "$@" $(BENCH_RAFT)/release/evoring-bench-raft $(subst bench-,,$(@:bench-raft=commands)) --etcd "$$etcd" $(BENCH_RAFT_ARGUMENTS)

bench-restart: bench-raft-programs
	@$(GATE) "$@" $(BENCH_RAFT)/release/evoring-bench-raft restart $(BENCH_RAFT_ARGUMENTS)

completions: setup
	@$(CARGO) build --release --locked --quiet --bin evoring
	@mkdir -p $(TARGET)/completions
	@$(TARGET)/release/evoring completions bash > $(TARGET)/completions/evoring.bash
	@$(TARGET)/release/evoring completions zsh > $(TARGET)/completions/_evoring
	@$(TARGET)/release/evoring completions fish > $(TARGET)/completions/evoring.fish
	@ls $(TARGET)/completions/*
