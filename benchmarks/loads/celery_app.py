"""An application of Celery with its default settings. As a program it runs tasks, and prints how many per second."""

from __future__ import annotations

import os
import sys
import time

from celery import Celery

app = Celery("benchmark", broker=os.environ["BROKER_URL"], backend=os.environ["BROKER_URL"])


@app.task(name="add")  # type: ignore[untyped-decorator]
def add(one: int, other: int) -> int:
    """Return a sum."""
    return one + other


def run(count: int) -> float:
    """Send tasks, and wait for all results; return the rate."""
    began = time.monotonic()
    results = [add.delay(number, 1) for number in range(count)]
    assert [result.get(timeout=120) for result in results] == [*range(1, count + 1)]
    return count / (time.monotonic() - began)


if __name__ == "__main__":
    run(20)
    print(run(int(sys.argv[1])))
