"""Checks the migration of shards at every replica, across all restarts.

- A group applies one configuration after another, as the controllers made them, and refuses contradicting ones.
- Each chunk of a copy is installed once and in order. A complete copy is equal to the frozen source, row by row.
- Replicas that have applied the same commands derive the same tasks.
- A write is logged only if the group serves at least one of its shards.

See docs/internals/moving-shards.md. Results of client operations are checked by ``ReferenceModel``.
"""

import zlib
from bisect import bisect_right
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

from twisted_kv.simulation.checkers.checkers import (
    COMPLETE_COPY,
    MIGRATION_ORDER,
    ONE_OWNER,
    USEFUL_LOG_ENTRY,
    LogPosition,
    ReportViolation,
)
from twisted_kv.simulation.checkers.independent_rules import shard_of_key
from twisted_kv.simulation.checkers.reference_model import ReferenceModel
from twisted_kv.state_machine.batch_commands import CommitBatch, ExchangeBatch
from twisted_kv.state_machine.bulk_writes import BULK_WRITES
from twisted_kv.state_machine.commands import (
    GROUP_COMMANDS,
    AdvanceClock,
    CloseSessions,
    Configure,
    Done,
    ErrorOutcome,
    EvictSessions,
    KeepHistory,
    Open,
    SetMembers,
    Write,
)
from twisted_kv.state_machine.commit_commands import CommitSteps
from twisted_kv.state_machine.configuration import Configuration, ShardOwner
from twisted_kv.state_machine.keys.key_table import KEY_SPACE
from twisted_kv.state_machine.keys.lock_table import COORDINATOR_SPACE, LOCK_SPACE
from twisted_kv.state_machine.move_commands import Drop, Freeze, Install
from twisted_kv.state_machine.quotas import EvictKeys
from twisted_kv.state_machine.revisions import RaiseRevisions
from twisted_kv.state_machine.sessions import COUNTER_ROW
from twisted_kv.state_machine.shards.migration import Leaving, Pulling
from twisted_kv.state_machine.shards.shard import SESSION_SPACE, Shard


class LostWrites(NamedTuple):
    """The acknowledged writes that a group may be missing after it was recovered from an old directory.

    Attributes:
        shards: the shards whose data the group had.
        received: the shards that it received after the directory was written. All writes to them may be missing.
        writes: (key, value) of each lost write.
    """

    shards: Collection[int]
    received: Collection[int]
    writes: Collection[tuple[str, Any]]


class MigrationChecker:
    """Checks the state machines of all groups.

    Args:
        report: called with the checker's name and the text of each violation.
        is_made: returns whether the controllers have created a given configuration.
        has_joined: returns whether a gid is in any configuration up to a given number.

    Attributes:
        model: checks the results of client operations.
    """

    def __init__(
        self,
        report: ReportViolation,
        is_made: Callable[[Configuration], bool],
        has_joined: Callable[[int, int], bool] = lambda gid, num: True,
    ) -> None:
        self.model = ReferenceModel(report)
        self._report = report
        self._is_made = is_made
        self._has_joined = has_joined
        self._groups: dict[int, _GroupHistory] = {}
        # Copy → identity of its group → rows. After a recovery, a group can freeze an older state of the same copy.
        self._frozen: dict[tuple[int, int], dict[str, Mapping[tuple[str, str], int]]] = {}
        self._dropped: set[tuple[int, int]] = set()
        self._holders: dict[int, _Holder] = {}
        self._rescues: dict[tuple[int, int], ShardOwner] = {}

    def on_proposed(self, command: bytes, machine: Any, name: str) -> None:
        """Check a command that a leader is about to log."""
        value = GROUP_COMMANDS.decode(command)
        if isinstance(value, Write):
            shards, serving = len(machine.configuration.shards), machine.serving
            shards_written = {shard_of_key(operation.key, shards) for operation in value.operations}
            if not shards_written & serving:
                self._report(
                    USEFUL_LOG_ENTRY,
                    f"{name} logs a write for shards {sorted(shards_written)} and serves {sorted(serving)}",
                )

    def on_overtaken(self, gid: int, position: LogPosition) -> None:
        """Note that the command at ``position`` was overtaken, so that it is checked when it is eventually applied."""
        if position > self._groups[gid].latest:
            self._groups[gid].overtaken.add(position)

    def on_applied(
        self,
        gid: int,
        position: LogPosition,
        command: bytes,
        reply: Any,
        machine: Any,
        name: str,
        is_in_order: bool = True,
    ) -> None:
        """Check a group's state machine after a command.

        ``is_in_order`` means that it has applied exactly the earlier commands.
        """
        group = self._groups.get(gid)
        if group is None:
            group = self._groups[gid] = _GroupHistory()
        if position > group.latest:
            if position == group.beginning:
                group.adopt(machine)
            group.latest = position
            self._on_first_applied(gid, group, position[0], GROUP_COMMANDS.decode(command), reply, machine, name)
            group.set_tasks(position, machine.tasks())
            for shard in machine.serving:
                self._on_served(gid, position[0], shard, machine, name)
        elif position in group.overtaken:
            group.overtaken.remove(position)
            self._on_first_applied(gid, group, position[0], GROUP_COMMANDS.decode(command), reply, machine, name)
        elif is_in_order and position > group.beginning and group.tasks_at(position) != machine.tasks():
            self._report(
                MIGRATION_ORDER,
                f"{name} at {position} has the tasks {machine.tasks()}; others had {group.tasks_at(position)}",
            )

    def on_entries_lost(self, gid: int, first: int, start: int) -> LostWrites:
        """Record that a group was recovered without the entries from ``first`` on, and continues at ``start``.

        From now on, the moves of the group's shards are still checked, but their contents are not.
        """
        held = {shard: holder.since for shard, holder in self._holders.items() if holder.gid == gid}
        before = self._groups.get(gid, _GroupHistory())
        self._groups[gid] = _GroupHistory((start, 0))
        self.model.forget(held)
        received = [shard for shard, index in held.items() if index >= first]
        return LostWrites([*held], received, {(key, value) for index, key, value in before.writes if index >= first})

    def shards_held_by(self, gid: int) -> list[int]:
        """Return the shards whose newest complete copy is in this group."""
        return sorted(shard for shard, holder in self._holders.items() if holder.gid == gid)

    def _on_served(self, gid: int, index: int, shard: int, machine: Any, name: str) -> None:
        num = machine.shard_table.current(shard).num
        if self._is_outdated(shard, num):
            self._report(ONE_OWNER, f"{name} serves copy {shard, num}, and {self._holders[shard]} has a newer one")
        self._on_whole_copy(gid, index, shard, num)

    def _on_whole_copy(self, gid: int, index: int, shard: int, num: int) -> None:
        holder = self._holders.get(shard)
        if holder is None or (num > holder.num and gid != holder.gid):
            self._holders[shard] = _Holder(gid, index, num)
        elif num > holder.num:
            self._holders[shard] = holder._replace(num=num)

    def _is_outdated(self, shard: int, num: int) -> bool:
        """Return whether some group has a copy of this shard from a later configuration than ``num``."""
        return shard in self._holders and self._holders[shard].num > num

    def on_query(self, gid: int, position: LogPosition, query: Any, answer: Any, machine: Any, name: str) -> None:
        """Check the answer of a member that has applied its group's log up to this position."""
        group = self._groups.get(gid)
        is_newest = group is not None and group.latest == position
        self.model.check_query(query, answer, machine, name, is_newest)

    def _on_first_applied(
        self, gid: int, group: _GroupHistory, index: int, value: Any, reply: Any, machine: Any, name: str
    ) -> None:
        before, current = group.configuration, machine.configuration
        group.configuration = current
        recoveries = machine.recoveries.count
        match value:
            case Write():
                self.model.check_write(value, reply, machine, name)
                for each in value.operations:
                    values = BULK_WRITES.decode(each.value).values if each.verb == "b" else {each.key: each.value}
                    group.writes += [(index, *pair) for pair in values.items()]
            case CommitSteps():
                self.model.check_steps(value, reply, machine, name)
            case ExchangeBatch():
                self.model.check_exchange(value, reply, machine, name)
            case CommitBatch():
                self.model.check_commit(value, reply, machine, name)
            case Open():
                self.model.check_open(value, reply, machine, name)
            case CloseSessions():
                self.model.check_close(value, reply, machine, name)
            case EvictSessions():
                self.model.check_eviction(value, reply, machine, name)
            case EvictKeys():
                self.model.check_evicted_keys(value, reply.value, machine, name)
            case AdvanceClock() if reply == Done(True):
                self.model.check_clock(value.now, machine, name, value.shards)
            case KeepHistory():
                self.model.check_history(value, machine, name)
            case RaiseRevisions():
                self.model.raise_revisions(value.revision, machine, name)
            case Configure():
                self._forget_cancelled(machine)
                self._on_configuration(value, reply, before, current, name)
                if group.identity and before.num == 0:
                    self._skip_numbers(machine, recoveries)
                self._record_frozen(machine)
                if current != before and value.mine and not value.is_outdated and group.serves_as != group.identity:
                    group.serves_as = group.identity
                    for shard in self._changing_shards(machine):
                        self.model.begin_generation(shard, max(current.num << 40, value.revision_floor))
            case Freeze():
                self._record_frozen(machine)
            case SetMembers(members=members) if members.recoveries.identity != group.identity:
                group.identity = members.recoveries.identity
                self._skip_numbers(machine, 1)
                self._record_frozen(machine)
            case Drop() if reply == Done(True):
                self._dropped.add((value.shard, value.num))
            case Install() if reply == Done(True):
                self._on_install(group, value, name)
                if value.rescue is not None:
                    self._rescues[value.shard, value.num] = value.rescue.source
                if value.last:
                    self._check_copy(value, machine, name)
                    self._on_whole_copy(gid, index, value.shard, value.num)
                if value.last and not self._is_outdated(value.shard, value.num):
                    if (source := self._rescues.get((value.shard, value.num))) is not None:
                        floor = machine.shard_table.find(value.shard, value.num).contents.keys.revision
                        floor -= recoveries << 32
                        self.model.rescue(value.shard, None if value.rescue else source.num, floor, name)
                    if group.identity:
                        self.model.skip_numbers(value.shard, recoveries)
                    self.model.check_copy(value.shard, machine, name)
        is_next = current.num == before.num + 1 or (current.num > before.num and not self._has_joined(gid, current.num))
        if current != before and not (isinstance(value, Configure) and is_next):
            self._report(MIGRATION_ORDER, f"{name} goes from configuration {before.num} to {current.num} with {value}")

    def _on_configuration(
        self, value: Configure, reply: Any, before: Configuration, current: Configuration, name: str
    ) -> None:
        received = value.configuration
        if received.num == before.num > 0 and received != before and not isinstance(reply, ErrorOutcome):
            self._report(
                MIGRATION_ORDER, f"{name} gets another configuration {before.num} than it has, and answers {reply}"
            )
        if current != before and (current != received or not self._is_made(current)):
            self._report(
                MIGRATION_ORDER, f"{name} applies a configuration {current.num} that the controllers never made"
            )

    def _skip_numbers(self, machine: Any, recoveries: int) -> None:
        """Make the model skip the revisions and session numbers that a recovered group's lost servers may have used."""
        for shard in self._changing_shards(machine):
            self.model.skip_numbers(shard, recoveries)

    def _changing_shards(self, machine: Any) -> list[int]:
        copies = [(copy.shard, copy.num) for copy in machine.shard_table if not isinstance(copy.state, Pulling)]
        return [copy[0] for copy in copies if copy not in self._frozen and not self._is_outdated(*copy)]

    def _on_install(self, group: _GroupHistory, value: Install, name: str) -> None:
        copy = (value.shard, value.num)
        expected = group.chunks.get(copy, 0)
        if value.chunk != expected:
            self._report(MIGRATION_ORDER, f"{name} installs chunk {value.chunk} of copy {copy}, not {expected}")
        group.chunks[copy] = -1 if value.last else value.chunk + 1

    def _forget_cancelled(self, machine: Any) -> None:
        """Forget frozen copies that were only offered, and whose moves have been canceled."""
        for copy in machine.shard_table:
            if not isinstance(copy.state, Leaving):
                versions = self._frozen.get((copy.shard, copy.num), {})
                versions.pop(machine.recoveries.identity, None)
                if not versions:
                    self._frozen.pop((copy.shard, copy.num), None)

    def _record_frozen(self, machine: Any) -> None:
        """Record the content of newly frozen copies."""
        # The public interface returns no rows of a copy that is not served.
        identity = machine.recoveries.identity
        for copy in machine.shard_table:
            if isinstance(copy.state, Leaving) and identity not in self._frozen.get((copy.shard, copy.num), {}):
                self._frozen.setdefault((copy.shard, copy.num), {})[identity] = _row_hashes(copy.contents)
                self.model.freeze(copy.shard, copy.num)

    def _check_copy(self, value: Install, machine: Any, name: str) -> None:
        if value.rescue is not None:
            return  # it starts empty
        is_rescue = (value.shard, value.num) in self._rescues
        source = self._rescues.get((value.shard, value.num), machine.configuration.sources[value.shard])
        versions = self._frozen.get((value.shard, source.num)) if source is not None else None
        if source is None or versions is None:
            self._report(COMPLETE_COPY, f"{name} has a complete copy {value.shard, value.num} without a frozen source")
            return
        is_lost = self.model.is_forgotten(value.shard) or self._is_outdated(value.shard, value.num)
        if (value.shard, source.num) in self._dropped and is_lost:
            return  # only lost servers had it: the group uses an older copy of its own
        copied = _row_hashes(machine.shard_table.find(value.shard, value.num).contents)
        frozen = min(versions.values(), key=lambda rows: len(copied.items() ^ rows.items()))
        wrong = sorted({row for row, _ in copied.items() ^ frozen.items()})
        if is_rescue:  # the reference model checks which sessions and transactions remain
            wrong = [row for row in wrong if row[0] not in (SESSION_SPACE, COORDINATOR_SPACE)]
        if machine.recoveries.identity:  # it leaves out the numbers of lost servers
            wrong = [row for row in wrong if row != (SESSION_SPACE, COUNTER_ROW)]
        if wrong:
            text = ", ".join(f"{row} {_difference(copied, frozen, row)}" for row in wrong[:5])
            self._report(
                COMPLETE_COPY, f"{name} has copy {value.shard, value.num} with {len(wrong)} wrong rows: {text}"
            )


class _Holder(NamedTuple):
    """The group that has the newest whole copy of a shard.

    Attributes:
        since: index of the entry with which it got the shard.
        num: the copy's configuration number.
    """

    gid: int
    since: int
    num: int


class _GroupHistory:
    """What the checker has recorded from one group's log.

    Args:
        beginning: the command with which this history begins, if earlier ones were lost.

    Attributes:
        identity: the members' identity, which changes when the group is recovered from the loss of its majority.
        serves_as: the identity with which it last started serving.
        chunks: copy → number of the next chunk; −1 if the copy is complete.
        writes: index, key and value of each write.
        overtaken: the long commands before ``latest`` that no member has applied yet.
    """

    def __init__(self, beginning: LogPosition = (0, 0)) -> None:
        self.beginning = beginning
        self.latest: LogPosition = (beginning[0], -1)
        self.overtaken: set[LogPosition] = set()
        self.writes: list[tuple[int, str, Any]] = []
        self.configuration = Configuration()
        self.identity = self.serves_as = ""
        self.chunks: dict[tuple[int, int], int] = {}
        self._positions: list[LogPosition] = []
        self._tasks: list[Sequence[Any]] = []

    def adopt(self, machine: Any) -> None:
        """Begin with the state that a recovered group has."""
        self.configuration = machine.configuration
        pulling = [copy for copy in machine.shard_table if isinstance(copy.state, Pulling)]
        self.chunks = {(copy.shard, copy.num): copy.state.chunk for copy in pulling}

    def set_tasks(self, position: LogPosition, tasks: Sequence[Any]) -> None:
        """Record the tasks after this log position."""
        if not self._tasks or self._tasks[-1] != tasks:
            self._positions.append(position)
            self._tasks.append(tasks)

    def tasks_at(self, position: LogPosition) -> Sequence[Any]:
        """Return the tasks after a log position."""
        return self._tasks[bisect_right(self._positions, position) - 1]


def _row_hashes(contents: Shard) -> Mapping[tuple[str, str], int]:
    """Return (space, name) → hash of the value, for all keys, sessions, locks and transactions of a copy."""
    rows = {(SESSION_SPACE, name): zlib.crc32(value) for name, value in contents.sessions.rows()}
    for space, table in ((LOCK_SPACE, contents.keys.locks), (COORDINATOR_SPACE, contents.keys.coordinated)):
        rows |= {(space, name): zlib.crc32(table.row_value(name) or b"") for name in table.names()}
    for key, record in contents.keys.records.items():
        rows[KEY_SPACE, key] = zlib.crc32(record.encode()) if isinstance(record, str) else ~zlib.crc32(record)
    return rows


def _difference(
    copied: Mapping[tuple[str, str], int], source: Mapping[tuple[str, str], int], row: tuple[str, str]
) -> str:
    return "is missing" if row not in copied else "should not exist" if row not in source else "differs"
