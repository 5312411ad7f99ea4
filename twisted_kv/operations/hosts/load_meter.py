"""Computes each shard's load from the counters that group leaders report, and finds the leaders that stay busy."""

import math
from collections import deque
from collections.abc import Mapping
from typing import Final

from twisted_kv.operations.placement.balance import REQUESTS_MIN, ShardLoad, find_imbalance
from twisted_kv.operations.placement.growth import BUSY_CORES
from twisted_kv.operations.placement.layout import Demand, HostUsage
from twisted_kv.state_machine.configuration import Configuration
from twisted_kv.transport.protocol import GroupLoad

SMOOTHING_SHARE: Final = 1 / 8
"""Request rates are averaged over this fraction of the period that an imbalance must last."""
LASTING_SHARE: Final = 3 / 4
"""A shard's sustained load is its minimum over this final fraction of that period.

Earlier in the period, the moving averages are still rising.
"""
COOLING_FACTOR: Final = 3
"""Each second in which a leader is not busy cancels this many busy seconds, so that repeated bursts do not add up."""
BUSY_PERIODS_MAX: Final = 1.25
"""The most busy time that a leader accumulates. The excess keeps a short lull from ending its busy state."""
SAMPLE_SECONDS_MAX: Final = 6.0
"""The longest time that one sample stands for, since nothing is known about a gap between samples."""


class LoadMeter:
    """The sizes of the shards, and moving averages of their requests. A shard keeps its average when it moves."""

    def __init__(self) -> None:
        self._loads: dict[int, ShardLoad] = {}
        # For each shard: the (gid, node) of the leader that counted, the time, and its count.
        self._counts: dict[int, tuple[tuple[int, int], float, int]] = {}

    def add(
        self, now: float, reports: Mapping[int, GroupLoad], owners: Configuration, smoothing_seconds: float
    ) -> None:
        """Add the reports of the groups at one moment.

        Args:
            smoothing_seconds: the time constant of the moving average, or 0 for no smoothing.
        """
        for gid, report in reports.items():
            needs = report.room.needs
            for shard, _, _, count in report.shards:
                if shard >= len(owners.shards) or owners.shards[shard] != gid:
                    continue
                counter, rate = (gid, report.node), self._loads.get(shard, ShardLoad()).requests_per_second
                before, then, counted = self._counts.get(shard, (None, now, count))
                # Each server has its own counter, which restarts from zero with the server.
                if before == counter and now > then and count >= counted:
                    weight = 1 - math.exp((then - now) / smoothing_seconds) if smoothing_seconds > 0 else 1
                    rate += weight * ((count - counted) / (now - then) - rate)
                self._counts[shard] = counter, now, count
                self._loads[shard] = ShardLoad(needs[shard], rate)

    def loads(self, shards: int) -> list[ShardLoad]:
        """Return the load of each shard, given the number of shards."""
        return [self._loads.get(shard, ShardLoad()) for shard in range(shards)]


class LastingLoad:
    """Finds sustained imbalances that justify exchanging shards.

    The load must have been uneven for the whole time under one configuration, so there is a pause after each exchange.
    Only a shard's sustained load counts, since the hot key may keep changing shards.
    """

    def __init__(self, requests_min: float = REQUESTS_MIN) -> None:
        self._requests_min = requests_min
        self._meter = LoadMeter()
        # The number of the configuration whose load is uneven (None if it is even), and since when.
        self._uneven: int | None = None
        self._uneven_since = 0.0
        self._earlier: deque[tuple[float, list[ShardLoad]]] = deque()

    def add(self, now: float, reports: Mapping[int, GroupLoad], owners: Configuration, seconds: float) -> None:
        """Add one sample of the groups' reports. ``seconds`` is how long an imbalance must last to count."""
        self._meter.add(now, reports, owners, seconds * SMOOTHING_SHARE)
        loads = self._meter.loads(len(owners.shards))
        # Pinning all shards skips the search for an exchange.
        found = find_imbalance(owners.shards, loads, {*range(len(loads))}, self._requests_min)
        uneven = None if found is None else owners.num
        if uneven != self._uneven:
            self._uneven, self._uneven_since = uneven, now
        if not self._earlier or now - self._earlier[-1][0] >= seconds * SMOOTHING_SHARE:
            self._earlier.append((now, loads))
        while len(self._earlier) > 1 and now - self._earlier[1][0] >= seconds * LASTING_SHARE:
            self._earlier.popleft()

    def restart(self) -> None:
        """Reset the time for which the load has been uneven. Timing restarts with the next reports."""
        self._uneven = None

    def loads(self, now: float, owners: Configuration, seconds: float) -> list[ShardLoad]:
        """Return each shard's sustained load, or an empty list unless it has been uneven for ``seconds``."""
        if self._uneven != owners.num or not 0 <= seconds <= now - self._uneven_since:
            return []
        present = self._meter.loads(len(owners.shards))
        samples = zip(present, *[loads for _, loads in self._earlier], strict=True)
        rates = [min([load.requests_per_second for load in of_shard]) for of_shard in samples]
        # If most of the load keeps changing shards, what is left of it in the moving averages would look like an
        # imbalance.
        is_steady = 2 * sum(rates) >= sum([load.requests_per_second for load in present])
        return [ShardLoad(load.size_bytes, rate * is_steady) for load, rate in zip(present, rates, strict=True)]


class DemandMeter:
    """Finds the group leaders that stay busy, from the CPU use that hosts report.

    The measurement starts again whenever groups join or leave, so each growth needs a full period of new evidence.
    """

    def __init__(self) -> None:
        self._meter = LoadMeter()
        self.restart()

    def restart(self) -> None:
        """Discard the CPU measurements."""
        self._sampled_at = math.inf
        self._busy_seconds: dict[int, float] = {}
        self._demand = Demand()

    def add(
        self,
        now: float,
        reports: Mapping[int, GroupLoad],
        usages: Mapping[str, HostUsage],
        owners: Configuration,
        seconds: float,
        is_copying: bool,
    ) -> None:
        """Add one sample, unless data is being moved or copied, which itself keeps leaders busy.

        The measurement starts again whenever a group joins or leaves.

        Args:
            reports, usages: the groups' reports by gid, and the hosts' reports by ID.
            seconds: how long a leader must be busy to count.
            is_copying: whether a new member is receiving its group's data.
        """
        if self._busy_seconds.keys() != owners.groups.keys():
            self.restart()
            self._busy_seconds = dict.fromkeys(owners.groups, 0.0)
        elapsed, self._sampled_at = min(max(0.0, now - self._sampled_at), SAMPLE_SECONDS_MAX), now
        self._meter.add(now, reports, owners, seconds * SMOOTHING_SHARE)
        joined = {gid: reports[gid] for gid in owners.groups if gid in reports}
        if is_copying or any(each.is_moving or each.configuration != owners.num for each in joined.values()):
            return
        servers = {(gid, node): cores for usage in usages.values() for gid, node, cores in usage.server_cores}
        leaders = {gid: servers.get((gid, joined[gid].node), 0.0) if gid in joined else 0.0 for gid in owners.groups}
        weight = 1 - math.exp(-elapsed / (seconds * SMOOTHING_SHARE))
        leaders = _smooth(self._demand.leader_cores, leaders, weight)
        for gid, cores in leaders.items():
            change = elapsed if cores >= BUSY_CORES else -COOLING_FACTOR * elapsed
            self._busy_seconds[gid] = min(max(0.0, self._busy_seconds[gid] + change), BUSY_PERIODS_MAX * seconds)
        self._demand = Demand(
            frozenset([gid for gid, busy in self._busy_seconds.items() if busy >= seconds]),
            leaders,
            _smooth(self._demand.idle_cores, {id: usage.idle_cores for id, usage in usages.items()}, weight),
            [load.requests_per_second for load in self._meter.loads(len(owners.shards))],
        )

    def demand(self, owners: Configuration) -> Demand:
        """Return the measurements, or none if they were taken with other groups than the current ones."""
        return self._demand if self._busy_seconds.keys() == owners.groups.keys() else Demand()


def _smooth[K](averages: Mapping[K, float], sample: Mapping[K, float], weight: float) -> dict[K, float]:
    return {key: weight * value + (1 - weight) * averages.get(key, value) for key, value in sample.items()}
