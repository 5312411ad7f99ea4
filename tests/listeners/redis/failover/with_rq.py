from datetime import UTC, datetime

import jobs
from kv_hosts import connect
from rq import Queue, Retry, SimpleWorker
from rq.registry import StartedJobRegistry


def clean_up(registry, *arguments, original=StartedJobRegistry.cleanup, **options):
    registry.connection.expire(registry.cleanup_lock_key, jobs.RECOVERY_SECONDS, lt=True)
    return original(registry, *arguments, **options)


# A worker that loses its connection during the maintenance would keep these two locks for 5 and 15 minutes.
StartedJobRegistry.cleanup = clean_up
Queue.acquire_maintenance_lock = lambda queue: bool(
    queue.connection.set(queue.registry_cleaning_key, 1, nx=True, ex=jobs.RECOVERY_SECONDS)
)


class Worker(SimpleWorker):
    """It starts no process for each job, which would take most of the time of the trial."""

    def get_heartbeat_ttl(self, job):
        return jobs.RECOVERY_SECONDS


def send(number, due):
    if due is None:
        queue.enqueue(jobs.work, number, retry=Retry(9))
    else:
        queue.enqueue_at(datetime.fromtimestamp(due, UTC), jobs.work, number, retry=Retry(9))


if __name__ == "__main__":
    queue = Queue(connection=connect())
    jobs.send_all(send, delay_factor=2.5)  # a delayed job takes more requests than another one
