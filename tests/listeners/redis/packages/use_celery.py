import subprocess
import sys

from celery import Celery, chord
from where import URL

app = Celery("use_celery", broker=URL, backend=URL)


@app.task(name="add")
def add(x, y):
    return x + y


@app.task(name="total")
def total(numbers):
    return sum(numbers)


if __name__ == "__main__":
    first = add.delay(4, 4)
    worker = subprocess.Popen([sys.executable, "-m", "celery", "-A", "use_celery", "worker", "-c", "1"])
    try:
        assert first.get(timeout=30) == 8
        assert add.apply_async((1, 2), countdown=1).get(timeout=10) == 3
        assert chord(add.s(i, i) for i in range(3))(total.s()).get(timeout=10) == 6
    finally:
        worker.terminate()
        worker.wait()
