"""Faults that end processes, cut the power or destroy disks. At most a minority of a group loses its disks."""

from collections.abc import Callable
from typing import Final

from twisted_kv.simulation.nemesis.fault_base import Faults, TargetCluster
from twisted_kv.simulation.nemesis.plans import Plan
from twisted_kv.simulation.world.world import World, one_of

RESTART_SECONDS: Final = 0.1
COPY_AGE_SECONDS: Final = 1.0
"""The minimum age of a directory copy before it is restored."""
CHECK_SECONDS: Final = 0.02
CHECKS_MAX: Final = 100


class Crashes(Faults):
    """Faults of processes, power and disks."""

    def __init__(self, world: World, cluster: TargetCluster, plan: Plan) -> None:
        super().__init__(world, cluster, plan)
        self._is_calm = False

    def crash(self) -> None:
        """Kill a member."""
        self._kill(self._choose_member())

    def crash_leader(self) -> None:
        """Kill a leader."""
        self._kill(self._choose_leader())

    def crash_while_saving(self) -> None:
        """Kill a member right before its next disk write, or before the result is reported."""
        name = self._choose_member() if self._random.random() < 0.5 else self._choose_leader()
        if name is not None:
            disk = one_of(self._random, self._cluster.disks(name))
            setattr(disk, one_of(self._random, ("trap_before", "trap_after")), lambda: self._kill(name))

    def crash_group(self) -> None:
        """Kill all members of a group."""
        for name in self._cluster.groups[self._choose_gid()]:
            self._kill(name)

    def crash_all(self) -> None:
        """Kill all members simultaneously."""
        for name in list(self._cluster.alive):
            self._kill(name)

    def terminate(self) -> None:
        """Stop a member cleanly. Half of the time, the member is a leader."""
        name = self._choose_member() if self._random.random() < 0.5 else self._choose_leader()
        if name is not None:
            self._cluster.terminate(name)

    def power_cut(self) -> None:
        """Cut the power of a member during a write."""
        self._kill(self._choose_member(), torn=True)

    def power_failure(self) -> None:
        """Cut the power of all members simultaneously."""
        for name in list(self._cluster.alive):
            self._kill(name, torn=True)

    def repeated_power_cut(self) -> None:
        """Cut a member's power, and cut it again while the member opens its directory, which may be a new one."""
        lost_before = [name for gid in self._cluster.groups for name in self._cluster.without_disk(gid)]
        kind = self._random.random()
        if kind < 0.4 and lost_before:  # no longer a voter, so it may lose its disk again
            name = one_of(self._random, lost_before)
            self._wipe_without_power(name)
            self._undo_later(self._restart, name)
        elif kind < 0.7:
            self._destroy_disk(self._wipe_without_power)
        elif (running := self._choose_member()) is not None:
            self._cluster.fail_power_at_start(running)
            self._kill(running, torn=True)

    def wipe(self) -> None:
        """Destroy a member's disk. It returns as a non-voting copy, and votes again later.

        Only a minority of a group is ever without its disks, because the others must keep what was acknowledged.
        """
        self._destroy_disk(self._cluster.wipe)

    def flip_bit(self) -> None:
        """Flip a bit in one of a member's files. That may cost the member its disk, so it counts as a wipe."""
        self._destroy_disk(self._cluster.flip_bit, is_certain=False)

    def outdated_directory(self) -> None:
        """Copy the directory of a member, and restore the copy as soon as no acknowledged write can be lost."""
        gid = self._choose_gid()
        members = [name for name in self._cluster.groups[gid] if name in self._cluster.alive]
        if len(members) > 2:
            name = one_of(self._random, members)
            self._cluster.copy_directory(name)
            self._world.clock.callLater(RESTART_SECONDS, self._restart, name)
            self._world.clock.callLater(COPY_AGE_SECONDS, self._restore_copy, gid, name, CHECKS_MAX)

    def _restore_copy(self, gid: int, name: str, attempts: int) -> None:
        if self._cluster.without_disk(gid) or not attempts or self._is_calm:
            return
        if self._cluster.can_restore_copy(name):
            self._cluster.restore_copy(name)
            self._world.clock.callLater(RESTART_SECONDS, self._restart, name)
        else:
            self._world.clock.callLater(CHECK_SECONDS, self._restore_copy, gid, name, attempts - 1)

    def _wipe_without_power(self, name: str) -> None:
        self._cluster.fail_power_at_start(name)
        self._cluster.wipe(name)

    def _destroy_disk(self, inject: Callable[[str], None], is_certain: bool = True) -> None:
        gid = self._choose_gid()
        members = self._cluster.groups[gid]
        wiped = self._cluster.without_disk(gid)
        if gid in self._cluster.self_changing:
            # A flipped bit may be detected only after its server has continued alone, which would lose writes.
            has_enough = is_certain and self._cluster.survives_loss(gid)
        else:
            has_enough = len(wiped) < (len(members) - 1) // 2
        if has_enough:
            name = one_of(self._random, [name for name in members if name not in wiped])
            inject(name)
            self._undo_later(self._restart, name)
