"""The clients of the benchmark ``bulk``: ``python -m benchmarks.loads.bulk VALUES SYSTEM ROLE``.

VALUES is such as ``text:256`` or ``bytes:20``, and SYSTEM is ``ours`` or the port of etcd. The roles are those of
loads/neighbours.
"""

import json
import os
import sys
from base64 import b64encode
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

from benchmarks.loads import neighbours
from benchmarks.loads.dialogue import Load, serve

CALL_KEYS: Final = 20_000
CALL_BYTES: Final = 50_000_000


def _names(keys: int, per_call: int = CALL_KEYS) -> Iterator[list[str]]:
    for first in range(0, keys, per_call):
        yield [f"user/{number:09}" for number in range(first, min(first + per_call, keys))]


def _batches(
    keys: int, values: str, keys_max: int = CALL_KEYS, bytes_max: int = CALL_BYTES
) -> Iterator[dict[str, Any]]:
    kind, size = values.split(":")[0], int(values.split(":")[1])
    for names in _names(keys, max(1, min(keys_max, bytes_max // size))):
        yield {name: os.urandom(size) if kind == "bytes" else os.urandom(size // 2).hex() for name in names}


def write_file(path: Path, keys: int, values: str) -> None:
    """Write the keys as JSON lines."""
    with path.open("w") as file:
        for batch in _batches(keys, values):
            for key, value in batch.items():
                fields = {"value": value} if isinstance(value, str) else {"value_base64": b64encode(value).decode()}
                file.write(json.dumps({"key": key, **fields}) + "\n")


def _calling(call: Callable[[Any], object], arguments: Callable[[int], Iterator[Any]]) -> Load:
    def load(keys: int) -> None:
        for argument in arguments(keys):
            call(argument)

    return load


def main(values: str, system: str, role: str) -> None:
    """Run one of the clients."""
    if role == "light":
        neighbours.main(role, *(["ours"] if system == "ours" else ["etcd", system]))
    elif system == "ours":
        from twisted_kv.blocking import Clerk

        clerk = Clerk(timeout=neighbours.WORK_SECONDS_MAX)
        per_call = max(1, min(CALL_KEYS, CALL_BYTES // int(values.split(":")[1])))
        serve(
            {
                "put_many": _calling(clerk.put_many, lambda keys: _batches(keys, values)),
                "get_many": _calling(clerk.get_many, lambda keys: _names(keys, per_call)),
                "delete_many": _calling(clerk.delete_many, _names),
            }
        )
    else:
        import pyetcd

        client = pyetcd.client("127.0.0.1", int(system))

        def put(batch: dict[str, Any]) -> None:
            client.transaction([], [client.transactions.put(*item) for item in batch.items()], [])

        limits = (neighbours.ETCD_PUTS, neighbours.ETCD_VALUE_BYTES)
        serve({"put_many": _calling(put, lambda keys: _batches(keys, values, *limits))})


if __name__ == "__main__":
    main(*sys.argv[1:])
