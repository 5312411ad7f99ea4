"""Faults of running processes: pauses, clocks, disks, memory, changed addresses, second groups, replayed commands."""

from collections.abc import Callable, Sequence

from twisted_kv.simulation.nemesis.fault_base import Faults
from twisted_kv.simulation.nemesis.fault_sequences import fail_once
from twisted_kv.simulation.world.disk import SimulatedDisk
from twisted_kv.simulation.world.world import between, one_of


class ProcessFaults(Faults):
    """Faults that neither kill a member nor cut a link."""

    def pause(self) -> None:
        """Pause a member for some time (SIGSTOP)."""
        self._pause_member(self._choose_member())

    def pause_leader(self) -> None:
        """Pause a leader for some time."""
        self._pause_member(self._choose_leader())

    def outage(self) -> float:
        """Kill or pause all members of one group (not the controllers). No other fault starts during the outage."""
        members = self._cluster.groups[one_of(self._random, [gid for gid in self._cluster.groups if gid > 0])]
        stop = one_of(self._random, (self._kill, self._pause_member))
        for name in members:
            stop(name)
        return 2 * self._plan.lasting_seconds[1]

    def suspend(self) -> None:
        """Pause a member together with its clock, as on a suspended machine."""
        self._pause_member(self._choose_member() if self._random.random() < 0.5 else self._choose_leader(), frozen=True)

    def jump_clock(self) -> None:
        """Make a member's clock jump ahead, so that its timers fire early. It is monotonic, so it never goes back."""
        name = self._choose_member()
        if name is not None and not self._cluster.is_paused(name):
            self._cluster.jump_clock(name, between(self._random, 0.05, 3.0))

    def slow_disk(self) -> None:
        """Let the commits of a member take 20 to 200 ms."""
        self._disk_fault(lambda disk: setattr(disk, "seconds", (0.02, 0.2)))

    def stalled_disk(self) -> None:
        """Let the disk of a member hang."""
        self._disk_fault(lambda disk: setattr(disk, "stalled", True))

    def full_disk(self) -> None:
        """Fill the disk of a member, for both log and data."""
        self._disk_fault(lambda disk: setattr(disk, "full", True), both=True)

    def full_memory(self) -> None:
        """Limit the memory of all members of a group to about what their data need now."""
        name = self._choose_member()
        if name is not None and self._gid_of(name):
            self._limit_memory(self._cluster.groups[self._gid_of(name)], name, between(self._random, 0.7, 1.2))

    def small_memory(self) -> None:
        """Give one member less memory than the data of its group need."""
        name = self._choose_member() if self._random.random() < 0.5 else self._choose_leader()
        if name is not None and self._gid_of(name):
            self._limit_memory([name], name, between(self._random, 0.1, 0.9))

    def failing_commit(self) -> None:
        """Let one commit fail, before or after it is done."""
        which = "fails_after" if self._random.random() < 0.5 else "fails_before"
        self._disk_fault(lambda disk: fail_once(disk, which))

    def failing_disk(self) -> None:
        """Let commits fail with a probability of 50 %, before or after they are done."""
        which = "fails_after" if self._random.random() < 0.5 else "fails_before"
        self._disk_fault(lambda disk: setattr(disk, which, 0.5))

    def second_process(self) -> None:
        """Start another process on the directory of a member."""
        name = self._choose_member()
        if name is not None:
            self._cluster.start_second_process(name)

    def change_addresses(self) -> None:
        """Change the endpoints of a group. An administrator updates the configuration."""
        gid = self._choose_gid()
        if gid > 0:
            self._cluster.change_addresses(gid)

    def start_rivals(self) -> None:
        """Start a second group under the gid of a group that has joined."""
        self._cluster.start_rivals()

    def replay_commands(self) -> None:
        """Replay old commands for some time (replayed_commands.py)."""
        self._cluster.replayed_commands.replay(between(self._random, *self._plan.lasting_seconds))

    def replay_altered_commands(self) -> None:
        """Replay old commands with altered content, which must be refused."""
        self._cluster.replayed_commands.replay_altered()

    def _limit_memory(self, names: Sequence[str], measured: str, share: float) -> None:
        capacity = int(share * self._cluster.memory_need(measured))
        for name in names:
            self._cluster.capacities[name] = capacity
            self._undo_later(self._end_limit, name)

    def _end_limit(self, name: str) -> None:
        self._cluster.capacities.pop(name, None)

    def _pause_member(self, name: str | None, frozen: bool = False) -> None:
        if name is not None and not self._cluster.is_paused(name):
            self._cluster.pause(name, frozen)
            self._undo_later(self._resume_member, name)

    def _resume_member(self, name: str) -> None:
        if name in self._cluster.alive and self._cluster.is_paused(name):
            self._cluster.resume(name)

    def _disk_fault(self, inject: Callable[[SimulatedDisk], None], both: bool = False) -> None:
        name = self._choose_member() if self._random.random() < 0.5 else self._choose_leader()
        if name is not None:
            log, data = self._cluster.disks(name)
            only_log = self._random.random() < 0.7
            for disk in (log, data) if both else (log,) if only_log else (data,):
                inject(disk)
            self._undo_later(self._repair_disks, name)
