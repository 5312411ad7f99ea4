"""A worker of RQ whose jobs do nothing: ``python -m benchmarks.loads.rq_worker PORT``.

It is a SimpleWorker, which does not fork for each job, and keeps no results.
"""

from __future__ import annotations

import signal
import sys

from redis import Redis
from rq import Queue, SimpleWorker

from benchmarks.loads.dialogue import VALUE, serve


def main(port: str) -> None:
    """Serve the loads."""
    queue = Queue("jobs", connection=Redis("127.0.0.1", int(port)))

    def add_jobs(count: int) -> None:
        queue.enqueue_many([Queue.prepare_data(len, (VALUE,), result_ttl=0) for _ in range(count)])

    def do_jobs(count: int) -> None:
        worker = SimpleWorker([queue], connection=queue.connection)
        worker.work(burst=True, max_jobs=count, logging_level="WARNING")
        signal.signal(signal.SIGTERM, signal.SIG_DFL)  # the worker has left its own handler
        worker.refresh()
        assert worker.successful_job_count == count, "RQ has done other jobs than were asked for"

    serve({"add-jobs": add_jobs, "job": do_jobs})


if __name__ == "__main__":
    main(sys.argv[1])
