"""Records requests for data that took long, without keys and values.

The time is measured in the handler: it includes queues, the disk and the replication, not the network to the client.
The body is decoded again only for slow requests, to find their shards.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.python.failure import Failure

from twisted_kv.codec import Malformed
from twisted_kv.interfaces import Handler
from twisted_kv.state_machine.commands import OPENS, READS, SCANS, WRITES, ReadAt, ReadSteps, Scan
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.transport.protocol import KV_OPEN, KV_READ, KV_SCAN, KV_WRITE

SLOW_SECONDS: Final = 0.1
"""Ten times what a put takes in a healthy cluster at worst."""
KEPT_MAX: Final = 50
SHARDS_SHOWN_MAX: Final = 8


class SlowRequests:
    """The last KEPT_MAX slow requests of one server.

    Args:
        clock: measures the time.
        wall_clock: returns seconds since 1970, to be shown.
        shards: returns the number of shards; 0: unknown.
    """

    def __init__(self, clock: IReactorTime, wall_clock: Callable[[], float], shards: Callable[[], int]) -> None:
        self._clock = clock
        self._wall_clock = wall_clock
        self._shards = shards
        self._kept: deque[dict[str, Any]] = deque(maxlen=KEPT_MAX)

    def recent(self) -> list[dict[str, Any]]:
        """Return the oldest first: ``at``, ``kind``, ``operations``, ``shards`` (the first few), ``ms``, ``failed``."""
        return list(self._kept)

    def with_timing(self, handlers: Mapping[str, Handler]) -> dict[str, Handler]:
        """Return the same handlers; those for data are measured."""
        return {
            verb: self._with_timing(verb, handler) if verb in _KINDS else handler for verb, handler in handlers.items()
        }

    def _with_timing(self, verb: str, handler: Handler) -> Handler:
        seconds, ended = self._clock.seconds, self._on_answered

        def enter(body: bytes) -> Deferred[bytes]:
            return handler(body).addBoth(ended, verb, body, seconds())

        return enter

    def _on_answered(self, answer: Any, verb: str, body: bytes, begun: float) -> Any:
        took = self._clock.seconds() - begun
        if took >= SLOW_SECONDS:
            operations, shards = _operations_and_shards(verb, body, self._shards())
            self._kept.append(
                {
                    "at": self._wall_clock(),
                    "kind": _KINDS[verb],
                    "operations": operations,
                    "shards": shards,
                    "ms": round(took * 1000, 1),
                    "failed": isinstance(answer, Failure),
                }
            )
        return answer


def _operations_and_shards(verb: str, body: bytes, shards: int) -> tuple[int, list[int]]:
    """Return the number of operations in a request, and its first few shards."""
    try:
        if verb == KV_WRITE:
            return _of_keys([operation.key for operation in WRITES.decode(body).operations], shards)
        if verb == KV_READ:
            return _of_keys(READS.decode(body).keys, shards)
        if verb == KV_SCAN:
            scan = SCANS.decode(body)
            if isinstance(scan, ReadSteps | ReadAt):
                return _of_keys([scan.key if isinstance(scan, ReadSteps) else scan.start], shards)
            return (1, [scan.shard]) if isinstance(scan, Scan) else (1 + len(scan.others), _first(scan.shards))
        opened = OPENS.decode(body).shards
        return len(opened), _first(opened)
    except Malformed:
        return 0, []


def _of_keys(keys: Iterable[str], shards: int) -> tuple[int, list[int]]:
    asked = list(keys)
    return len(asked), _first(map(partial(shard_of, shards=shards), asked)) if shards else []


def _first(shards: Iterable[int]) -> list[int]:
    found: dict[int, None] = {}
    for shard in shards:
        found[shard] = None
        if len(found) == SHARDS_SHOWN_MAX:
            break
    return sorted(found)


_KINDS: Final = {KV_WRITE: "write", KV_READ: "read", KV_SCAN: "scan", KV_OPEN: "open"}
