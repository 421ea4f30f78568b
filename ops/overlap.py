#!/usr/bin/env python3
"""Runs two shell commands at once, the second one only on cores that the first leaves idle:

  ops/overlap.py FOREGROUND BACKGROUND

Tests of clusters wait for a third of their time, and simulations do not depend on the real clock. The background's output
is printed when the foreground has ended; if both succeed, the foreground's last line is repeated after it. If the
foreground fails, the background is ended. The exit status is 0 only if both succeeded.
"""

import contextlib
import os
import pathlib
import signal
import subprocess
import sys
import tempfile


def lowest_priority():
    """Where the kernel refuses this, the background competes for cores, and says so."""
    try:
        os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
        # Linux may share cores between sessions first, whatever the priorities of their processes.
        session = pathlib.Path("/proc/self/autogroup")
        if session.exists():
            session.write_text("19")
    except OSError as error:
        os.write(2, f"the background did not get the lowest priority: {error}\n".encode())


def show(line):
    sys.stdout.buffer.write(line)
    sys.stdout.buffer.flush()


def run_foreground(command):
    """Gives its exit status and its last line."""
    line = b""
    with subprocess.Popen(command, shell=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
        # Ctrl-C reaches it as well; it needs its output to clean up.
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
    # The background has a session of its own, which no signal of the terminal reaches.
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
