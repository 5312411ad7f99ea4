"""The keys of a partitioned queue.

To the state machine, each partition is an ordinary queue (state_machine/keys/jobs). Partition 0 has the queue's own
name. Partition K is the queue ``NAME/#partition#K.S``, where S is chosen so that the partitions get evenly spaced
shards. These keys are added:

===========  ===========================================================================================
 partitions   in every partition: the *layout*, which lists each partition count that the queue has had
 id-N/ID      replaces ``id/ID`` for a job that was added while the queue had N partitions
 raising      in partition 0: exists while a client raises the count, so that the others wait for it
 idle/…       in the first partition that is not down: the idle lock, which replaces ``turn/…``
 turn.older   in partition 0: exists for a minute after a worker that does not support partitions has asked for a job
===========  ===========================================================================================

One transaction changes all copies of the layout. If they differ after a partial restore, the highest count wins.

A job with an ID goes to the partition to which its ID hashes. Other jobs go to the partitions in turn, skipping groups
that are down. Raising the count moves no job, so a producer also looks for a duplicate under each earlier count, until
that count has no IDs left. The word ``no-former-ids`` in the layout then records this, so that a new producer does not
depend on a group that is down. If ``transact`` has writes in ``otherwise``, the layout is checked just before the
transaction, so an ID can be added twice if the count is raised in between.

``partition_search`` and ``idle_workers`` in client/coordination describe how workers find jobs and wait for them.

>>> name = partition_name("mail", 3)
>>> name, split_partition_name(name), split_partition_name("mail/#partition#3.0")
('mail/#partition#3.71', ('mail', 3), ('mail/#partition#3.0', 0))
"""

import re
from functools import lru_cache
from itertools import count
from typing import Final, NamedTuple

from twisted_kv.state_machine.key_shards import shard_of

PARTITIONS_MAX: Final = 128
"""The default number of shards. The names of the partitions depend on it, so it must not change."""
LAYOUT_KEY: Final = "partitions"
NO_FORMER_IDS: Final = "no-former-ids"
"""A word in a layout. It says that no ID key from an earlier partition count was left when the word was added."""
NEWER_WORKER_MARK: Final = "p"
"""Starts the name of a key under ``turn/`` if its worker supports partitions. Older workers use hexadecimal digits."""
OLDER_WORKER_KEY: Final = "turn.older"
"""It is no longer than LAYOUT_KEY, so it is a valid key in any queue that has a layout."""
OLDER_WORKER_TTL_MS: Final = 60_000
_MARK: Final = "/#partition#"
_SHARD_STRIDE: Final = 79
"""Odd, and near PARTITIONS_MAX divided by the golden ratio. The first N partitions are therefore spread evenly, whether
groups own consecutive shards or alternating ones."""
_PARTITION_NAME: Final = re.compile(f"(.+){_MARK}([0-9]{{1,3}})\\.[0-9]+", re.DOTALL)
_SIZES: Final = {str(size): size for size in range(2, PARTITIONS_MAX + 1)}


class QueueLayout(NamedTuple):
    """The partition counts of a queue.

    Attributes:
        value: the value of the layout key, or None if the queue has no partitions.
        sizes: each count that the queue has had, in ascending order from 1.
    """

    value: str | bytes | None
    sizes: tuple[int, ...]

    @property
    def size(self) -> int:
        """The current number of partitions."""
        return self.sizes[-1]

    @property
    def has_former_ids(self) -> bool:
        """Whether ID keys from an earlier partition count may exist."""
        return self.size > 1 and NO_FORMER_IDS not in str(self.value).split()


UNPARTITIONED: Final = QueueLayout(None, (1,))


def parse_layout(value: str | bytes | None) -> QueueLayout:
    """Return the layout that a layout key's value describes. Invalid words are ignored.

    >>> parse_layout("4 16").sizes, parse_layout("many").sizes, parse_layout(None) == UNPARTITIONED
    ((1, 4, 16), (1,), True)
    """
    words = value.split() if isinstance(value, str) else []
    return QueueLayout(value, tuple(sorted({1, *[_SIZES[word] for word in words if word in _SIZES]})))


def layout_of(sizes: set[int]) -> QueueLayout:
    """Return the layout of a queue that has had these partition counts."""
    return parse_layout(" ".join(map(str, sorted(sizes - {1}))) or None)


@lru_cache(maxsize=32 * PARTITIONS_MAX)
def partition_name(queue: str, partition: int) -> str:
    """Return the name under which a partition is stored.

    The name ends with the first number that puts the partition into its intended shard, because a plain hash would
    leave some groups without a partition. It starts with ``QUEUE/``, which an application's permissions cover.
    """
    if not partition:
        return queue
    shard = (shard_of(queue, PARTITIONS_MAX) + _SHARD_STRIDE * partition) % PARTITIONS_MAX
    names = (f"{queue}{_MARK}{partition}.{number}" for number in count())
    return next(name for name in names if shard_of(name, PARTITIONS_MAX) == shard)


def split_partition_name(name: str) -> tuple[str, int]:
    """Return the queue and the partition that are stored under a name."""
    found = _PARTITION_NAME.fullmatch(name)
    if found and int(found[2]) < PARTITIONS_MAX and partition_name(found[1], int(found[2])) == name:
        return found[1], int(found[2])
    return name, 0


def partition_prefix(queue: str, partition: int) -> str:
    """Return the key prefix of a partition."""
    return f"queue/{{{partition_name(queue, partition)}}}/"


def other_partitions_prefix(queue: str) -> str:
    """Return the key prefix that all partitions except partition 0 share."""
    return f"queue/{{{queue}{_MARK}"


def partition_of_id(id: str, size: int) -> int:
    """Return the partition of a job with this ID, in a queue with ``size`` partitions."""
    return shard_of(id.encode(errors="replace").hex(), size)
