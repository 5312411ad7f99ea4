"""A worker of RQ whose jobs do nothing: ``python -m benchmarks.loads.rq_worker PORT``.

It is a SimpleWorker, which does not fork for each job, and keeps no results.
"""

import sys
from typing import Any

from redis import Redis
from rq import Queue, SimpleWorker

from benchmarks.loads.dialogue import VALUE, one_by_one, serve


def main(port: str) -> None:
    """Serve the loads."""
    queue = Queue("jobs", connection=Redis("127.0.0.1", int(port)))
    worker: Any = SimpleWorker([queue], connection=queue.connection)

    def add_jobs(count: int) -> None:
        queue.enqueue_many([Queue.prepare_data(len, (VALUE,), result_ttl=0) for _ in range(count)])

    def do_job(_: str) -> None:
        """Do what the loop of ``worker.work`` does for one job. Its start and its end would count for each turn."""
        worker.execute_job(*worker.dequeue_job_and_maintain_ttl(None))
        worker.heartbeat()

    worker.register_birth()
    serve({"add-jobs": add_jobs, "job": one_by_one(do_job)})


if __name__ == "__main__":
    main(sys.argv[1])
