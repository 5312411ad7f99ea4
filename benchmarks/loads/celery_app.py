"""An application of Celery with its default settings. As a program it sends tasks (loads/dialogue)."""

import os

from celery import Celery

from benchmarks.loads.dialogue import serve

app = Celery("benchmark", broker=os.environ["BROKER_URL"], backend=os.environ["BROKER_URL"])


@app.task(name="add")  # type: ignore[untyped-decorator]
def add(one: int, other: int) -> int:
    """Return a sum."""
    return one + other


def run(count: int) -> None:
    """Send tasks, and wait for all results."""
    results = [add.delay(number, 1) for number in range(count)]
    assert [result.get(timeout=120) for result in results] == [*range(1, count + 1)]


if __name__ == "__main__":
    serve({"tasks": run})
