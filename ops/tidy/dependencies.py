#!/usr/bin/env python3
"""Checks dependencies between workspace crates, and on restricted external crates, against the tables below."""

import json
import os
import subprocess
import sys

# Allowed dependencies, including dev-dependencies. The tests package may depend on any crate.
ALLOWED = {
    "evoring-tree": set(),
    "evoring-protocol": {"evoring-tree"},
    "evoring-jobs-api": {"evoring-protocol"},
    "evoring-jobs": {"evoring-protocol", "evoring-jobs-api"},
    "evoring-runtime": {"evoring-protocol", "evoring-jobs-api", "evoring-jobs"},
    "evoring-torch": {"evoring-protocol", "evoring-jobs", "evoring-runtime"},
    "evoring-coordinator": {"evoring-protocol", "evoring-jobs"},
    "evoring-worker": {"evoring-protocol"},
    "evoring-executor": {"evoring-protocol", "evoring-runtime", "evoring-worker"},
    "evoring-executor-torch": {"evoring-protocol", "evoring-jobs", "evoring-runtime", "evoring-torch", "evoring-executor"},
    "evoring-simulator": {"evoring-protocol", "evoring-jobs", "evoring-coordinator", "evoring-worker"},
    "evoring": {"evoring-protocol", "evoring-jobs"},
}
TESTS = "evoring-tests"

# External crates restricted to the listed members, except in tests and benchmarks.
GUARDED = {
    "quinn": {"evoring-protocol"},
    "rustls": {"evoring-protocol"},
    "raft": {"evoring-coordinator", "evoring-simulator"},
    "redb": {"evoring-coordinator"},
    "tch": {"evoring-torch"},
    "cudarc": {"evoring-executor-torch"},
    "torch-sys": {"evoring-torch"},
}

# These must not enable the transport or the HTTP server, which pull in an async runtime and sockets.
PURE = {"evoring-jobs-api", "evoring-jobs", "evoring-runtime", "evoring-torch"}


def problems(metadata):
    """Returns one message per forbidden dependency in the output of `cargo metadata --no-deps`."""
    packages = {package["name"]: package for package in metadata["packages"]}
    found = []
    for name, package in sorted(packages.items()):
        if name not in ALLOWED and name != TESTS:
            found.append(f"{name} is not in the table of crates; add it to ALLOWED in ops/tidy/dependencies.py and to docs/ARCHITECTURE.md")
            continue
        for dependency in package["dependencies"]:
            other = dependency["name"]
            if other == TESTS:
                found.append(f"{name} depends on {TESTS}; no crate may depend on it")
            elif other in packages and name != TESTS and other not in ALLOWED[name]:
                may = ", ".join(sorted(ALLOWED[name])) or "no member"
                found.append(f"{name} depends on {other}; it may depend on {may}")
            is_shipped = dependency.get("kind") != "dev" and name != TESTS
            if other in GUARDED and name not in GUARDED[other] and is_shipped:
                found.append(f"{name} depends on {other}; only {', '.join(sorted(GUARDED[other]))} may")
            if other == "evoring-protocol" and name in PURE:
                for feature in dependency["features"]:
                    found.append(f"{name} enables feature {feature} of evoring-protocol; it must not enable any")
    return found


def selftest():
    def package(name, *dependencies):
        listed = [{"name": other, "features": features} for other, features in dependencies]
        return {"name": name, "dependencies": listed}

    kept = package("evoring-torch", ("evoring-jobs", []), ("tch", []))
    jobs = package("evoring-jobs", ("evoring-protocol", []))
    assert not problems({"packages": [kept, jobs, package("evoring-tests", ("evoring-torch", []), ("raft", []))]})
    for bad in (
        package("evoring-jobs", ("evoring-torch", [])),
        package("evoring-protocol", ("evoring-tests", [])),
        package("evoring", ("tch", [])),
        package("evoring-runtime", ("tch", [])),
        package("evoring-executor", ("evoring-torch", [])),
        package("evoring-jobs", ("evoring-protocol", ["transport"])),
        package("evoring-jobs", ("evoring-protocol", ["http"])),
        package("evoring-attic"),
    ):
        others = [package(name) for name in ("evoring-torch", "evoring-protocol") if name != bad["name"]]
        assert problems({"packages": [bad, *others]}), bad


def main():
    command = [os.environ.get("CARGO", "cargo"), "metadata", "--no-deps", "--offline", "--format-version", "1"]
    found = problems(json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout))
    for problem in found:
        print(f"dependencies: {problem}", file=sys.stderr)
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
