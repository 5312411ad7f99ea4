"""Sends tasks of Dramatiq that do nothing, and does them with a worker of eight threads (loads/dialogue).

Its argument is the port of a Redis. Without one it uses the broker of twisted-kv, and finds the store as a Clerk does.
"""

import sys
import threading
from itertools import count
from typing import Any

import dramatiq
from dramatiq.brokers.redis import RedisBroker

from benchmarks.loads.dialogue import one_by_one, serve
from twisted_kv.dramatiq import Broker

THREADS = 8


class Acknowledgements(dramatiq.Middleware):
    """Tells when a number of messages are done."""

    def expect(self, messages: int) -> threading.Event:
        """Return an Event that is set after so many messages."""
        self._left, self._done = count(messages - 1, -1), threading.Event()
        return self._done

    def after_ack(self, broker: Any, message: Any) -> None:
        if next(self._left) == 0:
            self._done.set()


def main(port: str = "") -> None:
    """Serve the loads."""
    broker = RedisBroker(url=f"redis://127.0.0.1:{port}/0") if port else Broker()
    broker.add_middleware(acknowledgements := Acknowledgements())
    broker.emit_after("process_boot")
    task = dramatiq.actor(actor_name="nothing", broker=broker)(lambda _: None)
    workers: list[dramatiq.Worker] = []

    def stop(_: int) -> None:
        while workers:
            workers.pop().stop()

    def work(messages: int) -> None:
        done = acknowledgements.expect(messages)
        workers.append(dramatiq.Worker(broker, worker_threads=THREADS, worker_timeout=100))
        workers[-1].start()
        done.wait()
        if not port:  # this broker does not wait for the answer to an acknowledgement
            broker.join("default")

    serve({"send": one_by_one(task.send), "work": work, "stop": stop, "flush": lambda _: broker.flush_all()})


if __name__ == "__main__":
    main(*sys.argv[1:])
