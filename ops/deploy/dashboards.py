#!/usr/bin/env python3
"""Generates the Grafana dashboards from short panel specifications.

  dashboards.py write    write grafana/dashboards/*.json
  dashboards.py check    check that they are up to date and follow Grafana's schema and dashboard linter rules

The check needs `grafana-foundation-sdk` (PyPI), whose types are generated from Grafana's own schema.
"""

import json
import pathlib
import re
import sys

FOLDER = pathlib.Path(__file__).parent / "grafana" / "dashboards"
SOURCE = {"type": "prometheus", "uid": "${datasource}"}
WIDTH, HEIGHT = 8, 8
C = 'job="evoring-coordinator", instance=~"$instance"'
W = 'job="evoring-worker", instance=~"$instance"'
LEADER = f"evoring_coordinator_is_leader{{{C}}}"


def panel(title, description, unit, *queries, kind="timeseries", needs=None):
    """Specifies a panel. Each query is a (PromQL, legend) pair; `needs` names hardware without which it has no data."""
    return {"title": title, "description": description, "unit": unit, "queries": queries, "kind": kind, "needs": needs}


def progress(values, legend="{{job_id}} {{stage}}: {{metric}}"):
    """Returns the query for job progress metrics whose names match the regular expression `values`."""
    query = f'max by (job_id, stage, metric) (evoring_coordinator_job_progress{{{C}, job_id=~"$id", metric=~"{values}"}})'
    return query, legend


def quantile(name, part=0.99):
    return f"histogram_quantile({part}, sum by (le, instance) (rate(evoring_coordinator_{name}_bucket{{{C}}}[$__rate_interval])))"


def coordinator(name):
    return f"evoring_coordinator_{name}{{{C}}}", "{{instance}}"


def worker(name):
    return f"evoring_worker_{name}{{{W}}}", "{{instance}}"


def rate(name, by="instance", legend="{{instance}}"):
    role = C if name.startswith("evoring_coordinator") else W
    return f"sum by ({by}) (rate({name}{{{role}}}[$__rate_interval]))", legend


DASHBOARDS = {
    "cluster": ("Evoring: cluster", False, [
        panel("Leader", "The current Raft leader. EvoringNoLeader fires if there is none.", "short", (f"{LEADER} == 1", "{{instance}}"), kind="name"),
        panel("Coordinators and workers", "Processes that Prometheus can scrape.", "short", (f"sum(up{{{C}}})", "coordinators"), (f"sum(up{{{W}}})", "workers"), kind="stat"),
        panel("Pending reason", "Why the oldest pending job has no slots; empty if no job is pending. See `evoring explain JOB` for details.", "short", (f"max by (reason) (evoring_coordinator_oldest_pending_job_reason{{{C}}}) == 1", "{{reason}}"), kind="name"),
        panel("Jobs", "Jobs by state.", "short", (f"max by (state) (evoring_coordinator_jobs{{{C}}})", "{{state}}")),
        panel("Completed jobs", "Jobs that completed in the selected time range, by status.", "short", (f"max by (status) (increase(evoring_coordinator_jobs_completed_total{{{C}}}[$__range]))", "{{status}}"), kind="stat"),
        panel("Slots by state", "Slots of connected workers that run map items, run a rank, or are idle.", "short", (f"sum by (state) (evoring_coordinator_slots{{{C}}})", "{{state}}"), kind="stacked"),
        panel("Slots by owner", "Slots in use by each job owner. `evoring quota` shows their quotas.", "short", (f"sum by (owner) (evoring_coordinator_owner_slots{{{C}}})", "{{owner}}"), kind="stacked"),
        panel("Evaluation throughput", "Successful items of maps and searches per second.", "ops", rate("evoring_worker_items_succeeded_total")),
        panel("Retries", "Item retries and gang interruptions per second.", "ops", (f"max(rate(evoring_coordinator_item_retries_total{{{C}}}[$__rate_interval]))", "items"), (f"max(rate(evoring_coordinator_gang_interruptions_total{{{C}}}[$__rate_interval]))", "gangs")),
        panel("Certificate expiration", "Time until each worker's certificate expires. Workers renew it when 15 days are left.", "s", (f"evoring_worker_certificate_expiration_timestamp_seconds{{{W}}} - time()", "{{instance}}")),
        panel("Builds", "Number of processes by build version.", "short", (f"count by (version) (evoring_coordinator_build_info{{{C}}} or evoring_worker_build_info{{{W}}})", "{{version}}"), kind="stat"),
    ]),
    "coordinators": ("Evoring: coordinators", False, [
        panel("Read-only", "1 while a coordinator rejects new jobs because its disk is full or has failed.", "short", coordinator("is_read_only")),
        panel("Leader changes", "Leader changes in the last hour. A few are normal after restarts.", "short", (f"max(increase(evoring_coordinator_leader_changes_total{{{C}}}[1h]))", "changes"), kind="stat"),
        panel("Rejected messages", "Rejected peer messages, usually from an incompatible build or another cluster.", "ops", rate("evoring_coordinator_peer_messages_rejected_total")),
        panel("Commit latency (p99)", "Time from proposing a log entry until a quorum has persisted it and the leader has applied it.", "s", (quantile("commit_duration_seconds"), "{{instance}}")),
        panel("Replication lag", "Log entries that a coordinator has not applied yet.", "short", (f"scalar(max(evoring_coordinator_applied_index{{{C}}})) - evoring_coordinator_applied_index{{{C}}}", "{{instance}}")),
        panel("Log write latency (p99)", "Latency of a log transaction and of each fsync. Above 0.2 s the disk is too slow.", "s", (quantile("log_write_duration_seconds"), "{{instance}} write"), (quantile("log_fsync_duration_seconds"), "{{instance}} fsync")),
        panel("Log size", "Size of the Raft log file.", "bytes", coordinator("log_size_bytes")),
        panel("Available disk space", "Space available on the file system of the Raft log.", "bytes", coordinator("disk_available_bytes")),
        panel("Memory", "Resident memory of each coordinator.", "bytes", (f"process_resident_memory_bytes{{{C}}}", "{{instance}}")),
        panel("CPU usage", "CPU cores used by each coordinator.", "short", (f"sum by (instance) (rate(process_cpu_seconds_total{{{C}}}[$__rate_interval]))", "{{instance}}")),
    ]),
    "workers": ("Evoring: workers", False, [
        panel("Slot utilization", "Fraction of slots that are busy.", "percentunit", (f"evoring_worker_slots_busy{{{W}}} / evoring_worker_slots{{{W}}}", "{{instance}}")),
        panel("Slots not ready", "Slots whose executor is starting or crash-looping.", "short", (f"evoring_worker_slots{{{W}}} - evoring_worker_slots_ready{{{W}}}", "{{instance}}")),
        panel("Connected", "1 while a worker is connected to the leader. A disconnected worker keeps running and reports its results later.", "short", worker("connected")),
        panel("Unacknowledged reports", "Reports that the leader has not acknowledged. Grows while there is no leader.", "short", worker("unacknowledged_reports")),
        panel("Item duration", "Mean slot time per item of a map or search.", "s", (f"sum by (instance) (rate(evoring_worker_busy_seconds_total{{{W}, work=\"items\"}}[$__rate_interval])) / sum by (instance) (rate(evoring_worker_items_succeeded_total{{{W}}}[$__rate_interval]))", "{{instance}}")),
        panel("Failures", "Failed items and ranks per second.", "ops", (f"sum by (instance) (rate(evoring_worker_items_failed_total{{{W}}}[$__rate_interval]))", "{{instance}} items"), (f"sum by (instance) (rate(evoring_worker_ranks_failed_total{{{W}}}[$__rate_interval]))", "{{instance}} ranks")),
        panel("Executor exits", "Executor processes that exited, for any reason. `evoring logs JOB` shows their last output.", "short", (f"sum by (instance) (increase(evoring_worker_executor_exits_total{{{W}}}[$__rate_interval]))", "{{instance}}")),
        panel("Executor memory", "Resident memory of each slot's executor.", "bytes", (f"evoring_worker_executor_resident_memory_bytes{{{W}}}", "{{instance}} slot {{slot}}"), kind="stacked"),
        panel("Executor CPU usage", "CPU cores used by each slot's executor.", "short", rate("evoring_worker_executor_cpu_seconds_total", "instance, slot", "{{instance}} slot {{slot}}"), kind="stacked"),
        panel("GPU utilization", "Fraction of time in which the GPU was busy.", "percentunit", (f"evoring_worker_gpu_utilization_ratio{{{W}}}", "{{instance}} GPU {{gpu}}"), needs="a GPU"),
        panel("GPU memory", "GPU memory in use.", "bytes", (f"evoring_worker_gpu_memory_used_bytes{{{W}}}", "{{instance}} GPU {{gpu}}"), needs="a GPU"),
    ]),
    "training": ("Evoring: training", True, [
        panel("Loss", "Mean loss since the last report.", "short", progress("loss")),
        panel("Accuracy", "Test accuracy, for jobs that evaluate during training.", "percent", progress("accuracy")),
        panel("Throughput", "Images per second and rank. Multiply by the world size for the total.", "short", progress("images/s")),
        panel("Communication time", "Fraction of time that a rank spends in all-reduce, including waiting for other ranks.", "percent", progress("communication %")),
        panel("Steps", "Completed and total steps.", "short", progress("done|total")),
        panel("Gang starts", "Gangs started, and gangs interrupted by a lost rank or resizing.", "short", (f"max(increase(evoring_coordinator_gang_starts_total{{{C}}}[$__rate_interval]))", "started"), (f"max(increase(evoring_coordinator_gang_interruptions_total{{{C}}}[$__rate_interval]))", "interrupted")),
        panel("Checkpoints", "Committed checkpoints.", "short", (f"max(increase(evoring_coordinator_checkpoints_total{{{C}}}[$__rate_interval]))", "checkpoints")),
        panel("Results", "Final metrics of jobs that finished in the last ten minutes.", "short", (f'max by (job_id, metric) (evoring_coordinator_job_progress{{{C}, job_id=~"$id", stage="result"}})', "{{job_id}} {{metric}}"), kind="stat"),
    ]),
    "evolution": ("Evoring: evolution", True, [
        panel("Fitness", "Best and mean fitness (or first objective) of the population.", "short", progress("best|mean|best fitness|mean fitness")),
        panel("Diversity", "Genome diversity of the population, from 0 (identical) to 1 (maximally different).", "short", progress("diversity")),
        panel("Hypervolume", "Pruning: hypervolume of the Pareto front of size and error, from 0 to 1. Higher is better.", "short", progress("hypervolume")),
        panel("Evaluation throughput", "Successful items of maps and searches per second.", "ops", (f"sum(rate(evoring_worker_items_succeeded_total{{{W}}}[$__rate_interval]))", "evaluations")),
        panel("Cache hits and retries", "Evaluations that were computed, served from the fitness cache, or retried.", "short", progress("computed|cache hits|retries", "{{job_id}} {{metric}}")),
        panel("Slot utilization", "Fraction of slots that are busy.", "percentunit", (f'sum(evoring_coordinator_slots{{{C}, state="items"}}) / sum(evoring_coordinator_slots{{{C}}})', "busy")),
    ]),
    "reid": ("Evoring: re-identification", True, [
        panel("mAP and rank-1", "Cross-camera retrieval accuracy at the end of training.", "percent", (f'max by (job_id, metric) (evoring_coordinator_job_progress{{{C}, job_id=~"$id", stage="result", metric=~"mAP|rank-1"}})', "{{job_id}} {{metric}}"), kind="stat"),
        panel("Clusters", "Pseudo-label clusters in unsupervised training.", "short", progress("clusters")),
        panel("Outliers", "Images that belong to no cluster and are excluded from the epoch.", "short", progress("outliers")),
        panel("Loss", "Mean loss since the last report.", "short", progress("loss")),
        panel("Throughput", "Images per second and rank. Multiply by the world size for the total.", "short", progress("images/s")),
    ]),
}


def shown(spec, number, x, y):
    """Returns the Grafana JSON model of a panel."""
    kind = spec["kind"]
    is_stat = kind in ("stat", "name")
    targets = [
        {"refId": chr(65 + at), "datasource": SOURCE, "expr": query, "legendFormat": legend, "instant": is_stat, "range": not is_stat}
        for at, (query, legend) in enumerate(spec["queries"])
    ]
    defaults = {"unit": spec["unit"]}
    if is_stat:
        options = {"colorMode": "none", "graphMode": "none", "textMode": "name" if kind == "name" else "value_and_name", "reduceOptions": {"calcs": ["lastNotNull"], "values": False, "fields": ""}}
    else:
        stacking = {"group": "A", "mode": "normal" if kind == "stacked" else "none"}
        defaults["custom"] = {"lineWidth": 1, "fillOpacity": 30 if kind == "stacked" else 0, "showPoints": "auto", "spanNulls": False, "stacking": stacking}
        defaults["min"] = 0 if spec["unit"] in ("percentunit", "bytes", "ops") else None
        options = {"legend": {"displayMode": "table", "placement": "bottom", "showLegend": True, "calcs": ["lastNotNull", "max"]}, "tooltip": {"mode": "multi", "sort": "desc"}}
    defaults = {key: value for key, value in defaults.items() if value is not None}
    return {
        "id": number, "type": "stat" if is_stat else "timeseries", "title": spec["title"],
        "description": spec["description"] + (f" Only with {spec['needs']}." if spec["needs"] else ""),
        "gridPos": {"x": x, "y": y, "w": WIDTH, "h": HEIGHT}, "datasource": SOURCE, "targets": targets,
        "fieldConfig": {"defaults": defaults, "overrides": []}, "options": options,
    }


def variable(name, label, query):
    return {"type": "query", "name": name, "label": label, "datasource": SOURCE, "query": {"query": query, "refId": name}, "refresh": 2, "sort": 3, "multi": True, "includeAll": True, "allValue": ".*", "current": {"text": ["All"], "value": ["$__all"]}}


def annotation(name, color, query):
    return {"name": name, "enable": True, "hide": False, "iconColor": color, "datasource": SOURCE, "expr": query}


def dashboard(name):
    title, is_of_jobs, panels = DASHBOARDS[name]
    variables = [
        {"type": "datasource", "name": "datasource", "label": "Data source", "query": "prometheus", "current": {"text": "Prometheus", "value": "prometheus"}},
        variable("instance", "Instance", 'label_values(up{job=~"evoring-coordinator|evoring-worker"}, instance)'),
    ]
    if is_of_jobs:
        variables.append(variable("id", "Job", f"label_values(evoring_coordinator_job_progress{{{C}}}, job_id)"))
    return {
        "uid": f"evoring-{name}", "title": title, "tags": ["evoring"], "schemaVersion": 39, "editable": False, "refresh": "10s",
        "time": {"from": "now-1h", "to": "now"}, "timezone": "browser",
        "links": [{"title": "Evoring", "type": "dashboards", "tags": ["evoring"], "asDropdown": False, "includeVars": True, "keepTime": True, "targetBlank": False, "icon": "", "tooltip": "", "url": ""}],
        "templating": {"list": variables},
        "annotations": {"list": [
            annotation("Leader change", "orange", f"max(changes(evoring_coordinator_leader_changes_total{{{C}}}[30s])) > 0"),
            annotation("Job completed", "blue", f"max by (status) (increase(evoring_coordinator_jobs_completed_total{{{C}}}[30s])) > 0"),
        ]},
        "panels": [shown(spec, at + 1, at % 3 * WIDTH, at // 3 * HEIGHT) for at, spec in enumerate(panels)],
    }


def text(name):
    return json.dumps(dashboard(name), indent=1, ensure_ascii=False) + "\n"


def queries():
    """Yields each query's location, its text, and whether it must have data on any machine."""
    for name, (_, _, panels) in DASHBOARDS.items():
        for each in dashboard(name)["templating"]["list"][1:]:
            yield f"{name}, variable {each['name']}", each["query"]["query"], True
        for spec in panels:
            for query, _ in spec["queries"]:
                yield f"{name}, {spec['title']}", query, spec["needs"] is None


def lost(before, after, place=""):
    """Yields the fields that a round trip through Grafana's types dropped or changed."""
    if isinstance(before, dict) and isinstance(after, dict):
        for key, value in before.items():
            if key in after:
                yield from lost(value, after[key], f"{place}/{key}")
            else:
                yield f"{place}/{key} is not in Grafana's schema"
    elif isinstance(before, list) and isinstance(after, list) and len(before) == len(after):
        for at, pair in enumerate(zip(before, after)):
            yield from lost(*pair, f"{place}/{at}")
    elif before != after:
        yield f"{place}: {before!r} became {after!r}"


def check():
    from grafana_foundation_sdk.cog.encoder import JSONEncoder
    from grafana_foundation_sdk.cog.plugins import register_default_plugins
    from grafana_foundation_sdk.models.dashboard import Dashboard

    register_default_plugins()
    problems = []
    for name in DASHBOARDS:
        path = FOLDER / f"{name}.json"
        if not path.is_file() or path.read_text() != text(name):
            problems.append(f"{path} is out of date: run {sys.argv[0]} write")
        made = dashboard(name)
        kept = json.loads(json.dumps(Dashboard.from_json(made), cls=JSONEncoder))
        problems += [f"{name}{problem}" for problem in lost(made, kept)]
        for each in made["panels"]:
            unit = each["fieldConfig"]["defaults"]["unit"]
            if not (each["title"] and each["description"] and unit and each["targets"]):
                problems.append(f"{name}, {each['title']}: needs a description, a unit and a query")
    for place, query, _ in queries():
        if "variable" in place:
            continue
        if "$instance" not in query or 'job="evoring-' not in query:
            problems.append(f"{place}: does not filter by job and instance")
        if re.search(r"rate\([^[]*\[(?!\$__rate_interval)", query):
            problems.append(f"{place}: a rate needs [$__rate_interval]")
    return problems


def main():
    if sys.argv[1:] == ["write"]:
        FOLDER.mkdir(parents=True, exist_ok=True)
        for name in DASHBOARDS:
            (FOLDER / f"{name}.json").write_text(text(name))
    elif sys.argv[1:] == ["check"]:
        problems = check()
        print("\n".join(problems) or f"{len(DASHBOARDS)} dashboards: ok")
        return 1 if problems else 0
    else:
        print(__doc__, file=sys.stderr)
        return 2


if __name__ == "__main__":
    sys.exit(main())
