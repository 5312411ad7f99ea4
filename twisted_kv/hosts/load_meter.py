"""Turns the counters that the leaders of groups report into the load of each shard."""

from __future__ import annotations

import math
from collections.abc import Mapping

from twisted_kv.placement.balance import ShardLoad
from twisted_kv.placement.layout import KEY_BYTES
from twisted_kv.placement.room import GroupRoom
from twisted_kv.state_machine.configuration import Configuration
from twisted_kv.transport.protocol import GroupLoad


def room_of(load: GroupLoad) -> GroupRoom:
    """Return the capacity of a group, and the memory that its shards need; older servers send no estimate."""
    needs = load.needs or [size + keys * KEY_BYTES for _, keys, size, _ in load.shards]
    return GroupRoom(load.capacity_bytes, {each[0]: need for each, need in zip(load.shards, needs, strict=True)})


class LoadMeter:
    """The sizes of the shards, and moving averages of their requests. A shard keeps its average when it moves."""

    def __init__(self) -> None:
        self._loads: dict[int, ShardLoad] = {}
        # Shard → (gid, node) of the leader that has counted, the time, and its count.
        self._counts: dict[int, tuple[tuple[int, int], float, int]] = {}

    def add(
        self, now: float, reports: Mapping[int, GroupLoad], owners: Configuration, smoothing_seconds: float
    ) -> None:
        """Add the reports of the groups at one moment.

        Args:
            smoothing_seconds: the time after which a change of the rate shows to about two thirds; 0: at once.
        """
        for gid, report in reports.items():
            needs = room_of(report).needs
            for shard, _, _, count in report.shards:
                if shard >= len(owners.shards) or owners.shards[shard] != gid:
                    continue
                counter, rate = (gid, report.node), self._loads.get(shard, ShardLoad()).requests_per_second
                before, then, counted = self._counts.get(shard, (None, now, count))
                # Each server counts by itself, and begins anew when it starts.
                if before == counter and now > then and count >= counted:
                    weight = 1 - math.exp((then - now) / smoothing_seconds) if smoothing_seconds > 0 else 1
                    rate += weight * ((count - counted) / (now - then) - rate)
                self._counts[shard] = counter, now, count
                self._loads[shard] = ShardLoad(needs[shard], rate)

    def loads(self, shards: int) -> list[ShardLoad]:
        """Return the load of each of so many shards."""
        return [self._loads.get(shard, ShardLoad()) for shard in range(shards)]
