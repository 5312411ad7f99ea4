"""The Celery application of run_celery_trial.py. As a program, it sends tasks and prints each one that was accepted."""

import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from celery import Celery

app = Celery("trial_tasks", broker=os.environ["BROKER_URL"])
app.conf.update(
    task_acks_late=True,
    broker_connection_max_retries=None,
    broker_transport_options={"visibility_timeout": 20, "master_name": "trial"},
)


@app.task(name="record")
def record(number):
    with open(os.environ["EXECUTED_FILE"], "a") as file:
        file.write(f"{number}\n")


def send(number, not_before):
    time.sleep(max(0.0, not_before - time.monotonic()))
    while True:
        try:
            record.delay(number)
            return number
        except Exception:  # it was not accepted
            time.sleep(0.1)


if __name__ == "__main__":
    count, seconds, began = int(sys.argv[1]), float(sys.argv[2]), time.monotonic()
    with ThreadPoolExecutor(8) as senders:
        for accepted in senders.map(send, range(count), [began + seconds * each / count for each in range(count)]):
            print(accepted, flush=True)
