"""Crash points (the steps at which a crash is most likely to expose a bug), and the faults injected at them.

Random kills rarely hit these steps. A fault waits until a member reaches its step (observed_member.py); some steps are
rare. Most of these faults kill the member.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from twisted_kv.simulation.nemesis.fault_base import Faults, TargetCluster
from twisted_kv.simulation.nemesis.plans import Plan
from twisted_kv.simulation.world.world import World, one_of

SLOW_SECONDS: Final = (0.02, 0.2)

_STEPS: Final = (
    "vote",  # saving a vote for another node
    "campaign",  # saving a vote for itself
    "term",  # saving a term without a vote
    "cut",  # deleting entries that conflict
    "append",  # saving entries
    "lead",  # before: becoming leader; after: saving its first entry
    "commit",  # applying entries; after: their results are sent
    "checkpoint",  # committing a checkpoint; after: the log is not truncated yet
    "trim",  # truncating the log
    "install",  # committing a snapshot; after: the log is not reset yet
    "reset",  # resetting the log after a snapshot; after: the state machine is not loaded yet
    "merge",  # each step of merging runs in a data file; after: they are merged
    "configure",  # before: proposing a configuration; after: applying it
    "take",  # the same for a chunk of a shard, and so on
    "freeze",
    "drop",
    "dropped",
)

MIGRATION_STEPS: Final[Mapping[bytes, str]] = {
    b"c": "configure",
    b"i": "take",
    b"f": "freeze",
    b"d": "drop",
    b"p": "dropped",
}
"""Maps the tag of a shard migration command to the name of its crash point."""

SHARD_READ_POINTS: Final = ("give walk", "give round", "give rest")
"""The crash points while a moving shard's rows are read: the initial copy, later changes, and the frozen rest."""

EPOCH_POINTS: Final = ("before promotion", "before epoch", "after epoch", "before leave", "after leave")
"""The crash points before applying a committed promotion, and around saving the start of an epoch or leaving one."""
CRASH_POINTS: Final[tuple[str, ...]] = (
    *(f"{when} {what}" for what in _STEPS for when in ("before", "after")),
    *(f"save {what}" for what in MIGRATION_STEPS.values()),
    *SHARD_READ_POINTS,
    *EPOCH_POINTS,
    "begin checkpoint",
    "begin install",
    "end install",
)
"""All crash points."""

ELECTION_POINTS: Final = tuple(f"{when} {what}" for what in _STEPS[:3] + _STEPS[5:6] for when in ("before", "after"))
LOG_POINTS: Final = tuple(f"{when} {what}" for what in ("append", "cut", "commit") for when in ("before", "after"))
SNAPSHOT_POINTS: Final = (
    *(f"{when} {what}" for what in _STEPS[7:12] for when in ("before", "after")),
    *CRASH_POINTS[-3:],
)
MIGRATION_POINTS: Final = (
    *(f"{when} {what}" for what in _STEPS[12:] for when in ("before", "save", "after")),
    *SHARD_READ_POINTS,
)


def tag_of(command: bytes) -> bytes:
    """Return an encoded command's tag (codec.py).

    It follows the version, the checksum, and the msgpack headers of an array and a one-letter string.
    """
    return command[7:8]


class CrashPoints(Faults):
    """The faults that trigger when a member reaches a crash point."""

    def __init__(self, world: World, cluster: TargetCluster, plan: Plan) -> None:
        super().__init__(world, cluster, plan)
        self._handlers: dict[str, Callable[[str], str | None]] = {}

    def kill_at_election(self) -> None:
        """Kill the next member that saves a vote, starts an election or becomes leader, right before or after this."""
        self._kill_at(ELECTION_POINTS)

    def kill_at_log_write(self) -> None:
        """Kill the next member that saves entries, cuts its log or applies entries."""
        self._kill_at(LOG_POINTS)

    def kill_at_log_cut(self) -> None:
        """Kill the next member that has just deleted conflicting log entries, to test that they do not come back."""
        self._kill_at(("after cut",))

    def kill_at_snapshot(self) -> None:
        """Kill the next member at any step of writing a checkpoint, truncating its log or installing a snapshot."""
        self._kill_at(SNAPSHOT_POINTS)

    def kill_at_log_reset(self) -> None:
        """Kill the next member that has committed a snapshot and not reset its log yet."""
        self._kill_at(("after install", "before reset"))

    def kill_at_epoch(self) -> None:
        """Kill the next member that applies the promotion of a learner, or begins or leaves an epoch."""
        self._kill_at(EPOCH_POINTS)

    def kill_at_install_begin(self) -> None:
        """Kill the leader when a member begins to install its snapshot."""
        self._handlers["begin install"] = self._leader_of

    def kill_at_install_end(self) -> None:
        """Kill the leader when a member has installed its snapshot, so that the group needs that member to commit."""
        self._handlers["end install"] = self._leader_of

    def kill_at_shard_chunk(self) -> None:
        """Kill the leader when a member saves or applies a shard chunk, so that another leader must continue."""
        self._handlers[one_of(self._random, ("save take", "after take"))] = self._leader_of

    def kill_at_migration(self) -> None:
        """Kill the next member that proposes or applies a step of a migration."""
        self._kill_at(MIGRATION_POINTS)

    def kill_at_shard_read(self) -> None:
        """Kill a member that reads a moving shard's rows, now or a few chunks later, in any phase of the copy."""
        self._kill_at_nth(one_of(self._random, SHARD_READ_POINTS), one_of(self._random, (0, 1, 3)))

    def kill_at_shard_changes(self) -> None:
        """Kill a whole group while it sends a moving shard's changes, so that it must resume from its stored rows."""
        self._handlers["give round"] = self._kill_group_of

    def kill_destination(self) -> None:
        """Kill all members of a group that receives a shard, at any step of the move."""

        def choose(member: str) -> str | None:
            for copy in self._cluster.machine(member).shards_status() if member in self._cluster.alive else ():
                if copy["phase"] in ("handing", "leaving") and self._cluster.groups.get(copy["taker"][0]):
                    return self._kill_group_of(self._cluster.groups[copy["taker"][0]][0])
                if copy["phase"] == "pulling":
                    return self._kill_group_of(member)
            return None

        self._handlers[one_of(self._random, MIGRATION_POINTS)] = choose

    def fill_disk_at_install(self) -> None:
        """Fill the log disk of the next member that starts installing a snapshot. The data disk still has space."""

        def fill_disk(member: str) -> None:
            if member in self._cluster.alive:
                log, data = self._cluster.disks(member)
                log.full = True
                data.seconds = SLOW_SECONDS
                self._undo_later(self._repair_disks, member)
                # A Raft follower that is fetching a snapshot saves only new terms, so force an election.
                leader = self._leader_of(member)
                if leader is not None and leader in self._cluster.alive and self._random.random() < 0.5:
                    self._cluster.terminate(leader)

        self._handlers["begin install"] = fill_disk

    def _kill_at(self, moments: Sequence[str]) -> None:
        """Kill the next member that reaches one of these points."""
        self._handlers[one_of(self._random, moments)] = lambda member: member

    def _kill_at_nth(self, moment: str, times: int) -> None:
        """Kill the member that reaches a crash point after it has already been reached ``times`` times."""

        def choose(member: str) -> str | None:
            if times:
                self._kill_at_nth(moment, times - 1)
            return None if times else member

        self._handlers[moment] = choose

    def _kill_group_of(self, member: str) -> str:
        for other in self._cluster.groups[self._gid_of(member)]:
            if other != member:
                self._kill(other)
        return member

    def _run_handler(self, moment: str, member: str) -> None:
        choose = self._handlers.pop(moment, None)
        name = choose(member) if choose is not None else None
        if name is not None:
            self._kill_at_point(name, moment)

    def _kill_at_point(self, name: str, moment: str) -> None:
        if name in self._cluster.alive:
            self._world.trace.record_notable("nemesis", "reaches a crash point", point=moment)
            self._world.reach("killed at a crash point")
            self._kill(name, torn=self._random.random() < 0.2)
