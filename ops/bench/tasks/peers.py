"""Benchmarks no-op calls in Ray or Dask and prints one JSON object: `peers.py ray|dask CALLS`."""

import json
import logging
import sys
import time


def same(value):
    return value


def median_ms(call, rounds=400):
    times = []
    for _ in range(rounds):
        began = time.perf_counter()
        call()
        times.append(time.perf_counter() - began)
    return 1e3 * sorted(times[rounds // 8 :])[7 * rounds // 16]


def rate(calls, run):
    began = time.perf_counter()
    run()
    return calls / (time.perf_counter() - began)


def of_ray(calls):
    import ray

    ray.init(num_cpus=2, include_dashboard=False, log_to_driver=False, logging_level="ERROR")
    task = ray.remote(same)

    @ray.remote
    class Actor:
        def same(self, value):
            return value

    ray.get([task.remote(0) for _ in range(200)])
    actors = [Actor.remote() for _ in range(2)]
    ray.get([actor.same.remote(0) for actor in actors])
    return {
        "tasks_per_s": rate(calls, lambda: ray.get([task.remote(n) for n in range(calls)])),
        "actor_calls_per_s": rate(calls, lambda: ray.get([actors[n % 2].same.remote(n) for n in range(calls)])),
        "one_task_ms": median_ms(lambda: ray.get(task.remote(0))),
        "one_actor_call_ms": median_ms(lambda: ray.get(actors[0].same.remote(0))),
    }


def of_dask(calls):
    from distributed import Client, LocalCluster

    logging.disable(logging.CRITICAL)
    with LocalCluster(n_workers=2, threads_per_worker=1, dashboard_address=None) as cluster, Client(cluster) as client:
        client.gather(client.map(same, range(100), pure=False))
        return {
            "tasks_per_s": rate(calls, lambda: client.gather(client.map(same, range(calls), pure=False))),
            "one_task_ms": median_ms(lambda: client.submit(same, 0, pure=False).result()),
        }


if __name__ == "__main__":
    measure = {"ray": of_ray, "dask": of_dask}[sys.argv[1]]
    print(json.dumps(measure(int(sys.argv[2]))))
