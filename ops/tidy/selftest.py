#!/usr/bin/env python3
"""Verifies that every tidy check fails on bad input."""

import subprocess
import sys
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).resolve().parent))

import dependencies  # noqa: E402
import libtorch  # noqa: E402
import sources  # noqa: E402
import words  # noqa: E402


def overlap_fails():
    """Checks that ops/overlap.py fails if either command fails, and then does not end with the test count."""
    overlap = Path(__file__).resolve().parents[1] / "overlap.py"
    for commands, is_ok in [(["echo count", "echo seeds"], True), (["echo count", "false"], False), (["false", "true"], False)]:
        ran = subprocess.run([overlap, *commands], capture_output=True, text=True)
        assert (ran.returncode == 0, ran.stdout.endswith("count\n")) == (is_ok, is_ok), ran


if __name__ == "__main__":
    for check in (dependencies, libtorch, sources, words):
        check.selftest()
    overlap_fails()
    print("dependencies, libtorch, sources, words and overlap each fail on bad input")
