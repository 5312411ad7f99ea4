"""The two clients of the benchmark ``neighbours``: ``python -m benchmarks.loads.neighbours ROLE SYSTEM ADDRESS...``.

The *light* client begins a call every 10 ms, whether or not the last one has returned. For each line on its standard
input it prints the calls since the line before, as JSON. The *large* client executes the lines of loads/dialogue.
"""

import json
import os
import random
import sys
import threading
import time
import tomllib
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from benchmarks.loads.dialogue import Load, serve

CALL_SECONDS: Final = 0.01
LIGHT_KEYS: Final = [f"light/{number}" for number in range(1000)]
WORK_SECONDS_MAX: Final = 120.0
DELETED: Final = "{redis:1}"
"""The prefix of database 1 of Redis, whose FLUSHDB is the deletion of a range."""
SCANNED: Final = "user/"
TRANSACTION_PUTS: Final = 50_000
VALUE_BYTES: Final = 2_000_000
ETCD_VALUE_BYTES: Final = 1_400_000
ETCD_PUTS: Final = 125
"""etcd's default limits allow little more."""


def run_light(put: Callable[[str], Future[Any]], get: Callable[[str], Future[Any]]) -> None:
    """Make calls until the standard input ends. Each is printed as its seconds, and whether it has failed."""
    calls: list[list[Any]] = []

    def note(call: list[Any], began: float, done: Future[Any]) -> None:
        call += (time.monotonic() - began, done.exception() is not None)

    def make_calls() -> None:
        while True:
            call: list[Any] = []
            calls.append(call)
            began = time.monotonic()
            random.choice((put, get))(random.choice(LIGHT_KEYS)).add_done_callback(partial(note, call, began))
            time.sleep(CALL_SECONDS)

    threading.Thread(target=make_calls, daemon=True).start()
    for _ in sys.stdin:
        begun = calls[:]
        del calls[: len(begun)]
        while not all(begun):
            time.sleep(CALL_SECONDS)
        print(json.dumps(begun), flush=True)
    os._exit(0)  # calls are still in progress


def _batches(keys: int, size: int) -> Iterator[dict[str, str]]:
    """Yield the keys of the load with their values. Half of them are scanned later, and the others deleted."""
    for prefix in (DELETED, SCANNED):
        for first in range(0, keys // 2, size):
            yield {
                f"{prefix}{number:09}": os.urandom(128).hex() for number in range(first, min(first + size, keys // 2))
            }


def our_work(redis_host: str, redis_port: str, authority: str) -> Mapping[str, Load]:
    """Return the large work on twisted-kv, whose credentials are in the environment."""
    import redis

    from twisted_kv import Put
    from twisted_kv.blocking import Clerk

    clerk = Clerk(timeout=WORK_SECONDS_MAX)
    login = tomllib.loads(Path(os.environ["TWISTED_KV_CREDENTIALS"]).read_text())
    steps, value = [Put(f"steps/{number}", "x" * 100) for number in range(TRANSACTION_PUTS)], os.urandom(VALUE_BYTES)

    def load(keys: int) -> None:
        for batch in _batches(keys, 5000):
            clerk.put_many(batch)

    def scan(keys: int) -> None:
        assert sum(1 for _ in clerk.items(SCANNED)) == keys // 2

    def put_values(count: int) -> None:
        for number in range(count):
            clerk.put(f"value/{number % 10}", value)

    def transact(count: int) -> None:
        for _ in range(count):
            clerk.transact(then=steps)
        clerk.get(steps[-1].key)  # this waits for the end of the work on that key

    def delete(_: int) -> None:
        user = {"username": login["user"], "password": login["secret"], "ssl": True, "ssl_ca_certs": authority}
        redis.Redis(redis_host, int(redis_port), 1, socket_timeout=WORK_SECONDS_MAX, **user).flushdb()

    return {"load": load, "scan": scan, "values": put_values, "transactions": transact, "deletion": delete}


def etcd_work(client: Any) -> Mapping[str, Load]:
    """Return the large work that etcd can do."""
    import pyetcd

    value = os.urandom(ETCD_VALUE_BYTES)

    def load(keys: int) -> None:
        for batch in _batches(keys, ETCD_PUTS):
            client.transaction([], [client.transactions.put(*item) for item in batch.items()], [])

    def scan(keys: int) -> None:
        for first in range(0, keys // 2, 1000):
            [*client.get_range(f"{SCANNED}{first:09}", f"{SCANNED}{first + 1000:09}")]

    def put_values(count: int) -> None:
        for number in range(count * VALUE_BYTES // ETCD_VALUE_BYTES):
            client.put(f"value/{number % 10}", value)

    def delete(_: int) -> None:
        with suppress(pyetcd.Etcd3Exception):  # the request may time out, but it is executed
            client.delete_prefix(DELETED)

    return {"load": load, "scan": scan, "values": put_values, "deletion": delete}


def main(role: str, system: str, *address: str) -> None:
    """Run one of the clients."""
    if system == "etcd":
        import pyetcd

        client, threads = pyetcd.client("127.0.0.1", int(address[0])), ThreadPoolExecutor(64)
        if role == "light":
            run_light(lambda key: threads.submit(client.put, key, "1"), partial(threads.submit, client.get))
        serve(etcd_work(client))
    elif role == "light":
        from twisted_kv.blocking import Clerk

        clerk = Clerk()
        clerk.put_many(dict.fromkeys(LIGHT_KEYS, "0"))
        run_light(lambda key: clerk.futures.put(key, "1"), clerk.futures.get)
    else:
        serve(our_work(*address))


if __name__ == "__main__":
    main(*sys.argv[1:])
