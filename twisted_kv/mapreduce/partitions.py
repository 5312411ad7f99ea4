"""Splits the keys with a prefix into partitions, each within one shard, and reads them on Dask's workers.

Servers do not know the size of a range, so workers read the data twice: first to measure it.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property
from itertools import chain
from typing import Any, Final

import msgspec
from dask.bag import Bag, from_sequence
from dask.delayed import delayed
from msgspec.structs import replace

from twisted_kv.adapters.blocking_client import read_page
from twisted_kv.blocking import Clerk
from twisted_kv.client.calls.key_scans import KeyScan, shards_of_prefix
from twisted_kv.common.constants import MIB
from twisted_kv.settings.connection import client_settings
from twisted_kv.settings.credentials import Credentials
from twisted_kv.state_machine.operations import size_of
from twisted_kv.state_machine.rows import Value
from twisted_kv.transport.endpoints import Endpoints

Consume = Callable[[Iterable[tuple[str, Value]]], list[Any]]

PARTITION_BYTES_MAX: Final = 16 * MIB
ITEM_BYTES: Final = 100
"""The memory overhead of Python's objects per key, which is added to the size of the key and value."""
MEASURING_TASKS: Final = 32
OUTAGE_TIMEOUTS: Final = 3
"""A job survives a group outage that lasts this many call timeouts."""


class ClerkArguments:
    """The arguments of a Clerk. As a node of Dask's graph, it gives all tasks of a worker the same connections."""

    def __init__(self, controllers: Endpoints | None, credentials: Credentials | None, timeout: float) -> None:
        # Workers have another environment, and perhaps another test store, so the store is chosen here.
        self._controllers, found = client_settings(controllers, credentials).find_store()
        self._credentials = found and credentials
        self._timeout = timeout

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name != "_clerk"}

    @property
    def outage_seconds(self) -> float:
        """How long a group may be unresponsive during a job."""
        return OUTAGE_TIMEOUTS * self._timeout

    def connect(self) -> Clerk:
        """Return a new Clerk."""
        return Clerk(self._controllers, credentials=self._credentials, timeout=self._timeout, test_store=False)

    @cached_property
    def _clerk(self) -> Clerk:
        return self.connect()  # is closed when Dask drops this object

    def items(self, partition: Partition) -> Iterator[tuple[str, Value]]:
        """Yield the keys and values of a partition, in key order."""
        scan = KeyScan("items", partition.prefix, partition.start, partition.end, reverse=False, limit=None)
        while scan.request is not None:
            request = replace(scan.request, shard=partition.shard)
            yield from scan.take(read_page(self._clerk, request, timeout=self.outage_seconds))


class Partition(msgspec.Struct, frozen=True):
    """A shard's keys with a prefix, from ``start`` (inclusive) to ``end`` (exclusive). None means unbounded.

    Attributes:
        size: its size in bytes when it was measured.
    """

    shard: int
    prefix: str
    start: str | None = None
    end: str | None = None
    size: int = 0


def measure(store: ClerkArguments, prefix: str, shards: int) -> Bag:
    """Return a bag of the partitions that contain all keys with a prefix. ``shards`` is the number of shards.

    Raises:
        WrongType: the prefix is not text.
    """
    KeyScan("items", prefix, None, None, reverse=False, limit=None)
    whole = [Partition(shard, prefix) for shard in shards_of_prefix(prefix, shards)]
    tasks: Bag = from_sequence(whole, npartitions=MEASURING_TASKS).map(_divide, delayed(store)).flatten()
    return tasks


def read(store: ClerkArguments, runs: Sequence[Sequence[Partition]], consume: Consume = list) -> Bag:
    """Return a bag with one task for each run of partitions, which passes their keys and values to ``consume``."""
    tasks: Bag = from_sequence(runs, partition_size=1).map_partitions(_read, delayed(store), consume)
    return tasks


def combine(partitions: Sequence[Partition], tasks: int) -> list[list[Partition]]:
    """Combine small partitions into about ``tasks`` runs, or more if a run would exceed PARTITION_BYTES_MAX.

    >>> [[each.size for each in run] for run in combine([Partition(0, "", size=size) for size in (1, 2, 6, 3)], 3)]
    [[1, 2], [6], [3]]
    """
    bytes_max = min(PARTITION_BYTES_MAX, sum(partition.size for partition in partitions) / tasks)
    runs: list[list[Partition]] = []
    size = 0
    for partition in partitions:
        size += partition.size
        if not runs or (size > bytes_max and 0 < partition.size < size):
            runs.append([])
            size = partition.size
        runs[-1].append(partition)
    return runs


def _divide(whole: Partition, store: ClerkArguments) -> list[Partition]:
    """Split a shard into contiguous partitions. An empty shard gets one too, since keys may be added later."""
    found: list[Partition] = []
    start, size = None, 0
    for key, value in store.items(whole):
        more = size_of(key) + size_of(value) + ITEM_BYTES
        if size and size + more > PARTITION_BYTES_MAX:
            found.append(replace(whole, start=start, end=key, size=size))
            start, size = key, 0
        size += more
    return [*found, replace(whole, start=start, size=size)]


def _read(runs: Iterable[Sequence[Partition]], store: ClerkArguments, consume: Consume) -> list[Any]:
    return consume(item for partition in chain.from_iterable(runs) for item in store.items(partition))
