#!/usr/bin/env python3
"""Runs the workspace's tests and ends with `N passed, M failed`.

    ops/test.py [--fast] [CARGO ARGUMENTS]

`--fast` is the tier of `make test`: it skips doctests and the tests listed in `tests/slow.txt`.
Other arguments (a name filter, `--test NAME`) are passed on. Tests run under cargo-nextest if it is
installed and `EVORING_NO_NEXTEST` is not set, and under `cargo test` otherwise.

A test that cannot run on this machine prints a line `not run: TEST (REASON)`. It is listed before the
summary and does not count as passed; if `EVORING_MUST_RUN` is set, as in `make verify`, it counts as failed.

The exit status is 0 only if at least one test ran and none failed.
"""

import os
import re
import subprocess
import sys
import time
from dataclasses import dataclass, field
from pathlib import Path
from xml.etree import ElementTree

ROOT = Path(__file__).resolve().parents[1]
CARGO = os.environ.get("CARGO", "cargo")
COMMON = ["--workspace", "--locked", "--no-fail-fast"]
JUNIT = ROOT / "target/nextest/default/junit.xml"  # See .config/nextest.toml.

RESULT = re.compile(r"^test result: \w+\. (\d+) passed; (\d+) failed;")
NAME = re.compile(r"^test (\S+) ")
FAILED = re.compile(r"^test (.+) \.\.\. FAILED")
NOT_RUN = re.compile(r"^not run: .+", re.MULTILINE)


@dataclass
class Tally:
    """Test outcomes, summed over all test binaries."""

    passed: int = 0
    failed: int = 0
    names: list[str] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)
    not_run: list[str] = field(default_factory=list)

    def check_status(self, command: str, status: int) -> None:
        """Counts a failure that no test reported: a compile error, a crash or an interrupt."""
        if status != 0 and self.failed == 0:
            self.failed = 1
            self.failures.append(f"{command} exited with status {status}; see above")


def run_cargo_test(tally: Tally, arguments: list[str]) -> None:
    command = [CARGO, "test", *COMMON, *arguments]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace") as run:
        try:
            for line in run.stdout:
                print(line, end="", flush=True)
                if found := RESULT.match(line):
                    tally.passed += int(found[1])
                    tally.failed += int(found[2])
                tally.names += NAME.findall(line)
                tally.failures += FAILED.findall(line)
                tally.not_run += NOT_RUN.findall(line)
        except KeyboardInterrupt:
            pass  # cargo received it too.
    tally.check_status("cargo test", run.wait())


def run_nextest(tally: Tally, arguments: list[str]) -> None:
    JUNIT.unlink(missing_ok=True)
    with subprocess.Popen([CARGO, "nextest", "run", "--profile", "default", *COMMON, *arguments]) as run:
        try:
            run.wait()
        except KeyboardInterrupt:
            pass  # nextest received it too, and still writes its report.
    for case in ElementTree.parse(JUNIT).iter("testcase") if JUNIT.exists() else []:
        tally.names.append(case.get("name"))
        if case.find("failure") is not None or case.find("error") is not None:
            tally.failed += 1
            tally.failures.append(f"{case.get('name')} ({case.get('classname')})")
        elif case.find("skipped") is None:
            tally.passed += 1
            tally.not_run += NOT_RUN.findall("\n".join(case.itertext()))
    tally.check_status("cargo nextest", run.wait())


def has_nextest() -> bool:
    if os.environ.get("EVORING_NO_NEXTEST"):
        return False
    return subprocess.run([CARGO, "nextest", "--version"], capture_output=True).returncode == 0


def slow_tests() -> list[str]:
    lines = (ROOT / "tests/slow.txt").read_text().splitlines()
    return [line for line in lines if line and not line.startswith("#")]


def check_slow_tests(tally: Tally) -> None:
    """Fails on stale entries: a renamed slow test would silently move into `make test`."""
    for entry in slow_tests():
        if not any(entry in name for name in tally.names):
            tally.failed += 1
            tally.failures.append(f"tests/slow.txt: {entry} matches no test")


def print_summary(tally: Tally, seconds: float) -> int:
    """Prints the closing lines and returns the exit status."""
    passed, failed = tally.passed, tally.failed
    if tally.failures:
        print("\nfailed:", *tally.failures, sep="\n  ")
    if tally.not_run:
        must_run = bool(os.environ.get("EVORING_MUST_RUN"))
        print(f"\n{len(tally.not_run)} skipped" + (" (counted as failed, because EVORING_MUST_RUN is set)" if must_run else ""))
        print(*tally.not_run, sep="\n")
        # The test runner counted them as passed.
        passed -= len(tally.not_run)
        failed += len(tally.not_run) if must_run else 0
    if passed == 0 and failed == 0:
        print("\nno test ran")
        failed = 1
    print(f"\n== tests: {'FAILED' if failed else 'ok'} ({seconds:.0f} s)")
    print(f"{passed} passed, {failed} failed", flush=True)
    return 1 if failed else 0


def main(arguments: list[str]) -> int:
    if arguments[:1] == ["--fast"]:
        separator = [] if "--" in arguments else ["--"]
        arguments = [*(arguments[1:] or ["--tests"]), *separator, *(word for entry in slow_tests() for word in ("--skip", entry))]
    tally = Tally()
    start = time.monotonic()
    print("== tests", flush=True)
    if has_nextest():
        run_nextest(tally, arguments)
        if not arguments:
            run_cargo_test(tally, ["--doc"])  # nextest does not run doctests.
    else:
        run_cargo_test(tally, arguments)
    if not arguments and tally.failed == 0:
        check_slow_tests(tally)
    return print_summary(tally, time.monotonic() - start)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
