# What a user types. `make help` lists the targets.

CARGO ?= cargo
export CARGO
CACHE := $(or $(EVORING_CACHE),$(or $(XDG_CACHE_HOME),$(HOME)/.cache)/evoring)
DENY := $(CACHE)/cargo-deny/bin/cargo-deny
TARGET := $(or $(CARGO_TARGET_DIR),target)
# Where workers find data sets by name; `make setup` makes the link.
export EVORING_DATA ?= $(CURDIR)/.evoring-data

GATE := ops/gate.sh
TIDY := python3 ops/tidy

.DEFAULT_GOAL := help
.NOTPARALLEL:
.PHONY: help setup weights demo test test-compose images wheel verify gates simulate simulate-combined fuzz-seeded injected-bugs simulator soak fuzz audit completions
.PHONY: bench-prune bench-reid bench-tasks bench-machines bench-scale bench-raft bench-failover bench-restart bench-raft-programs

# Simulations: how many seeds, from which on, and how long each lasts.
SEEDS ?= 10000
START ?= 1
MINUTES ?= 10
SIMULATOR := $(TARGET)/injected-bugs
SIMULATE := $(SIMULATOR)/simulator/evoring-simulate
# Programs of the benchmarks beside etcd, a package of its own.
BENCH_RAFT := $(TARGET)/bench-raft-build

help:
	@echo 'make demo         set-up and the main job on this machine (examples/prune-demo.toml)'
	@echo 'make test         set-up and the tests; ends with "N passed, 0 failed"'
	@echo 'make verify       what CI runs: format, lints, docs, licences, dependency rules, simulations, injected bugs, tests'
	@echo 'make images       images of a coordinator and of a worker, from programs built here'
	@echo 'make wheel        one Python package with all programs, for pip and uv'
	@echo 'make test-compose a cluster by docker-compose.yml, its dashboards and alerts (part of make verify)'
	@echo 'make setup        only fetch what building needs (into $(CACHE))'
	@echo 'make weights      also fetch weights trained on ImageNet (MobileNetV2, 14 MB)'
	@echo 'make simulate     simulated groups under faults: SEEDS=10000 START=1 MINUTES=10'
	@echo 'make simulate-combined  the same, with membership, power cuts, two protocols and drifting clocks in every seed'
	@echo 'make injected-bugs  whether the simulator finds injected bugs'
	@echo 'make soak         100,000 seeds, longer ones, and the whole example; for a night'
	@echo 'make fuzz         one fuzz target: TARGET_NAME=worker_report FUZZ_SECONDS=120 (needs nightly and cargo-fuzz)'
	@echo 'make fuzz-seeded  all fuzz targets, for about two hours: START=1 ROUNDS=150'
	@echo 'make bench-prune  how much faster an evaluation is than the full masked net'
	@echo 'make bench-reid   clusters and rankings of re-identification, beside the usual code'
	@echo 'make bench-tasks  small pieces of work, beside Ray and Dask'
	@echo 'make bench-machines  trainings and data over two machines, beside the network and PyTorch (as root)'
	@echo 'make bench-scale  10,000 workers, a million evaluations, 10,000 trainings in the queue'
	@echo 'make bench-raft   durable commands a second, beside etcd (fetches the Debian package)'
	@echo 'make bench-failover, make bench-restart   the leader is killed; all coordinators are'
	@echo 'make audit        known vulnerabilities in dependencies (needs a network)'
	@echo 'make completions  shell completions, into $(TARGET)/completions'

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

# Nothing is compiled in the images, so that their first stage needs no compiler.
images: setup
	@$(GATE) "programs for images" ops/deploy/images/programs.sh release
	@$(GATE) "images" env BUILD=$${BASE:-debian:12-slim} $$(command -v docker-compose || echo docker compose) build

wheel: setup
	@$(GATE) "wheel" ops/deploy/wheel.sh

# What needs Debian's packages is not run elsewhere.
PROMETHEUS := $(CACHE)/prometheus/usr/bin
test-compose:
	@ops/setup/setup.sh --python --deploy
	@test ! -x $(PROMETHEUS)/promtool || $(GATE) "alerts" $(PROMETHEUS)/promtool test rules ops/deploy/prometheus/alerts_test.yml
	@$(GATE) "dashboards" $(CACHE)/python/bin/python ops/deploy/dashboards.py check
	@test ! -x "$$(command -v kubectl)" || $(GATE) "Kubernetes' files" sh -ec \
	  'mkdir -p $(TARGET); kubectl kustomize ops/deploy/kubernetes > $(TARGET)/kubernetes.yaml; $(CACHE)/python/bin/kubernetes-validate --strict --quiet $(TARGET)/kubernetes.yaml'
	@$(GATE) "docker-compose.yml" ops/deploy/test_compose.py $(PROMETHEUS)/prometheus

# One build for seeds and for injected bugs: unless one is asked for, none is injected. They are behind a
# flag of the compiler that no other build has, hence the target folder of its own.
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
	@EVORING_WHOLE_EXAMPLE=1 ops/test.py --test e2e example::
	@ops/setup/setup.sh --deploy
	@$(GATE) "ten minutes without an alert" ops/deploy/test_compose.py $(PROMETHEUS)/prometheus 600

ROUNDS ?= 150
fuzz-seeded: setup
	@EVORING_FUZZ_SEED=$(START) EVORING_FUZZ_ROUNDS=$(ROUNDS) ops/test.py --test fuzz

TARGET_NAME ?= worker_report
FUZZ_SECONDS ?= 120
# The targets' crate reaches libtorch through that of the tests, and cargo-fuzz sets no search path.
fuzz: setup
	@cd fuzz && LD_LIBRARY_PATH="$(CURDIR)/.libtorch/lib" cargo +nightly fuzz run $(TARGET_NAME) -- -max_total_time=$(FUZZ_SECONDS)

verify: setup
	@$(GATE) "crates are here" $(CARGO) fetch --locked --quiet
	@ops/overlap.py '$(MAKE) -s -o setup gates' '$(MAKE) -s -o setup simulate injected-bugs SEEDS=600'

# The cheap gates come first; the tests last, so that their count is the last line. A test that cannot
# run is a failure, unless EVORING_MUST_RUN is empty.
gates: setup
	@$(GATE) "format" $(CARGO) fmt --all --check
	@$(GATE) "tidy checks can fail" $(TIDY)/selftest.py
	@$(GATE) "sources (sizes, paths, ignored tests)" $(TIDY)/sources.py
	@$(GATE) "words with a usual term" $(TIDY)/words.py
	@$(GATE) "dependency rules between crates" $(TIDY)/dependencies.py
	@$(GATE) "clippy" $(CARGO) clippy --workspace --all-targets --locked --quiet -- -D warnings
	@$(GATE) "jobs and kernels without the transport" $(CARGO) check --locked --quiet -p evoring-jobs -p evoring-runtime -p evoring-torch
	@RUSTDOCFLAGS="-D warnings" $(GATE) "rustdoc" $(CARGO) doc --workspace --no-deps --document-private-items --locked --quiet
	@$(GATE) "what only tests need is there" ops/setup/setup.sh --deny --pytorch --python
	@$(GATE) "lock file of the benchmarks" $(CARGO) fetch --locked --quiet --manifest-path ops/bench/raft/Cargo.toml
	@$(GATE) "lock file of the fuzz targets" $(CARGO) fetch --locked --quiet --manifest-path fuzz/Cargo.toml
	@$(GATE) "bans, licences, sources" $(DENY) --offline --workspace --log-level warn check --hide-inclusion-graph bans licenses sources
	@$(GATE) "build" $(CARGO) build --workspace --locked --quiet
	@$(GATE) "libtorch only in the executor" $(TIDY)/libtorch.py
	@$(GATE) "test build" $(CARGO) test --workspace --locked --no-run --quiet
	@$(MAKE) --no-print-directory test-compose
	@EVORING_MUST_RUN=$${EVORING_MUST_RUN-1} ops/test.py

audit:
	@ops/setup/setup.sh --deny
	@$(GATE) "advisories" $(DENY) --workspace --log-level warn check advisories || \
	  { echo 'If the advisory database could not be fetched, there is no network here; nothing was found or ruled out.' >&2; exit 1; }

bench-prune: setup
	@$(GATE) "bench-prune" $(CARGO) bench --locked -p evoring-torch --bench prune

# Beside what other code does, in a virtual environment with its libraries.
BENCH_REID := $(TARGET)/bench-reid
bench-reid: setup
	@mkdir -p $(BENCH_REID)
	@test -x $(BENCH_REID)/python/bin/python || python3 -m venv $(BENCH_REID)/python
	@$(GATE) "usual libraries" $(BENCH_REID)/python/bin/pip install --quiet numpy faiss-cpu scikit-learn
	@$(GATE) "bench-reid" $(CARGO) bench --locked -p evoring-torch --bench reid --no-run
	@$(BENCH_REID)/python/bin/python ops/bench/reid/usual.py $(BENCH_REID) 12936
	@$(CARGO) bench --locked --quiet -p evoring-torch --bench reid -- $(abspath $(BENCH_REID))

# Beside Ray and Dask, in a virtual environment with them.
BENCH_TASKS := $(TARGET)/bench-tasks
bench-tasks: setup
	@$(GATE) "release build" $(CARGO) build --release --locked --workspace --bins
	@test -x $(BENCH_TASKS)/bin/python || python3 -m venv $(BENCH_TASKS)
	@$(GATE) "Ray and Dask" $(BENCH_TASKS)/bin/pip install --quiet ray distributed
	@$(BENCH_TASKS)/bin/python ops/bench/tasks/uneven.py $(abspath $(TARGET))/release/evoring
	@EVORING=$(abspath $(TARGET))/release/evoring PYTHONPATH=python $(BENCH_TASKS)/bin/python ops/bench/tasks/main.py $(abspath $(TARGET))/release/evoring

# Beside PyTorch and plain streams, in namespaces of the network.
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
