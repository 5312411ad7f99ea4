"""Load on twisted-kv; a Clerk is a connection. ``python -m benchmarks.loads.ours TASK``."""

from typing import Any

from benchmarks.loads.closed_loop import Client, main
from benchmarks.loads.data_calls import begin
from benchmarks.shared.load_task_and_outcome import Task
from twisted_kv import Clerk


async def connect(reactor: Any, task: Task) -> Client:
    """Return a new Clerk that has logged in. Without endpoints, the environment names the cluster."""
    clerk = Clerk(list(task.endpoints) or None, reactor)
    if task.kind != "ready":
        await clerk.get("bench/ready")
    return clerk


if __name__ == "__main__":
    main(connect, begin)
