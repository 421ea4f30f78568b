#!/usr/bin/env python3
"""End-to-end test of `docker compose up`.

Builds the images and checks that a job produces identical artifacts when the leader is killed or partitioned, that
Prometheus discovers every process by name, that every panel's query has data, and that alerts fire only for injected
faults. Faults that are hard to inject and alerts with long delays are covered by prometheus/alerts_test.yml.

No registry is needed: debootstrap builds the base image and Prometheus comes from Debian. Grafana's image cannot be built
that way, so its service is not started; dashboards.py checks its files.

  test_compose.py PROMETHEUS            run the test; PROMETHEUS is the path of the binary
  test_compose.py PROMETHEUS SECONDS    run jobs for SECONDS without faults; no alert may fire
"""

import contextlib
import json
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import time
import urllib.parse
import urllib.request

import dashboards

ROOT = pathlib.Path(__file__).resolve().parents[2]
PROJECT = "evoring-test"
PORT = 19090
WEB_PORT = 18080
# The coordinators listen on ports 17401 to 17403.
PORTS = "1740"
# Size in bytes of the coordinator disk that the test fills up.
DISK = 512 << 20
BASE = "evoring-test-base:bookworm"
PROMETHEUS = "evoring-test-prometheus"
COORDINATORS = ["coordinator1", "coordinator2", "coordinator3"]
SMALL = "coordinator3"
SERVICES = [*COORDINATORS, "worker", "web", "prometheus"]
ENVIRONMENT = {
    **os.environ, "BUILD": BASE, "BASE": BASE, "PROMETHEUS_IMAGE": PROMETHEUS, "PROMETHEUS_PORT": str(PORT), "WEB_PORT": str(WEB_PORT),
    "EVORING_COORDINATOR_IMAGE": "evoring-test-coordinator", "EVORING_WORKER_IMAGE": "evoring-test-worker",
    "EVORING_PORTS": PORTS, "COMPOSE_PROJECT_NAME": PROJECT, "DOCKER_BUILDKIT": "0",
}


def example(name, epochs=""):
    text = (ROOT / "examples" / f"{name}.toml").read_text()
    return re.sub(r"epochs = \d+", f"epochs = {epochs}", text) if epochs else text


PROGRAM = pathlib.Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")) / "debug" / "evoring"
# Ranks synchronize in every step, so losing one has an effect. Takes about ten seconds on two slots.
TRAINING = example("machines", 20)
# Requests more slots than the cluster has.
WAITS = TRAINING.replace('"1..4"', "4")
SEARCH = """
[search]
population_size = 6
generations = 3
num_finalists = 2
[baselines]
l1_same_widths = false
l1_allocations = 0
random_search = false
full_finetuned = false
"""
PRUNING = example("machines", 1).replace("train.classify", "evolve.prune").replace('"shapes"\n\n', '"shapes"\nfitness_images = 100\nvalidation_images = 100\n\n') + SEARCH
# The program never reports a fitness.
FAILS = """name = "fails"
kind = "evolve.command"
[program]
command = ["false"]
[genome]
x = { real = [0, 1] }
[search]
population_size = 4
evaluations = 8
"""


def run(*command, **options):
    return subprocess.run(command, check=True, cwd=ROOT, env=ENVIRONMENT, text=True, **options)


def said(*command):
    return run(*command, stdout=subprocess.PIPE).stdout


def until(what, condition, seconds=60):
    """Polls `condition` and returns its first truthy value."""
    began = time.monotonic()
    while not (found := condition()):
        if time.monotonic() - began > seconds:
            print(f"timed out after {seconds} s waiting for: {what}", flush=True)
            raise SystemExit(f"alerts: {firing()}")
        time.sleep(0.5)
    print(f"{time.strftime('%T')} {time.monotonic() - began:5.1f} s  {what}", flush=True)
    return found


def images(prometheus):
    """Builds the images that would normally be pulled from a registry."""
    known = said("docker", "images", "--format", "{{.Repository}}:{{.Tag}}").split()
    if BASE not in known:
        with tempfile.TemporaryDirectory() as folder:
            run("debootstrap", "--variant=minbase", "bookworm", folder, stdout=subprocess.DEVNULL)
            packed = subprocess.Popen(["tar", "-C", folder, "--exclude=./var/cache/apt", "-c", "."], stdout=subprocess.PIPE)
            run("docker", "import", "-", BASE, stdin=packed.stdout, stdout=subprocess.DEVNULL)
    if f"{PROMETHEUS}:latest" not in known:
        with tempfile.TemporaryDirectory() as folder:
            shutil.copy(prometheus, folder)
            lines = [f"FROM {BASE}", "COPY prometheus /bin/", "RUN install -d -o 65534 /prometheus", "USER 65534", 'ENTRYPOINT ["prometheus"]']
            (pathlib.Path(folder) / "Dockerfile").write_text("\n".join(lines))
            run("docker", "build", "--quiet", "--tag", PROMETHEUS, folder, stdout=subprocess.DEVNULL)


class Stack:
    """The services of docker-compose.yml except Grafana. `folder` holds the host-side state."""

    def __init__(self, folder):
        self.folder = folder
        self.compose = ["docker-compose"] if shutil.which("docker-compose") else ["docker", "compose"]

    def do(self, *arguments):
        run(*self.compose, *arguments, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    def up(self, workers):
        self.do("up", "-d", "--no-build", "--scale", f"worker={workers}", *SERVICES)

    def containers(self, service):
        return said(*self.compose, "ps", "-q", service).split()

    def evoring(self, *arguments, at=COORDINATORS):
        """Returns a command's JSON output from the first container of `at` in which it succeeds, or None."""
        for service in at:
            command = [*self.compose, "exec", "-T", service, "evoring", *arguments, "--json"]
            asked = subprocess.run(command, cwd=ROOT, env=ENVIRONMENT, text=True, capture_output=True)
            if asked.returncode == 0:
                return [json.loads(line) for line in asked.stdout.splitlines()]
        return None

    def here(self, *arguments, **options):
        """Runs an `evoring` command on the host and captures its output."""
        environment = {**ENVIRONMENT, "XDG_STATE_HOME": str(self.folder)}
        return subprocess.run([PROGRAM, *arguments], env=environment, text=True, capture_output=True, **options)

    def submit(self, text, at="coordinator1"):
        run(*self.compose, "exec", "-T", at, "sh", "-c", "cat > /tmp/job.toml", input=text)
        command = [*self.compose, "exec", "-T", at, "evoring", "submit", "/tmp/job.toml", "--json"]
        return json.loads(said(*command))["job"]

    def show(self, job, at=COORDINATORS):
        return (self.evoring("show", str(job), at=at) or [{}])[0]

    def ended(self, job, at=COORDINATORS):
        view = until(f"job {job} completed", lambda: (view := self.show(job, at)).get("ended_ms") and view, 180)
        assert view["status"] == "finished", view
        return view

    def leader(self, at=COORDINATORS):
        status = self.evoring("cluster", "status", at=at)
        members = status[0]["members"] if status else []
        return next((member["name"] for member in members if member["id"] == status[0]["leader"]), None)

    def workers(self, at=COORDINATORS):
        """Returns the names of the connected workers."""
        return [worker["worker"] for worker in (self.evoring("workers", at=at) or [[]])[0] if worker["connected"]]


def prometheus(path, **parameters):
    url = f"http://127.0.0.1:{PORT}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
    with urllib.request.urlopen(url, timeout=10) as answer:
        return json.load(answer)["data"]


def value(query):
    """Returns the labels and value of each series."""
    return [(each["metric"], float(each["value"][1])) for each in prometheus("query", query=query)["result"]]


def names():
    return {metric["instance"] for metric, up in value("up") if up == 1}


def browser(path):
    """Returns the DOM after Chromium has run the page's scripts."""
    url = f"http://127.0.0.1:{WEB_PORT}{path}"
    command = ["chromium", "--headless=new", "--no-sandbox", "--disable-gpu", "--virtual-time-budget=8000", "--dump-dom", url]
    return run(*command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL).stdout


def has(page, texts):
    return all(text in page for text in texts)


def firing():
    return {alert["labels"]["alertname"] for alert in prometheus("alerts")["alerts"] if alert["state"] == "firing"}


def without_data(began):
    """Yields the panels and variables whose query has no data since `began`."""
    replaced = {"$__rate_interval": "20s", "$__range": "10m", "$instance": ".*", "$id": ".*"}
    for place, query, needs_data in dashboards.queries():
        for name, text in replaced.items():
            query = query.replace(name, text)
        if found := re.fullmatch(r"label_values\((.*), (\w+)\)", query):
            query = f"count by ({found[2]}) ({found[1]})"
        result = prometheus("query_range", query=query, start=began, end=time.time(), step=5)["result"]
        if needs_data and not result:
            yield f"{place}: {query}"


@contextlib.contextmanager
def stack():
    """Yields the stack and tears it down afterward."""
    with tempfile.TemporaryDirectory() as folder:
        folder = pathlib.Path(folder)
        disk = folder / "disk"
        disk.mkdir()
        run("mount", "-t", "tmpfs", "-o", f"size={DISK},uid=10001,gid=10001", "none", disk)
        volume = {"driver": "local", "driver_opts": {"type": "none", "o": "bind", "device": str(disk)}}
        small = folder / "small-disk.json"
        small.write_text(json.dumps({"version": "3.9", "volumes": {SMALL: volume}}))
        ENVIRONMENT["COMPOSE_FILE"] = f"{ROOT / 'docker-compose.yml'}:{small}"
        cluster = Stack(folder)
        try:
            cluster.do("down", "-v")
            yield cluster
        except BaseException:
            subprocess.run([*cluster.compose, "logs", "--tail=15"], cwd=ROOT, env=ENVIRONMENT)
            raise
        finally:
            cluster.do("down", "-v")
            run("umount", disk)


def comes_up(cluster):
    print(time.strftime("%T"), "docker compose up", flush=True)
    cluster.up(workers=1)
    is_whole = lambda: (status := cluster.evoring("cluster", "status")) and len(status[0]["members"]) == len(COORDINATORS)
    until("three coordinators formed a cluster", is_whole)
    until("a worker has joined", lambda: len(cluster.workers()) == 1)
    cluster.up(workers=2)
    until("a second worker joined after --scale", lambda: len(cluster.workers()) == 2)
    until("Prometheus scrapes every process by name", lambda: names() == {*COORDINATORS, *cluster.workers()})


def takes_jobs_from_here(cluster):
    """Submits from the host after `evoring login`; the viewer role is rejected."""
    job = cluster.folder / "job.toml"
    job.write_text(example("function"))
    for role, refusal in [("submitter", None), ("viewer", "is read-only and cannot make changes")]:
        token = said(*cluster.compose, "exec", "-T", "coordinator1", "cat", f"/tokens/{role}/token").strip()
        cluster.here("login", f"coordinator1.localhost:{PORTS}1", "--role", role, "--token", token, check=True)
        submitted = cluster.here("submit", str(job), "--follow")
        is_right = refusal in submitted.stderr if refusal else submitted.returncode == 0
        assert is_right, submitted
    print(time.strftime("%T"), "a job submitted from the host completed", flush=True)


def runs_jobs(cluster):
    """Runs one job of each kind and returns the training job's artifacts."""
    undisturbed = cluster.ended(cluster.submit(TRAINING))
    cluster.ended(cluster.submit(PRUNING))
    reid = cluster.submit(example("reid-tiny", 5))
    cluster.ended(reid)
    parts = ["finished", "mAP", "<polyline", "reid-tiny: clusters"]
    until("the web UI shows a job with curves and plots", lambda: has(browser(f"/jobs/{reid}"), parts))
    assert not firing(), f"alerts fired on a healthy cluster: {firing()}"
    return undisturbed["artifacts"]


def loses_leaders(cluster, undisturbed):
    """Kills the leader, then partitions the next one, during training; the artifacts must not change."""
    network = f"{PROJECT}_default"
    for what, fault, heal in [
        ("killed", ["kill"], lambda _: ["start"]),
        ("partitioned", ["network", "disconnect", network], lambda name: ["network", "connect", "--alias", name, "--alias", f"{name}.localhost", network]),
    ]:
        job = cluster.submit(TRAINING)
        until("training is running", lambda: any(each["done"] for each in cluster.show(job)["progress"]))
        leader = until("a leader is elected", cluster.leader)
        container = cluster.containers(leader)[0]
        run("docker", *fault, container, stdout=subprocess.DEVNULL)
        others = [name for name in COORDINATORS if name != leader]
        until(f"a new leader is elected after {leader} was {what}", lambda: cluster.leader(others) not in (None, leader))
        disturbed = cluster.ended(job, others)
        assert disturbed["artifacts"] == undisturbed, (disturbed, undisturbed)
        until("the web UI reconnected to the new leader", lambda: has(browser("/cluster"), [*COORDINATORS, *cluster.workers(others)]), 10)
        until("coordinator alerts fire", lambda: firing() >= {"EvoringCoordinatorDown", "EvoringMajorityAtRisk"})
        run("docker", *heal(leader), container, stdout=subprocess.DEVNULL)
        until("alerts resolve after the coordinator returns", lambda: not firing())


def loses_majority(cluster):
    """Kills both followers. The leader must step down and keep serving service discovery to Prometheus."""
    leader = until("a leader is elected", cluster.leader)
    containers = [cluster.containers(name)[0] for name in COORDINATORS if name != leader]
    run("docker", "kill", *containers, stdout=subprocess.DEVNULL)
    alerts = {"EvoringNoLeader", "EvoringMajorityAtRisk", "EvoringCoordinatorDown", "EvoringWorkerDisconnected"}
    until("quorum loss alerts fire", lambda: firing() == alerts)
    run("docker", "start", *containers, stdout=subprocess.DEVNULL)
    until("alerts resolve after quorum is restored", lambda: not firing())


def breaks_parts(cluster):
    """Fills a disk, kills executors and submits a failing job."""
    fill = cluster.folder / "disk" / "fill"
    with contextlib.suppress(OSError), fill.open("wb", buffering=0) as file:
        while file.write(bytes(1 << 20)):
            pass
    worker = cluster.containers("worker")[0]
    # A fifth kill would restart the worker itself.
    for _ in range(4):
        processes = until("an executor is running", lambda: re.findall(r"^(\d+) +evoring-exec", said("docker", "top", worker, "-eo", "pid,comm"), re.M))
        run("kill", "-9", *processes)
        until("the executor exited", lambda: processes[0] not in said("docker", "top", worker, "-eo", "pid").split())
    cluster.submit(FAILS)
    until("disk, executor and job alerts fire", lambda: firing() == {"EvoringReadOnly", "EvoringExecutorCrashLooping", "EvoringJobFailed"})
    fill.unlink()
    until("the disk is writable again", lambda: "EvoringReadOnly" not in firing())


def shows_data(cluster, began):
    """Checks that every panel's query has data once a job is pending."""
    waits = cluster.submit(WAITS)
    missing = []

    def nothing_is_missing():
        missing[:] = without_data(began)
        return not missing

    try:
        until("every panel has data", nothing_is_missing, 30)
    finally:
        print(*missing, sep="\n")
    cluster.evoring("cancel", str(waits))
    return waits


def keeps_state(cluster, job, undisturbed):
    cluster.do("down")
    cluster.up(workers=1)
    until("jobs persist across down and up", lambda: cluster.show(job).get("status") == "cancelled")
    until("a worker has joined", lambda: len(cluster.workers()) == 1)
    assert cluster.ended(cluster.submit(TRAINING))["artifacts"] == undisturbed


def test(cluster):
    began = time.time()
    comes_up(cluster)
    takes_jobs_from_here(cluster)
    undisturbed = runs_jobs(cluster)
    loses_leaders(cluster, undisturbed)
    loses_majority(cluster)
    breaks_parts(cluster)
    job = shows_data(cluster, began)
    keeps_state(cluster, job, undisturbed)


def stays_quiet(cluster, seconds):
    """Checks that no alert fires on a healthy cluster."""
    comes_up(cluster)
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        runs_jobs(cluster)


def main():
    if subprocess.run(["docker", "info"], capture_output=True).returncode != 0:
        print("not run: docker-compose.yml test (Docker is not available)")
        return
    prometheus = pathlib.Path(sys.argv[1])
    if not prometheus.is_file():
        print(f"not run: docker-compose.yml test ({prometheus} is missing; run ops/setup/setup.sh --deploy)")
        return
    images(prometheus)
    if subprocess.run(["docker", "run", "--rm", BASE, "true"], capture_output=True).returncode != 0:
        print("not run: docker-compose.yml test (Docker cannot run containers here)")
        return
    run("ops/deploy/images/programs.sh", "dev", stdout=subprocess.DEVNULL)
    with stack() as cluster:
        cluster.do("build")
        if sys.argv[2:]:
            stays_quiet(cluster, int(sys.argv[2]))
        else:
            test(cluster)


if __name__ == "__main__":
    main()
