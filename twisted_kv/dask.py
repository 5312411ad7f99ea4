"""The keys of the store as a Dask bag. See docs/programming/mapreduce.md."""

from __future__ import annotations

from typing import TYPE_CHECKING

from twisted_kv.constants import CALL_TIMEOUT_SECONDS, MIB
from twisted_kv.credentials import Credentials
from twisted_kv.mapreduce import partitions
from twisted_kv.transport.endpoints import Endpoints

if TYPE_CHECKING:
    from dask.bag import Bag

__all__ = ["read"]

TASKS_MAX = 128
"""Partitions have about a MiB each, or more if there would be more of them than this."""


def read(
    controllers: Endpoints | None,
    prefix: str,
    *,
    credentials: Credentials | None = None,
    timeout: float = CALL_TIMEOUT_SECONDS,
) -> Bag:
    """Return a bag of the pairs (key, value) whose keys begin with ``prefix``, in no particular order.

    This call lets Dask's current scheduler measure the data, to divide it into partitions of at most about 16 MB. Each
    is read by a worker when the bag is computed, so the bag also has the keys that were written meanwhile.

    Args:
        controllers, credentials, timeout: as for a Clerk. Workers need the same endpoints and files.
    """
    store = partitions.ClerkArguments(controllers, credentials, timeout)
    with store.connect() as clerk:
        shards = len(clerk.configuration().shards)
    found = partitions.measure(store, prefix, shards).compute()
    tasks = max(1, min(TASKS_MAX, sum(partition.size for partition in found) // MIB))
    return partitions.read(store, partitions.combine(found, tasks))
