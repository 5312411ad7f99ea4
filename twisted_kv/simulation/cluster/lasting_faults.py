"""Faults that last for a whole run, and that a majority can work around: a slow or far machine, or one broken link.

The members are placed on three machines, each with one member of every group, as on a cluster of hosts. The links need
simulated TCP.
"""

from collections.abc import Callable, Mapping, Sequence
from itertools import permutations, product
from math import inf
from random import Random
from typing import Final, NamedTuple

import msgspec

from twisted_kv.common.constants import MIB
from twisted_kv.simulation.cluster.cluster import Cluster
from twisted_kv.simulation.world.links import Conditions
from twisted_kv.simulation.world.world import one_of, shuffled
from twisted_kv.state_machine.slices import SLICE_WORK

MACHINES: Final = 3
SLOW_SYNC_SECONDS: Final = (0.15, 0.2)
SLOW_TIMES: Final = 5
"""How many times slower a slow disk or processor is."""
FAR_SECONDS: Final = (0.05, 0.06)
"""The latency of a distant machine, in each direction."""
STEPS_PER_CALL: Final = 8
"""The number of sequential waits in one call.

A two-group transaction waits for four syncs or round trips, each of which can wait for another one.
"""
CUT_DELAY_SECONDS: Final = 1.5
"""The delay that a broken link may add to a call, since a caller may try the link again for one attempt."""
SLICE_SECONDS: Final = 0.01


class Speeds(NamedTuple):
    """The speeds of healthy machines.

    Attributes:
        scale: how many times slower the processors are than real ones, so that a little data takes as long as a lot.
        link_bytes: the bandwidth between two members, in bytes per second.
        disk_bytes: the disk throughput, in bytes per second.
    """

    scale: int = 1
    link_bytes: float = inf
    disk_bytes: float = 100 * MIB

    @property
    def work(self) -> float:
        """The work that a processor does per second."""
        return SLICE_WORK / SLICE_SECONDS / self.scale


class Machines:
    """Applies lasting faults to the machines of a cluster. Initially, each machine leads one group.

    Args:
        light_client: name of the host that ``cut_client`` cuts off.
    """

    def __init__(self, cluster: Cluster, speeds: Speeds, random: Random, light_client: str) -> None:
        self._cluster = cluster
        self._speeds = speeds
        self._random = random
        self._light_client = light_client
        self._members: list[list[str]] = [[] for _ in range(MACHINES)]
        for number, gid in enumerate(sorted(cluster.groups, reverse=True)):
            leader = cluster.wait_for_leader(gid)
            for place, name in enumerate(sorted(cluster.groups[gid], key=leader.__ne__)):
                self._members[(number + place) % MACHINES].append(name)

    def set_speeds(self) -> None:
        """Give all links, disks and processors the speeds of healthy machines."""
        for name in self._cluster.alive:
            self._cluster.running(name).host.clock.set_processor(self._speeds.work)
            for disk in self._cluster.disks(name):
                disk.bytes_per_second = self._speeds.disk_bytes
        for source, target in permutations([name for members in self._members for name in members], 2):
            self._cluster.hub.set_conditions(source, target, Conditions(bytes_per_second=self._speeds.link_bytes))

    def slow_disk(self) -> float:
        """Slow down the disks of a machine."""
        slow = one_of(self._random, self._members)
        for name in slow:
            for disk in self._cluster.disks(name) if name in self._cluster.alive else ():
                disk.seconds, disk.bytes_per_second = SLOW_SYNC_SECONDS, self._speeds.disk_bytes / SLOW_TIMES
        return self._delay_by(slow, SLOW_SYNC_SECONDS[1])

    def slow_processor(self) -> float:
        """Slow down the processor of a machine."""
        slow = one_of(self._random, self._members)
        for name in {*slow} & {*self._cluster.alive}:
            self._cluster.running(name).host.clock.set_processor(self._speeds.work / SLOW_TIMES)
        return self._delay_by(slow, 2 * SLOW_TIMES * SLICE_SECONDS)

    def move_far_away(self) -> float:
        """Delay everything between one machine and the two others."""
        far, one, other = shuffled(self._random, self._members)
        hub = self._cluster.hub
        for link in [*product(far, one + other), *product(one + other, far)]:
            delayed = msgspec.structs.replace(hub.link(*link), request_seconds=FAR_SECONDS, reply_seconds=FAR_SECONDS)
            hub.set_conditions(*link, delayed)
        return self._delay_by(far, 2 * FAR_SECONDS[1])

    def cut_members(self) -> float:
        """Cut the link between the machine that leads the controllers and one that leads a group."""
        self._cluster.hub.partition(self._members[-1], one_of(self._random, self._members[:-1]))
        return CUT_DELAY_SECONDS

    def cut_leaders(self) -> float:
        """Cut the link between the machines that lead the two groups."""
        self._cluster.hub.partition(*self._members[:-1])
        return CUT_DELAY_SECONDS

    def cut_client(self) -> float:
        """Cut the link between the light client and a machine that leads a group."""
        self._cluster.hub.partition([self._light_client], one_of(self._random, self._members[:-1]))
        return CUT_DELAY_SECONDS

    def _delay_by(self, machine: Sequence[str], step_seconds: float) -> float:
        """Return how many seconds a slow machine may add to a call, or 0 if the groups do not need it."""
        can_be_spared = machine is self._members[-1] and not self._cluster.dead
        return 0.0 if can_be_spared else STEPS_PER_CALL * step_seconds


LASTING_FAULTS: Final[Mapping[str, Callable[[Machines], float]]] = {
    "slow-disk": Machines.slow_disk,
    "slow-processor": Machines.slow_processor,
    "far-member": Machines.move_far_away,
    "cut-members": Machines.cut_members,
    "cut-leaders": Machines.cut_leaders,
    "cut-client": Machines.cut_client,
}
"""The faults by name. Each function injects its fault, and returns the seconds that it may add to a small call."""
CUTS_BETWEEN_MEMBERS: Final = ("cut-members", "cut-leaders")
