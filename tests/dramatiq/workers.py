"""Waits for workers, or drives one step by step."""

import time
from collections.abc import Callable
from queue import PriorityQueue
from typing import Any

from dramatiq.worker import ConsumerThread, WorkerThread
from twisted.internet.defer import maybeDeferred

from twisted_kv.blocking import Clerk, Delete, Is
from twisted_kv.dramatiq import Broker

LIMIT_SECONDS = 120
AT_ONCE = {"min_backoff": 1, "max_backoff": 1}


def join(broker: Broker) -> None:
    broker.join("default", timeout=1000 * LIMIT_SECONDS)


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + LIMIT_SECONDS
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.002)


class SteppedWorker:
    """The code of Dramatiq's worker threads, run by the test's own thread."""

    def __init__(self, broker: Broker, prefetch: int = 1) -> None:
        self._work: PriorityQueue[Any] = PriorityQueue()
        shared = {"broker": broker, "work_queue": self._work, "worker_timeout": 5}
        self._consuming = ConsumerThread(queue_name="default", prefetch=prefetch, **shared)
        self._working = WorkerThread(consumers={"default": self._consuming}, **shared)
        self.consumer = self._consuming.consumer = broker.consume("default", prefetch, timeout=5)

    def receive(self) -> Any:
        """Wait for the next message."""
        found: list[Any] = []
        wait_until(lambda: found.append(next(self.consumer)) or found[-1] is not None)
        return found[-1]

    def process(self, message: Any) -> None:
        """Run the task of a message, and acknowledge or reject it."""
        self._consuming.handle_message(message)
        self._work.get_nowait()
        self._working.process_message(message)

    def step(self) -> bool:
        """Let the consumer make its requests, and process the message if it gets one."""
        if (message := next(self.consumer)) is not None:
            self.process(message)
        return message is not None

    def drain(self, clerk: Clerk) -> None:
        """Work until every message has finished or failed."""
        wait_until(lambda: not self.step() and not clerk.queue("default").count())
        self.consumer.close()


def expire(observer: Clerk, job: Any) -> None:
    """Do to a job what happens when its worker has stalled for longer than the time to live."""
    job.call(lambda: maybeDeferred(job.wrapped.lease.close))
    key = job.wrapped.key_of("worker")
    observer.transact([Is(key, created=job.token)], [Delete(key)])
