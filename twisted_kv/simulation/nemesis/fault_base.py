"""The base class of all faults, and the interface of the cluster into which they are injected."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

from twisted_kv.simulation.checkers.core_kinds import CoreKind
from twisted_kv.simulation.nemesis.plans import Plan
from twisted_kv.simulation.nemesis.replayed_commands import ReplayedCommands
from twisted_kv.simulation.world.disk import NORMAL_SECONDS, SimulatedDisk
from twisted_kv.simulation.world.network import Hub
from twisted_kv.simulation.world.world import World, between, one_of


class TargetCluster(Protocol):
    """The part of ``cluster.Cluster`` that the nemesis uses to inject faults. Members are identified by name."""

    hub: Hub
    on_crash_point: Callable[[str, str], None]
    self_changing: set[int]

    @property
    def groups(self) -> Mapping[int, Sequence[str]]: ...
    @property
    def alive(self) -> Sequence[str]: ...
    @property
    def dead(self) -> Sequence[str]: ...
    def kind_of(self, name: str) -> CoreKind: ...
    def leader(self, gid: int) -> str | None: ...
    def node_of(self, name: str) -> int: ...
    def replica(self, name: str) -> Any: ...
    def machine(self, name: str) -> Any: ...
    def without_disk(self, gid: int) -> Sequence[str]: ...
    def survives_loss(self, gid: int) -> bool: ...
    def kill(self, name: str, torn: bool = False) -> None: ...
    def restart(self, name: str) -> None: ...
    def terminate(self, name: str) -> None: ...
    def wipe(self, name: str) -> None: ...
    def copy_directory(self, name: str) -> None: ...
    def can_restore_copy(self, name: str) -> bool: ...
    def restore_copy(self, name: str) -> None: ...
    def flip_bit(self, name: str) -> None: ...
    def fail_power_at_start(self, name: str) -> None: ...
    def start_second_process(self, name: str) -> None: ...
    def pause(self, name: str, frozen: bool = False) -> None: ...
    def resume(self, name: str) -> None: ...
    def is_paused(self, name: str) -> bool: ...
    def jump_clock(self, name: str, seconds: float) -> None: ...
    def change_addresses(self, gid: int) -> None: ...
    def start_rivals(self) -> None: ...
    @property
    def replayed_commands(self) -> ReplayedCommands: ...
    @property
    def capacities(self) -> dict[str, int]: ...
    def memory_need(self, name: str) -> int: ...
    def disks(self, name: str) -> Sequence[SimulatedDisk]: ...


class Faults:
    """The base class of all faults. It chooses members at random, and undoes each fault after the plan's duration."""

    def __init__(self, world: World, cluster: TargetCluster, plan: Plan) -> None:
        self._world = world
        self._cluster = cluster
        self._plan = plan
        self._random = world.random_for("nemesis")

    def _all_members(self) -> list[str]:
        return [name for members in self._cluster.groups.values() for name in members]

    def _choose_gid(self) -> int:
        return one_of(self._random, list(self._cluster.groups))

    def _gid_of(self, member: str) -> int:
        return next(gid for gid, members in self._cluster.groups.items() if member in members)

    def _choose_member(self) -> str | None:
        alive = list(self._cluster.alive)
        return one_of(self._random, alive) if alive else None

    def _choose_leader(self) -> str | None:
        name = self._cluster.leader(self._choose_gid())
        return name if name in self._cluster.alive else None

    def _leader_of(self, member: str) -> str | None:
        return self._cluster.leader(self._gid_of(member))

    def _undo_later(self, undo: Callable[..., None], *arguments: object) -> None:
        self._world.clock.callLater(between(self._random, *self._plan.lasting_seconds), undo, *arguments)

    def _kill(self, name: str | None, torn: bool = False) -> None:
        if name is not None and name in self._cluster.alive:
            self._cluster.kill(name, torn)
            self._undo_later(self._restart, name)

    def _restart(self, name: str) -> None:
        if name in self._cluster.dead:
            self._cluster.restart(name)

    def _repair_disks(self, name: str) -> None:
        if name in self._cluster.alive:
            for disk in self._cluster.disks(name):
                disk.seconds = NORMAL_SECONDS
                disk.full = False
                disk.fails_before = disk.fails_after = 0.0
                disk.trap_before = disk.trap_after = None
                disk.resume()
