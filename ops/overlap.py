#!/usr/bin/env python3
"""Runs two shell commands concurrently, the second at idle priority:

  ops/overlap.py FOREGROUND BACKGROUND

Cluster tests are idle for a third of their time, and simulations do not depend on wall-clock time. The background output
is printed after the foreground command exits; if both succeed, the foreground's last line is repeated after it. If the
foreground command fails, the background command is terminated. The exit status is 0 only if both succeed.
"""

import contextlib
import os
import pathlib
import signal
import subprocess
import sys
import tempfile


def lowest_priority():
    """Switches to idle priority. If the kernel refuses, warns and continues at normal priority."""
    try:
        os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
        # With autogroups, Linux divides CPU time between sessions before it considers process priorities.
        session = pathlib.Path("/proc/self/autogroup")
        if session.exists():
            session.write_text("19")
    except OSError as error:
        os.write(2, f"cannot lower the priority of the background command: {error}\n".encode())


def show(line):
    sys.stdout.buffer.write(line)
    sys.stdout.buffer.flush()


def run_foreground(command):
    """Runs the command and returns its exit status and last output line."""
    line = b""
    with subprocess.Popen(command, shell=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
        # The child also receives Ctrl-C; keep reading its output while it cleans up.
        before = signal.signal(signal.SIGINT, signal.SIG_IGN)
        try:
            for line in process.stdout:
                show(line)
        except SystemExit:
            process.terminate()
            raise
    signal.signal(signal.SIGINT, before)
    return process.returncode, line


def main(foreground, background):
    # The background command runs in its own session and receives no terminal signals.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    with tempfile.TemporaryFile() as output:
        process = subprocess.Popen(
            background, shell=True, stdin=subprocess.DEVNULL, stdout=output, stderr=output,
            start_new_session=True, preexec_fn=lowest_priority,
        )
        try:
            status, last_line = run_foreground(foreground)
            if status != 0:
                return 1
            show(f"== in the background: {background}\n".encode())
            status = process.wait()
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGTERM)
        output.seek(0)
        show(output.read())
    show(last_line if status == 0 else f"== in the background: FAILED (exit status {status})\n".encode())
    return int(status != 0)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]) if len(sys.argv) == 3 else __doc__)
