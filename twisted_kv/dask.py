"""Reads the store's keys as a Dask bag. See docs/programming/mapreduce.md."""

from typing import Final

lazy from dask.bag import Bag

from twisted_kv.common.constants import CALL_TIMEOUT_SECONDS, MIB
from twisted_kv.mapreduce import partitions
from twisted_kv.settings.credentials import Credentials
from twisted_kv.transport.endpoints import Endpoints

__all__ = ["read"]

TASKS_MAX: Final = 128
"""The maximum number of partitions. Below this limit, each partition has about 1 MiB."""


def read(
    controllers: Endpoints | None,
    prefix: str,
    *,
    credentials: Credentials | None = None,
    timeout: float = CALL_TIMEOUT_SECONDS,
) -> Bag:
    """Return a Dask bag of (key, value) pairs for the keys that start with ``prefix``, in no particular order.

    This call uses Dask's current scheduler to measure the data and divide it into partitions of up to about 16 MB.
    Workers read the partitions when the bag is computed, so the bag includes keys that were written in the meantime.

    Args:
        controllers, credentials, timeout: the same as for a Clerk. Workers need access to the same endpoints and files.
    """
    store = partitions.ClerkArguments(controllers, credentials, timeout)
    with store.connect() as clerk:
        shards = len(clerk.configuration().shards)
    found = partitions.measure(store, prefix, shards).compute()
    tasks = max(1, min(TASKS_MAX, sum(partition.size for partition in found) // MIB))
    return partitions.read(store, partitions.combine(found, tasks))
