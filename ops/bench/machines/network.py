"""Emulates two nodes as network namespaces joined by a veth pair, and runs a cluster on them. Needs root."""

import contextlib
import json
import os
import pathlib
import re
import subprocess
import tempfile
import time

NAMES = ["evoring-bench-a", "evoring-bench-b"]
ADDRESSES = ["10.79.0.1", "10.79.0.2"]
WIRES = ["wire-a", "wire-b"]


def ip(*arguments):
    subprocess.run(["ip", *arguments], check=True)


@contextlib.contextmanager
def network(mtu=1500):
    for name in NAMES:
        subprocess.run(["ip", "netns", "delete", name], stderr=subprocess.DEVNULL)
        ip("netns", "add", name)
    a, b = ([name, wire] for name, wire in zip(NAMES, WIRES))
    ip("link", "add", a[1], "mtu", str(mtu), "netns", a[0], "type", "veth", "peer", "name", b[1], "mtu", str(mtu), "netns", b[0])
    for name, wire, address in zip(NAMES, WIRES, ADDRESSES):
        ip("-n", name, "address", "add", f"{address}/24", "dev", wire)
        ip("-n", name, "link", "set", wire, "up")
        ip("-n", name, "link", "set", "lo", "up")
        ip("-n", name, "route", "add", "default", "dev", wire)
    try:
        yield
    finally:
        for name in NAMES:
            ip("netns", "delete", name)


def start(machine, command, **options):
    """Starts a command on node 0 or 1."""
    return subprocess.Popen(["ip", "netns", "exec", NAMES[machine], *map(str, command)], **options)


def received(machine):
    """Returns the number of bytes that this node has received from the other."""
    path = f"/sys/class/net/{WIRES[machine]}/statistics/rx_bytes"
    read = start(machine, ["cat", path], stdout=subprocess.PIPE, text=True)
    return int(read.communicate()[0])


class Cluster:
    """Runs `evoring init` on the first node; `join` adds the second."""

    def __init__(self, evoring, slots):
        self.evoring = evoring
        self.folder = tempfile.TemporaryDirectory()
        self.running = []
        self.token = self._keep(0, ["init", "--slots", slots])

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for process in reversed(self.running):
            process.terminate()
            process.wait()
        self.folder.cleanup()

    def _environment(self, machine):
        return {**os.environ, "XDG_STATE_HOME": f"{self.folder.name}/{machine}", "EVORING_CLUSTER": ""}

    def _keep(self, machine, arguments):
        process = start(machine, [self.evoring, *arguments], stdout=subprocess.PIPE, text=True, env=self._environment(machine))
        self.running.append(process)
        token = None
        for line in process.stdout:
            token = next(iter(re.findall(r"evoring-[0-9a-f-]{80,}", line)), token)
            if "Ctrl-C" in line:
                return token
        raise SystemExit(f"{arguments} exited unexpectedly")

    def join(self, slots):
        self._keep(1, ["join", ADDRESSES[0], "--token", self.token, "--slots", slots])

    def ask(self, *arguments):
        command = [self.evoring, *arguments, "--json"]
        asked = start(0, command, stdout=subprocess.PIPE, text=True, env=self._environment(0))
        lines = asked.communicate()[0].splitlines()
        if asked.returncode != 0:
            raise SystemExit(f"{arguments} failed")
        return [json.loads(line) for line in lines]

    def submit(self, text):
        """Submits a job and returns its ID."""
        path = pathlib.Path(self.folder.name) / "job.toml"
        path.write_text(text)
        return self.ask("submit", path)[0]["job"]

    def show(self, job):
        return self.ask("show", job)[0]

    def wait(self, job, condition):
        """Polls until the job's view satisfies `condition`; returns the view and the current time."""
        while True:
            view = self.show(job)
            if condition(view):
                return view, time.time()
            if view["ended_ms"] is not None:
                raise SystemExit(f"job {job} completed unexpectedly: {view}")
            time.sleep(0.01)

    def run(self, text):
        return self.wait(self.submit(text), lambda view: view["status"] == "finished")[0]
