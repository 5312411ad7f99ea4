"""Applies the commands that a converted directory has in its log, by the rules of the version that logged them.

Each member converts its own directory (storage/migrations/conversion), and the members' checkpoints are at different
points of the log::

    member A    checkpoint up to entry 100, converted    entries 101 to 120, applied by the new version
    member B    checkpoint up to entry 115, converted    entries 116 to 120, applied by the new version

Entry 110 was applied by the old version on member B, but will be applied by the new version on member A. Both members
must end with the same state. The conversion cannot avoid this by applying the whole log first, because it does not know
which of the last entries are committed.

The rule is therefore: applying an old command and then converting must give the same state as converting and then
applying the command. Four measures ensure this.

Old commands keep their old meaning. The old versions had feature levels 0 to 5, which changed what some commands did.
The conversion marks each command in the log as old, by setting its format version to 0. The mark is part of the entry,
so it also reaches members that are added later. The state machine applies a marked command by the rules of the version
that logged it. Revisions that clients have seen, and the outcomes of conditions, stay the same.

Keys without revisions all get the same revision. Below feature level 4, the old versions counted no revisions. If each
member started to count at its own checkpoint, the members would disagree. So all keys of such a shard get one revision,
the *first*, which depends only on the number of the configuration that gave the shard to the group. This revision is
higher than any that earlier owners of the shard gave out. Old writes do not advance it. If the log contains the old
command that switched revisions on, that command renumbers the keys as the old version did.

A half-finished move starts again. The old versions numbered the changes of a moving shard differently. The conversion
drops these change logs, and old commands add nothing to the new ones. The source recognizes a destination's old cursor,
and sends the whole shard again. A source that may still have old commands to apply freezes the shard first, because the
effects of those commands would be missing from its change log.

The first new command ends the old rules. With this command, the group begins at feature level 0 of the current
numbering. An old command that comes later in the log is ignored. This can happen only with Paxos, and only to a command
for which no client has received an answer.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import chain
from typing import Any, Final, NamedTuple

import msgspec

from twisted_kv.common.codec import FORMAT_VERSION, Codec
from twisted_kv.state_machine.commands import GROUP_COMMANDS, RaiseLevel, Write
from twisted_kv.state_machine.configuration import SHARED_ADDRESS_ADVICE, Configuration
from twisted_kv.state_machine.feature_level import LevelState
from twisted_kv.state_machine.group.group_state import GroupState
from twisted_kv.state_machine.group.shard_moves import APPLIED, ShardMoves
from twisted_kv.state_machine.key_shards import shards_of
from twisted_kv.state_machine.keys.key_table import KEY_SPACE, REVISION_SPACE, KeyTable
from twisted_kv.state_machine.keys.records import FIRST_REVISION, make_record, numbers_of, value_in
from twisted_kv.state_machine.move_commands import Install
from twisted_kv.state_machine.quoting import quote
from twisted_kv.state_machine.rows import BEGINNING, COPY_BITS, NOT_STARTED, Batch, Cursor, Row, Value, batches_of
from twisted_kv.state_machine.runs import Run, decode_run
from twisted_kv.state_machine.shards.migration import Handing, Leaving, Pulling
from twisted_kv.state_machine.shards.shard_table import LocalShard, ShardTable
from twisted_kv.state_machine.slices import Work, finish

OLD_MARK: Final = b"\0"
"""The first byte of an old command, which replaces its format version (codec)."""
OLD_LEVEL: Final = "old"
"""The name of the fact that stores the old version's feature level."""
OLD_ENTRY_SPACE: Final = "entry"
"""The space in which old versions stored keys with revisions. Their KEY_SPACE had plain values."""

_REVISIONS_LEVEL: Final = 4
_LAST_LEVEL: Final = 5
_WITHOUT_REVISIONS: Final = -1 << 62
"""``Cursor.since`` of a copy that is received without revisions."""


def unmarked(command: bytes) -> bytes:
    """Return a logged command in its original encoding, without the mark that identifies an old command."""
    return b"%c%b" % (FORMAT_VERSION, command[1:]) if command.startswith(OLD_MARK) else command


def first_revision(rows_num: int) -> int:
    """Return the revision for all keys of a shard copy that was stored before revisions existed.

    It is higher than any revision that the shard's earlier owners issued. ``rows_num`` is the configuration number
    under which the copy is stored.
    """
    return rows_num << COPY_BITS if rows_num > 1 else FIRST_REVISION


def first_fact(shard: int) -> str:
    """Return the name in ``old_facts`` for the source's ``first_revision`` while a shard is being received."""
    return f"first {shard}"


def uncounted_record(value: Value, first: int) -> Value:
    """Return the record for a key that was last written before revisions existed. It gets the revision ``first``."""
    return make_record(value, first, first, 1)


class OldCursor(msgspec.Struct, frozen=True, array_like=True):
    """A Cursor in the format of the old versions. ``revisions`` is whether keys were copied with their revisions."""

    after: tuple[str, str] | None = None
    walked: bool = False
    since: int = NOT_STARTED
    revisions: bool = False

    def converted(self) -> Cursor:
        """Return a cursor that precedes all changes in the current format, so that the source resends all rows."""
        if self.since == NOT_STARTED:
            return BEGINNING
        return Cursor(since=_WITHOUT_REVISIONS // 2 + self.since if self.revisions else _WITHOUT_REVISIONS)


class OldInstall(msgspec.Struct, frozen=True, array_like=True, tag="i"):
    """An Install command in the format of the old versions, which could contain either single rows or runs."""

    shard: int
    num: int
    chunk: int
    rows: tuple[Row, ...]
    cursor: OldCursor
    caught_up: bool
    last: bool
    total_bytes: int
    runs: tuple[Run, ...] = ()


_OLD_INSTALLS: Codec[OldInstall] = Codec(OldInstall)
_TAG: Final = slice(6, 8)
"""Where an encoded command has its tag: after the header and the length of its array."""


def decode_old(command: bytes) -> Any:
    """Decode an old command of a group.

    Raises:
        Malformed: it is not a valid command.
    """
    return (_OLD_INSTALLS if command[_TAG] == b"\xa1i" else GROUP_COMMANDS).decode(unmarked(command))


def raise_old_level(levels: LevelState, command: RaiseLevel) -> bool:
    """Apply an old RaiseLevel; return whether the level was lower."""
    is_higher = command.level > levels.old_facts.get(OLD_LEVEL, 0)
    if is_higher:
        levels.set_old_fact(OLD_LEVEL, command.level)
    return is_higher


class ControllerRules(NamedTuple):
    """The controllers' rules that differed between the old feature levels."""

    quoted: Callable[[str], str]
    limits_users: bool
    shared_address_advice: str
    stores_committed: bool


def controller_rules(levels: LevelState) -> ControllerRules:
    """Return the rules for the command that is being applied."""
    level = _LAST_LEVEL if levels.has_begun else levels.old_facts.get(OLD_LEVEL, 0)
    is_last = level == _LAST_LEVEL
    advice = SHARED_ADDRESS_ADVICE if levels.has_begun else "remove or readdress that first" if is_last else ""
    return ControllerRules(quote if level >= _REVISIONS_LEVEL else repr, level >= _REVISIONS_LEVEL, advice, is_last)


def with_old_former(configuration: Configuration) -> Configuration:
    """Return a configuration as old commands created it, with only the departed groups that a shard refers to."""
    former = sorted(configuration.named_former, key=lambda left: (left.gid, left.joined))
    return msgspec.structs.replace(configuration, former=tuple(former))


class OldGroupCommands:
    """Applies old commands to the state of a group.

    Args:
        execute: applies a command of the current format.
    """

    def __init__(
        self,
        shard_table: ShardTable,
        group_state: GroupState,
        moves: ShardMoves,
        execute: Callable[[Any], Work[Any]],
    ) -> None:
        self.shard_table = shard_table
        self.group_state = group_state
        self._moves = moves
        self._execute = execute
        self._handlers: Mapping[type, Callable[[Any], Any]] = {OldInstall: self._install, RaiseLevel: self._raise_level}

    def apply(self, command: bytes) -> Any:
        """Apply an old command, and return its result.

        The old versions numbered the changes of moving copies in another way, so no change log is kept.
        """
        value = decode_old(command)
        handler = self._handlers.get(type(value))
        result = finish(self._execute(value)) if handler is None else handler(value)
        if isinstance(value, Write):
            self._after_write([operation.key for operation in value.operations])
            return result
        for copy in self.shard_table:
            copy.contents.forget_changes()
            if not self._counts or (isinstance(copy.state, Pulling) and not copy.state.chunk):
                copy.contents.keys.revision = first_revision(copy.rows_num)
        return result

    @property
    def _counts(self) -> bool:
        return self.group_state.levels.old_facts.get(OLD_LEVEL, 0) >= _REVISIONS_LEVEL

    def _after_write(self, names: list[str]) -> None:
        shards, counts = len(self.group_state.applied.configuration.shards), self._counts
        for key, shard in zip(names, shards_of(names, shards), strict=True):
            copy = self.shard_table.serving.get(shard)
            if copy is None:
                continue
            copy.contents.forget_changes()
            if not counts:
                keys = copy.contents.keys
                keys.revision = first_revision(copy.rows_num)
                if (value := keys.get(key)) is not None:
                    keys.store(key, uncounted_record(value, keys.revision))

    def _raise_level(self, command: RaiseLevel) -> None:
        state, counted = self.group_state, self._counts
        if not raise_old_level(state.levels, command) or not self._counts:
            return
        for copy in self.shard_table:
            keys, phase = copy.contents.keys, copy.state
            if isinstance(phase, Pulling) and phase.cursor.since == _WITHOUT_REVISIONS:
                finish(copy.contents.discard_received())
                copy.set_state(copy.num, Pulling(phase.source, phase.endpoints, phase.chunk + 1))
            if not counted and not isinstance(phase, Leaving):
                is_moved = isinstance(phase, Handing) or state.applied.configuration.sources[copy.shard] is not None
                keys.revision = copy.num << COPY_BITS if is_moved else FIRST_REVISION
                _renumber(copy, keys.revision)
        if state.recoveries.count:  # the group was recovered
            self.shard_table.skip_numbers(state.recoveries.count)
        self._moves.forget_tasks()

    def _install(self, command: OldInstall) -> None:
        copy, levels = self.shard_table.find(command.shard, command.num), self.group_state.levels
        if copy is None:
            return
        facts = (command.cursor.converted(), command.caught_up, command.last, command.total_bytes)
        install = Install(command.shard, command.num, command.chunk, (), *facts)
        batches = self._converted(copy, chain(batches_of(command.rows), map(decode_run, command.runs)))
        if finish(self._moves.install(install, batches)) == APPLIED and command.last:
            _renumber(copy, levels.old_facts.get(first_fact(copy.shard), first_revision(copy.rows_num)))
            levels.set_old_fact(first_fact(copy.shard), 0)

    def _converted(self, copy: LocalShard, batches: Iterable[Batch]) -> Iterator[Batch]:
        """Convert received rows to the current format, one batch at a time. Store each before taking the next.

        Old versions sent a key in one of two spaces, with or without a revision, and deleted it from each space
        separately. Keys without a revision get this copy's first revision until the last chunk arrives.
        """
        keys, first = copy.contents.keys, first_revision(copy.rows_num)
        for batch in batches:
            rows = batch.values
            if batch.space == KEY_SPACE:
                rows = {
                    key: None if value is None else uncounted_record(value, first)
                    for key, value in rows.items()
                    if key not in keys or _is_uncounted(keys, key, first)
                }
            elif batch.space == OLD_ENTRY_SPACE:
                rows = {key: record for key, record in rows.items() if record or not _is_uncounted(keys, key, first)}
            elif batch.space == REVISION_SPACE and (number := int(rows.get("first") or 0)):
                self.group_state.levels.set_old_fact(first_fact(copy.shard), 0 if number == first else number)
            yield batch._replace(space=KEY_SPACE if batch.space == OLD_ENTRY_SPACE else batch.space, values=rows)


def _is_uncounted(keys: KeyTable, key: str, first: int) -> bool:
    record = keys.record(key)
    return record is not None and numbers_of(record) == (first, first, 1)


def _renumber(copy: LocalShard, revision: int) -> None:
    """Assign ``revision`` to the keys that still have the placeholder revision from ``first_revision``."""
    keys, first = copy.contents.keys, first_revision(copy.rows_num)
    if revision != first:
        found = [key for key in keys if _is_uncounted(keys, key, first)]
        keys.install(KEY_SPACE, {key: uncounted_record(value_in(keys.records[key]), revision) for key in found})
