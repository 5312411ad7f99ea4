"""Uses Django's cache, and enqueues and runs tasks that do nothing (loads/dialogue).

Its arguments are ``redis URL`` for Django's Redis cache and django-tasks-rq. For our backends, they are ``clerk
ENDPOINT`` or ``clerk CREDENTIALS_FILE``.
"""

import multiprocessing
import sys
from functools import partial
from importlib import import_module
from typing import Any

import django
from django.conf import settings
from django.core.cache import cache

from benchmarks.loads.dialogue import KEYS, VALUE, Load, one_by_one, serve

MANY = {f"key{number}": VALUE for number in range(20)}


def backend_settings(kind: str, address: str) -> dict[str, Any]:
    """Return the settings for one kind of backend."""
    if kind == "clerk":
        return {
            "INSTALLED_APPS": ["twisted_kv.django"],
            "TWISTED_KV": {"CREDENTIALS" if address.endswith(".toml") else "CONTROLLERS": address},
            "CACHES": {"default": {"BACKEND": "twisted_kv.django.Cache"}},
            "TASKS": {"default": {"BACKEND": "twisted_kv.django.TaskBackend"}},
        }
    return {
        "INSTALLED_APPS": ["django_rq", "django_tasks_rq"],
        "RQ_QUEUES": {"default": {"URL": address}},
        "CACHES": {"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": address}},
        "TASKS": {"default": {"BACKEND": "django_tasks_rq.RQBackend"}},
    }


def run_our_worker(concurrency: int, tasks: int) -> None:
    """Run a worker until it has finished this many tasks."""
    from django.tasks import signals, task_backends

    from twisted_kv.django.worker import TaskWorker

    def on_finish(**_: object) -> None:
        finished.release()

    finished = multiprocessing.get_context("fork").Semaphore(0)  # the signal is sent in the task's process
    signals.task_finished.connect(on_finish)
    worker = TaskWorker(task_backends["default"], ["default"])
    worker.start(concurrency)
    for _ in range(tasks):
        finished.acquire()
    worker.stop()
    signals.task_finished.disconnect(on_finish)


def run_rq_worker(kind: str, tasks: int) -> None:
    """Run an RQ worker until the queue is empty."""
    worker = import_module("django_rq").get_worker(job_class="django_tasks_rq.Job", worker_class=f"rq.{kind}")
    # With RQ 3.1 and redis-py 8.2, stopping the thread that listens for commands can take a minute, which would count.
    worker.subscribe = lambda: None
    worker.work(burst=True, logging_level="WARNING")
    assert worker.queues[0].count == worker.queues[0].failed_job_registry.count == 0


def main(kind: str, address: str) -> None:
    """Serve the loads."""
    settings.configure(SECRET_KEY="for benchmarks only", **backend_settings(kind, address))
    django.setup()
    nothing = import_module("benchmarks.loads.django_task").nothing
    cache.set_many({"counter": 0} | {f"key{number}": VALUE for number in range(KEYS)}, None)
    loads: dict[str, Load] = {
        "get": one_by_one(cache.get),
        "set": one_by_one(lambda key: cache.set(key, VALUE, 3600)),
        "incr": one_by_one(lambda _: cache.incr("counter")),
        "get_many": one_by_one(lambda _: cache.get_many(MANY)),
        "set_many": one_by_one(lambda _: cache.set_many(MANY, 3600)),
        "enqueue": one_by_one(nothing.enqueue),
    }
    loads |= {f"processes-{count}": partial(run_our_worker, count) for count in (1, 4)}
    loads |= {name: partial(run_rq_worker, name) for name in ("Worker", "SimpleWorker")}
    serve(loads)


if __name__ == "__main__":
    main(*sys.argv[1:])
