"""Reads one key of every shard, as an application would, for ``status --check``.

The status of the servers explains the known kinds of outage. These reads also detect the others, such as a leader that
is unreachable from this machine, or a move that cannot finish.
"""

from collections.abc import Callable
from itertools import count
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred, DeferredList

from twisted_kv.errors import NotAuthorized
from twisted_kv.operations.cluster_status.report import FailedReads
from twisted_kv.state_machine.key_shards import shard_of

KEY_PREFIX: Final = "status-check/"

ReadKey = Callable[[str], Deferred[Any]]


async def find_failed_reads(read: ReadKey, shards: int) -> list[FailedReads]:
    """Read from all shards concurrently. Return the shards whose reads failed, grouped by the type of the error."""
    keys = _key_of_each_shard(shards)
    results = await DeferredList([read(keys[shard]) for shard in range(shards)], consumeErrors=True)
    found: dict[type, FailedReads] = {}
    for shard, (has_succeeded, result) in enumerate(results):
        if has_succeeded or result.check(NotAuthorized):  # a denial is a response
            continue
        if result.check(CancelledError):
            result.raiseException()
        found.setdefault(result.type, FailedReads([], result.getErrorMessage())).shards.append(shard)
    return [*found.values()]


def _key_of_each_shard(shards: int) -> dict[int, str]:
    keys: dict[int, str] = {}
    numbers = count()
    while len(keys) < shards:
        key = f"{KEY_PREFIX}{next(numbers)}"
        keys.setdefault(shard_of(key, shards), key)
    return keys
