"""Injects lasting faults into a settled cluster of hosts, and checks how the cluster responds.

The clients keep making calls meanwhile. The checks inspect the machines directly, rather than the controllers' view.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from random import Random
from typing import Any, Final

from twisted_kv.operations.hosts.host_admin import HostAdmin
from twisted_kv.operations.hosts.messages import REPLACE_SECONDS_MIN, Overview
from twisted_kv.operations.hosts.observer import SERVER_SECONDS_MIN
from twisted_kv.operations.placement.layout import Action
from twisted_kv.simulation.checkers.checkers import PLACEMENT
from twisted_kv.simulation.cluster.hosted_cluster import HostedCluster, SimulatedMachine
from twisted_kv.simulation.world.links import Conditions
from twisted_kv.simulation.world.world import chance, one_of, shuffled
from twisted_kv.state_machine.members import CONTROLLERS

LASTING_FAULTS: Final = ("slow_disk", "far_host", "all_slow", "broken_link", "maintenance")
NOTICE_SECONDS: Final = 20.0
"""The time within which the cluster must detect a fault and move its leaders."""
WATCH_SECONDS: Final = 20.0
LOOK_SECONDS: Final = 0.25
SLOW_SECONDS: Final = (0.08, 0.12)


class LastingHostFaults:
    """Injects and checks each of LASTING_FAULTS, with one method per fault. Each undoes its fault before it returns.

    Args:
        run_call: runs the world until a call has returned, and returns its result.
    """

    def __init__(
        self,
        cluster: HostedCluster,
        random: Random,
        admin: HostAdmin,
        run_call: Callable[[Callable[[], Awaitable[Any]]], Any],
    ) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._random = random
        self._admin = admin
        self._run_call = run_call
        self._machines = [machine for machine in cluster.machines.values() if machine.process is not None]

    def slow_disk(self) -> None:
        """Slow down the disk syncs on a leader's host."""
        machine = self._leading_machine()
        machine.set_disk_speed(SLOW_SECONDS)
        self._check_avoided(machine)
        machine.set_disk_speed()

    def far_host(self) -> None:
        """Add latency between a leader's host and all other hosts."""
        machine, hub = self._leading_machine(), self._cluster.hub
        for other in [each for each in self._machines if each is not machine]:
            for link in ((machine.name, other.name), (other.name, machine.name)):
                hub.set_conditions(*link, Conditions(request_seconds=SLOW_SECONDS, reply_seconds=SLOW_SECONDS))
        self._check_avoided(machine)
        hub.heal()

    def all_slow(self) -> None:
        """Make all disks slow and erratic, as on one busy machine. No leader may move because of that."""
        before = self._leaders()
        for machine in self._machines:
            machine.set_disk_speed((0.03, 0.12))
        self._watch(NOTICE_SECONDS + WATCH_SECONDS, lambda: self._leaders() == before, "a leader has moved")
        self._require(not self._slow_hosts(), "a host is reported, although all are equally slow")
        for machine in self._machines:
            machine.set_disk_speed()

    def broken_link(self) -> None:
        """Cut the link between a leader's and a follower's host, for longer than it takes to replace either."""
        gid = one_of(self._random, [*self._leaders()])
        one = self._leaders()[gid]
        other = one_of(self._random, [machine for machine, _ in self._cluster.children(gid) if machine is not one])
        # The solution is to let a third host lead, which the administrator's settings may forbid.
        thirds = " ".join([each.address.name for each in self._machines if each not in (one, other)])
        if is_forbidden := chance(self._random, 0.5):
            self._run_call(partial(self._admin.change_settings, no_leaders=thirds))
        self._cluster.hub.partition([one.name], [other.name])
        before = self._directories()
        self._world.run_for(NOTICE_SECONDS + SERVER_SECONDS_MIN)
        overview, names = self._overview(), tuple(sorted([one.address.name, other.address.name]))
        self._require(self._directories() == before, "a server was replaced because of one broken link")
        self._require(overview.broken_links == (names,), f"the broken links are given as {overview.broken_links}")
        self._require(overview.hosts_survived == 0, f"the cluster claims to survive {overview.hosts_survived} hosts")
        self._require(all(step.action is not Action.BLOCKED for step in overview.steps), f"{overview.steps}")
        self._require(overview.count_hosts() == len(self._machines), "a host counts as silent")
        self._require(is_forbidden or self._leaders()[gid] not in (one, other), "a leader does not reach its follower")
        self._cluster.hub.heal()
        self._run_call(partial(self._admin.change_settings, allow_leaders=thirds))

    def maintenance(self) -> None:
        """Put a host into maintenance and switch it off, for longer than it normally takes to replace a host."""
        machine = self._leading_machine()
        gid = next(gid for gid, leader in self._leaders().items() if leader is machine)
        other = next(each for each, _ in self._cluster.children(gid) if each is not machine)
        found = self._run_call(partial(self._admin.maintain, machine.address.name, 1000))
        self._require(not found.stop_obstacle, f"a host of a complete cluster may not stop: {found.stop_obstacle}")
        self._require(machine not in self._leaders().values(), "a host in maintenance leads")
        second = self._run_call(partial(self._admin.maintain, other.address.name, 1000))
        self._require(second.stop_obstacle and not second.maintenance_seconds, "two voters of three may stop")
        before = self._directories()
        machine.stop_all(is_power_cut=True)
        self._world.run_for(3 * REPLACE_SECONDS_MIN)
        self._require(self._directories() == before, "a host in maintenance was replaced")
        self._require(all(step.action is not Action.BLOCKED for step in self._overview().steps), "a repair is blocked")
        machine.start(None)
        self._run_call(partial(self._admin.maintain, machine.address.name, 0))

    def _check_avoided(self, machine: SimulatedMachine) -> None:
        self._world.run_for(NOTICE_SECONDS)
        self._watch(WATCH_SECONDS, lambda: machine not in self._leaders().values(), f"{machine.name} is slow and leads")
        self._require(self._slow_hosts() == [machine.address.name], f"{self._slow_hosts()} are reported as slow")

    def _watch(self, seconds: float, holds: Callable[[], bool], problem: str) -> None:
        self._require(not self._world.run_until(lambda: not holds(), seconds, LOOK_SECONDS), problem)

    def _require(self, condition: object, problem: str) -> None:
        if not condition:
            self._cluster.checker.add_violation(PLACEMENT, problem)

    def _overview(self) -> Overview:
        overview: Overview = self._run_call(self._admin.overview)
        return overview

    def _slow_hosts(self) -> list[str]:
        return [host.name for host in self._overview().hosts if host.slow_disk or host.far_ms]

    def _leaders(self) -> dict[int, SimulatedMachine]:
        gids = CONTROLLERS, *self._cluster.controller_machine().history[-1].groups
        return {gid: found[0] for gid in gids if (found := self._cluster.leader(gid))}

    def _leading_machine(self) -> SimulatedMachine:
        return shuffled(self._random, [*self._leaders().values()])[0]

    def _directories(self) -> list[str]:
        return sorted([name for machine in self._machines for name in machine.directories.values()])
