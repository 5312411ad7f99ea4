"""Estimates how many keys a request visits (its *extent*), so that the leader can split long work before logging it.

To count the keys in a range, the leader must first sort the shard's keys. After a restart or a move, that takes seconds
in a large shard. It is done in advance, because a request that sorted the keys itself would delay all later requests.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from sys import maxsize
from typing import NamedTuple

from twisted_kv.common.codec import Malformed
from twisted_kv.state_machine.keys.job_execution import waiting_ranges
from twisted_kv.state_machine.keys.jobs import range_of_kind
from twisted_kv.state_machine.keys.key_table import KeyTable
from twisted_kv.state_machine.settings import MachineSettings
from twisted_kv.state_machine.slices import Work
from twisted_kv.state_machine.transactions import Condition, Step, Transaction, count_outer_parts


class NeededRange(NamedTuple):
    """A range of keys in one shard that a request will visit, and that must be sorted beforehand.

    Attributes:
        key: any key of that shard.
        keys_max: the maximum number of keys that are visited in the range.
        is_by_age: whether they are needed in the order of their creation.
        take_level: for a take from the queue ``key``, the feature level. Its next jobs must be indexed by age.
    """

    key: str
    start: str
    end: str
    keys_max: int
    is_by_age: bool = False
    take_level: int | None = None

    def prepare(self, keys: KeyTable) -> Work[None]:
        """Sort the keys. If this work is abandoned at a pause, a later call resumes it."""
        yield from keys.order.sort()
        if self.is_by_age:
            yield from keys.creation_orders.prepare(keys, self.start, self.end)
        elif self.take_level is not None and (first := next(waiting_ranges(keys, self.key, self.take_level), None)):
            yield from keys.creation_orders.prepare(keys, *first)


class Extent:
    """An estimate of the work in one operation or one part of a transaction, measured in keys visited.

    Attributes:
        keys: the number of keys counted so far.
        ranges: the ranges whose keys are not counted yet (``GroupMachine.prepare_some``).
    """

    def __init__(self, keys: int, ranges: list[NeededRange]) -> None:
        self.keys = keys
        self.ranges = ranges


def may_be_long(extents: Collection[Extent], settings: MachineSettings) -> bool:
    """Return whether the total work is long, or might be because some ranges are not counted yet."""
    return settings.is_long(sum([extent.keys for extent in extents])) or any(extent.ranges for extent in extents)


def count_many_steps(transaction: object, piece_keys: int) -> int:
    """Return the number of top-level conditions and steps in an encoded transaction, without decoding them.

    Return 0 if there are at most ``piece_keys``, or if the transaction is malformed.
    """
    with suppress(Malformed):
        if isinstance(transaction, bytes) and len(transaction) > piece_keys:
            return count if (count := count_outer_parts(transaction)) > piece_keys else 0
    return 0


def extent_of(transaction: Transaction, key: str | None = None) -> Extent:
    """Return the amount of work in a valid transaction: the number of its parts, and the key ranges that it covers.

    ``key`` is any key in the transaction's shard, or None for a cross-shard transaction.
    """
    parts = [*transaction.parts()]
    return Extent(len(parts), [_range_of(part, key or part.key, part.end) for part in parts if part.end is not None])


def extent_of_jobs(queue: str, level: int) -> Extent:
    """Return the amount of work needed to take a job from a queue."""
    return Extent(1, [NeededRange(queue, *range_of_kind(queue, "waiting"), keys_max=1, take_level=level)])


def in_pieces[T](items: Iterable[T], count_keys: Callable[[T], int], piece_keys: int) -> Iterator[list[T]]:
    """Split work into pieces, so that other calls can run in between. A long item gets its own piece.

    >>> [*in_pieces([100, 300, 300, 5000, 1], int, 500)]
    [[100, 300], [300], [5000], [1]]
    """
    piece: list[T] = []
    total = 0
    for item in items:
        keys = count_keys(item)
        if piece and total + keys > piece_keys:
            yield piece
            piece, total = [], 0
        piece.append(item)
        total += keys
    if piece:
        yield piece


def _range_of(part: Condition | Step, key: str, end: str) -> NeededRange:
    if isinstance(part, Condition):
        return NeededRange(key, part.key, end, 0 if part.fact == "count" else maxsize)
    if part.by_age is not None:
        return NeededRange(key, part.key, end, part.by_age.keys_max, is_by_age=True)
    return NeededRange(key, part.key, end, maxsize if part.keys_max is None else part.keys_max)
