"""Counts the jobs of the queues that a leader serves, for its metrics."""

import time
from itertools import islice
from typing import Final

from twisted_kv.replica.member import Member
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.state_machine.keys.job_names import (
    COUNTED_KINDS,
    JobCounts,
    counts_from,
    priorities_in_use,
    range_by_time,
    sum_of_counts,
)
from twisted_kv.state_machine.keys.job_partitions import (
    LAYOUT_KEY,
    parse_layout,
    partition_prefix,
    split_partition_name,
)
from twisted_kv.state_machine.keys.jobs import queue_of, range_of_kind
from twisted_kv.state_machine.keys.key_order import KeyOrder
from twisted_kv.state_machine.slices import STEP_WORK, Work
from twisted_kv.web.leader_counts import LeaderCounts, sorted_keys

QUEUES_MAX: Final = 100
"""The maximum number of queues reported per group. Each queue has five series."""


class QueueCounts(LeaderCounts[list[tuple[dict[str, int], list[str]]]]):
    """The job counts of the queues that one group member serves."""

    def __init__(self, member: Member, queues_max: int = QUEUES_MAX) -> None:
        super().__init__(member)
        self._queues_max = queues_max

    def read(self) -> dict[str, JobCounts]:
        """Return the counts of this group's partitions by queue name, or nothing unless this member is the leader."""
        found, now = self._latest(), time.time()
        return {name: sum_of_counts([counts_from(*part, now) for part in parts]) for name, parts in found.items()}

    def _count(self, machine: GroupMachine) -> Work[None]:
        found: dict[str, list[tuple[dict[str, int], list[str]]]] = {}
        copies = {copy.shard: copy for copy in machine.served_copies}
        shards = len(machine.configuration.shards)
        for shard in sorted(copies):
            keys, start = copies[shard].contents.keys, "queue/{"
            while keys.may_have_queues and len(found) <= self._queues_max:
                if (key := next((yield from sorted_keys(keys)).range(start, "queue/|"), None)) is None:
                    break
                name, start = queue_of(key)
                queue, first = split_partition_name(name)
                if name and queue not in found:
                    size = parse_layout(keys.get(partition_prefix(queue, first) + LAYOUT_KEY)).size
                    parts = found[queue] = []
                    for partition in sorted({first, *range(size)}):
                        prefix = partition_prefix(queue, partition)
                        if (copy := copies.get(shard_of(prefix, shards))) is not None:
                            order = yield from sorted_keys(copy.contents.keys)
                            counted = {kind: order.count(*range_of_kind(prefix, kind)) for kind in COUNTED_KINDS}
                            parts.append((counted, _oldest_keys(order, prefix)))
                            yield len(parts[-1][1]) * STEP_WORK
                        yield 2 * STEP_WORK
                yield STEP_WORK
        self._found, self.has_more = dict([*found.items()][: self._queues_max]), len(found) > self._queues_max


def _oldest_keys(order: KeyOrder, prefix: str) -> list[str]:
    """Return the value key of the oldest job of each priority."""
    ranges = [range_by_time(prefix, priority) for priority in priorities_in_use(order, prefix, "value")]
    return [key for each in ranges for key in islice(order.range(*each), 1)]
