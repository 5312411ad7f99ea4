"""Forks workers that each hold a lock, follow a live dictionary and write until the file ``stop`` exists.

Usage: ``python -m tests.operations.hosts.busy_application COUNT``, with TWISTED_KV_CREDENTIALS for the application
``shop``. Each worker counts its calls in ``shop/calls/NUMBER``, and prints one line of JSON when it ends.
"""

import json
import os
import sys
import time

from twisted_kv.blocking import Clerk, KVError

PAUSE_SECONDS = 0.1
START_SECONDS = 0.2


def work(number: int) -> dict[str, object]:
    errors, calls, key = [], 0, f"shop/calls/{number}"
    with Clerk() as clerk, clerk.lock(f"shop/{number}") as lock, clerk.live_dict(key) as own:
        while not os.path.exists("stop"):
            try:
                calls += 1
                assert clerk.increment(key) == calls or errors
                own.copy()
            except KVError as error:
                errors.append(repr(error))
            time.sleep(PAUSE_SECONDS)
        while not errors and int(own.get(key, 0)) != calls:
            assert own.changed(wait=60)
        return {"calls": calls, "errors": errors, "is_lost": lock.lost.is_set()}


def main(count: int) -> None:
    workers = []
    for number in range(count):
        if not (pid := os.fork()):
            os.write(1, json.dumps(work(number)).encode() + b"\n")
            os._exit(0)
        workers.append(pid)
        time.sleep(START_SECONDS)
    sys.exit(sum(os.waitpid(pid, 0)[1] != 0 for pid in workers))


if __name__ == "__main__":
    main(int(sys.argv[1]))
