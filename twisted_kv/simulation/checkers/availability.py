"""Checks that a group has a leader whenever a majority of its members is working (Raft §5.2).

A majority counts as working if its members run, have healthy log disks, and can reach each other over links that lose
at most one message in ten. A violation is reported if there was such a majority for ``LEADERLESS_SECONDS``, and no
leader in the whole group. Groups that change their voters by themselves are checked only when the faults end
(runner/recovery.py).
"""

from collections.abc import Mapping, Sequence
from itertools import combinations
from typing import Any, Final, Protocol

from twisted_kv.common.constants import ELECTION_TICKS, TICK_SECONDS
from twisted_kv.simulation.checkers.checkers import MAJORITY_HAS_LEADER, ReportViolation
from twisted_kv.simulation.world.disk import NORMAL_SECONDS, SimulatedDisk
from twisted_kv.simulation.world.links import RELIABLE, UNRELIABLE
from twisted_kv.simulation.world.network import Hub

CHECK_SECONDS: Final = 0.1
LEADERLESS_SECONDS: Final = 20 * ELECTION_TICKS * TICK_SECONDS
"""How long a working majority may have no leader. This allows at least ten elections, most of which succeed."""


class IObservedCluster(Protocol):
    """The parts of a simulated cluster that this checker reads."""

    hub: Hub
    self_changing: set[int]

    @property
    def groups(self) -> Mapping[int, Sequence[str]]: ...

    @property
    def alive(self) -> Sequence[str]: ...

    def is_paused(self, name: str) -> bool: ...

    def replica(self, name: str) -> Any: ...

    def disks(self, name: str) -> Sequence[SimulatedDisk]: ...


class AvailabilityChecker:
    """Checks all groups of a cluster.

    Args:
        wiped: members that are not counted.
        report: called with the checker's name and the text of each violation.
        slowest: the relative speed of the slowest member's clock.
    """

    def __init__(
        self, cluster: IObservedCluster, wiped: set[str], report: ReportViolation, slowest: float = 1.0
    ) -> None:
        self._cluster = cluster
        self._wiped = wiped
        self._report = report
        self._leaderless_seconds = LEADERLESS_SECONDS / slowest
        self._since: dict[tuple[str, ...], float] = {}

    def check(self, now: float) -> None:
        """Check the current state; called every ``CHECK_SECONDS``."""
        since: dict[tuple[str, ...], float] = {}
        for gid, members in self._cluster.groups.items():
            # A negative gid stands for a second group with the same gid, which the controllers reject.
            if gid < 0 or gid in self._cluster.self_changing:
                continue
            running = [name for name in members if name in self._cluster.alive and not self._cluster.is_paused(name)]
            if any(self._is_leader(name) for name in running):
                continue
            working = [name for name in running if self._is_working(name)]
            for majority in combinations(working, len(members) // 2 + 1):
                if all(self._can_communicate(one, other) for one, other in combinations(majority, 2)):
                    since[majority] = self._since.get(majority, now)
                    if now - since[majority] > self._leaderless_seconds:
                        self._report(
                            MAJORITY_HAS_LEADER,
                            f"group {gid} has had no leader for {self._leaderless_seconds:.1f} s, but {majority} work",
                        )
        self._since = since

    def _is_leader(self, name: str) -> bool:
        replica = self._cluster.replica(name)
        return replica is not None and bool(replica.is_leader)

    def _is_working(self, name: str) -> bool:
        replica = self._cluster.replica(name)
        if name in self._wiped or replica is None or replica.is_stopped:
            return False
        log, _ = self._cluster.disks(name)
        return log.seconds == NORMAL_SECONDS and not (log.stalled or log.full or log.fails_before or log.fails_after)

    def _can_communicate(self, first: str, second: str) -> bool:
        hub = self._cluster.hub
        return not (hub.is_cut(first, second) or hub.is_cut(second, first)) and all(
            link in (RELIABLE, UNRELIABLE) for link in (hub.link(first, second), hub.link(second, first))
        )
