#!/usr/bin/env python3
"""`docker compose up`, for real: images are built, a job runs while the leader is killed and another one cut off, and
gives the bytes of the undisturbed one; Prometheus sees every process by name; every panel's query has data; what is
done to the cluster raises its alert, and nothing else does. Faults that are harder to make, or alerts that wait for long,
are in prometheus/alerts_test.yml.

No registry is needed: the base image is made by debootstrap, Prometheus is Debian's. Grafana's image cannot be made so;
its service is left out, and its files are checked by dashboards.py.

  test_compose.py PROMETHEUS            the test; PROMETHEUS is the program
  test_compose.py PROMETHEUS SECONDS    jobs for so long on a cluster that nobody harms: no alert may fire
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
# The coordinators' are 17401 to 17403.
PORTS = "1740"
# Bytes of the disk of one coordinator, which is filled.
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
# Ranks wait for each other in every step, so that a loss matters; some ten seconds on two slots.
TRAINING = example("machines", 20)
# Needs more slots than there are.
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
# Its program never says how good a genome is.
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
    """The first true value of the condition."""
    began = time.monotonic()
    while not (found := condition()):
        if time.monotonic() - began > seconds:
            print(f"after {seconds} s still not: {what}", flush=True)
            raise SystemExit(f"alerts: {firing()}")
        time.sleep(0.5)
    print(f"{time.strftime('%T')} {time.monotonic() - began:5.1f} s  {what}", flush=True)
    return found


def images(prometheus):
    """The images that a registry would have."""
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
    """The services of docker-compose.yml, but for Grafana. `folder` is for what this machine keeps of it."""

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
        """What a command says as JSON, typed in the first of these containers where it works; None if in none."""
        for service in at:
            command = [*self.compose, "exec", "-T", service, "evoring", *arguments, "--json"]
            asked = subprocess.run(command, cwd=ROOT, env=ENVIRONMENT, text=True, capture_output=True)
            if asked.returncode == 0:
                return [json.loads(line) for line in asked.stdout.splitlines()]
        return None

    def here(self, *arguments, **options):
        """What a command says that is typed on this machine."""
        environment = {**ENVIRONMENT, "XDG_STATE_HOME": str(self.folder)}
        return subprocess.run([PROGRAM, *arguments], env=environment, text=True, capture_output=True, **options)

    def submit(self, text, at="coordinator1"):
        run(*self.compose, "exec", "-T", at, "sh", "-c", "cat > /tmp/job.toml", input=text)
        command = [*self.compose, "exec", "-T", at, "evoring", "submit", "/tmp/job.toml", "--json"]
        return json.loads(said(*command))["job"]

    def show(self, job, at=COORDINATORS):
        return (self.evoring("show", str(job), at=at) or [{}])[0]

    def ended(self, job, at=COORDINATORS):
        view = until(f"job {job} has ended", lambda: (view := self.show(job, at)).get("ended_ms") and view, 180)
        assert view["status"] == "finished", view
        return view

    def leader(self, at=COORDINATORS):
        status = self.evoring("cluster", "status", at=at)
        members = status[0]["members"] if status else []
        return next((member["name"] for member in members if member["id"] == status[0]["leader"]), None)

    def workers(self, at=COORDINATORS):
        """Names of those that are connected."""
        return [worker["worker"] for worker in (self.evoring("workers", at=at) or [[]])[0] if worker["connected"]]


def prometheus(path, **parameters):
    url = f"http://127.0.0.1:{PORT}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
    with urllib.request.urlopen(url, timeout=10) as answer:
        return json.load(answer)["data"]


def value(query):
    """Labels and value of each series."""
    return [(each["metric"], float(each["value"][1])) for each in prometheus("query", query=query)["result"]]


def names():
    return {metric["instance"] for metric, up in value("up") if up == 1}


def browser(path):
    """The page as Chromium shows it after a while."""
    url = f"http://127.0.0.1:{WEB_PORT}{path}"
    command = ["chromium", "--headless=new", "--no-sandbox", "--disable-gpu", "--virtual-time-budget=8000", "--dump-dom", url]
    return run(*command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL).stdout


def has(page, texts):
    return all(text in page for text in texts)


def firing():
    return {alert["labels"]["alertname"] for alert in prometheus("alerts")["alerts"] if alert["state"] == "firing"}


def without_data(began):
    """Panels and variables whose query has no data since then."""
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
    """Removes everything afterwards."""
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
    until("three coordinators lead a cluster", is_whole)
    until("a worker has joined", lambda: len(cluster.workers()) == 1)
    cluster.up(workers=2)
    until("another one by --scale", lambda: len(cluster.workers()) == 2)
    until("Prometheus sees every process by its name", lambda: names() == {*COORDINATORS, *cluster.workers()})


def takes_jobs_from_here(cluster):
    """By `evoring login`; whoever may only look submits nothing."""
    job = cluster.folder / "job.toml"
    job.write_text(example("function"))
    for role, refusal in [("submitter", None), ("viewer", "is read-only and cannot make changes")]:
        token = said(*cluster.compose, "exec", "-T", "coordinator1", "cat", f"/tokens/{role}/token").strip()
        cluster.here("login", f"coordinator1.localhost:{PORTS}1", "--role", role, "--token", token, check=True)
        submitted = cluster.here("submit", str(job), "--follow")
        is_right = refusal in submitted.stderr if refusal else submitted.returncode == 0
        assert is_right, submitted
    print(time.strftime("%T"), "a job from this machine has ended", flush=True)


def runs_jobs(cluster):
    """One of each sort; gives what the training made."""
    undisturbed = cluster.ended(cluster.submit(TRAINING))
    cluster.ended(cluster.submit(PRUNING))
    reid = cluster.submit(example("reid-tiny", 5))
    cluster.ended(reid)
    parts = ["finished", "mAP", "<polyline", "reid-tiny: clusters"]
    until("the web page shows a job with curves and pictures", lambda: has(browser(f"/jobs/{reid}"), parts))
    assert not firing(), f"nothing was wrong, but {firing()} fired"
    return undisturbed["artifacts"]


def loses_leaders(cluster, undisturbed):
    """The leader is killed, the next one cut off, while a training runs, which makes the same."""
    network = f"{PROJECT}_default"
    for what, harm, mend in [
        ("killed", ["kill"], lambda _: ["start"]),
        ("cut off", ["network", "disconnect", network], lambda name: ["network", "connect", "--alias", name, "--alias", f"{name}.localhost", network]),
    ]:
        job = cluster.submit(TRAINING)
        until("the training runs", lambda: any(each["done"] for each in cluster.show(job)["progress"]))
        leader = until("a leader", cluster.leader)
        container = cluster.containers(leader)[0]
        run("docker", *harm, container, stdout=subprocess.DEVNULL)
        others = [name for name in COORDINATORS if name != leader]
        until(f"another leader, as {leader} is {what}", lambda: cluster.leader(others) not in (None, leader))
        disturbed = cluster.ended(job, others)
        assert disturbed["artifacts"] == undisturbed, (disturbed, undisturbed)
        until("the web page has found the new leader", lambda: has(browser("/cluster"), [*COORDINATORS, *cluster.workers(others)]), 10)
        until("its alerts", lambda: firing() >= {"EvoringCoordinatorDown", "EvoringMajorityAtRisk"})
        run("docker", *mend(leader), container, stdout=subprocess.DEVNULL)
        until("no alert, as it is back", lambda: not firing())


def loses_majority(cluster):
    """The leader outlives the others: it steps down, and has to go on naming the workers to Prometheus."""
    leader = until("a leader", cluster.leader)
    containers = [cluster.containers(name)[0] for name in COORDINATORS if name != leader]
    run("docker", "kill", *containers, stdout=subprocess.DEVNULL)
    alerts = {"EvoringNoLeader", "EvoringMajorityAtRisk", "EvoringCoordinatorDown", "EvoringWorkerDisconnected"}
    until("alerts, as nobody can lead", lambda: firing() == alerts)
    run("docker", "start", *containers, stdout=subprocess.DEVNULL)
    until("no alert, as there is a leader", lambda: not firing())


def breaks_parts(cluster):
    """A disk is full, executors are killed, a job fails."""
    fill = cluster.folder / "disk" / "fill"
    with contextlib.suppress(OSError), fill.open("wb", buffering=0) as file:
        while file.write(bytes(1 << 20)):
            pass
    worker = cluster.containers("worker")[0]
    # After a fifth one the worker itself starts anew.
    for _ in range(4):
        processes = until("an executor runs", lambda: re.findall(r"^(\d+) +evoring-exec", said("docker", "top", worker, "-eo", "pid,comm"), re.M))
        run("kill", "-9", *processes)
        until("it is gone", lambda: processes[0] not in said("docker", "top", worker, "-eo", "pid").split())
    cluster.submit(FAILS)
    until("their alerts", lambda: firing() == {"EvoringReadOnly", "EvoringExecutorCrashLooping", "EvoringJobFailed"})
    fill.unlink()
    until("the disk is used again", lambda: "EvoringReadOnly" not in firing())


def shows_data(cluster, began):
    """Every panel's query has data, once a job waits."""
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
    until("the jobs are still there after down and up", lambda: cluster.show(job).get("status") == "cancelled")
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
    """Nothing is done to a cluster that works, and no alert fires."""
    comes_up(cluster)
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        runs_jobs(cluster)


def main():
    if subprocess.run(["docker", "info"], capture_output=True).returncode != 0:
        print("not run: a cluster by docker-compose.yml (no Docker engine answers)")
        return
    prometheus = pathlib.Path(sys.argv[1])
    if not prometheus.is_file():
        print(f"not run: a cluster by docker-compose.yml ({prometheus} is not there: ops/setup/setup.sh --deploy)")
        return
    images(prometheus)
    if subprocess.run(["docker", "run", "--rm", BASE, "true"], capture_output=True).returncode != 0:
        print("not run: a cluster by docker-compose.yml (the Docker engine here cannot run a container)")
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
