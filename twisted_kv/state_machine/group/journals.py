"""Keeps a group's stamp, and applies the commands of its shards' journals (docs/internals/archive.md)."""

from collections.abc import Callable
from typing import Any

from twisted_kv.state_machine.batch_commands import CommitBatch, ExchangeBatch
from twisted_kv.state_machine.commands import Done, Write
from twisted_kv.state_machine.commit_commands import CommitSteps, Decide, FinishPart
from twisted_kv.state_machine.group.group_state import GroupState
from twisted_kv.state_machine.journal_commands import (
    CLIENT_STEP_MAX,
    AdvanceJournals,
    CloseJournals,
    JournalPage,
    JournalRequest,
    Origin,
    ShardJournal,
)
from twisted_kv.state_machine.keys.key_table import KeyTable
from twisted_kv.state_machine.shards.migration import Leaving, Pulling
from twisted_kv.state_machine.shards.shard_table import LocalShard, ShardTable
from twisted_kv.state_machine.slices import KEY_WORK, Work


class Journals:
    """Handlers for the commands and queries of journals.

    Attributes:
        now: the clock of ``Origin.at``.
        exact_since: as in JournalPage.
    """

    def __init__(self, shard_table: ShardTable, group_state: GroupState) -> None:
        self._shard_table = shard_table
        self._group_state = group_state
        self.now: Callable[[], float] = float
        self.exact_since: float | None = None

    def begin(self, command: Any) -> None:
        """Raise the group's stamp to that of a command, and make it the origin of the next changes.

        Call this in log order, and only if the group has a stamp.
        """
        state, user = self._group_state, None
        if isinstance(command, Write):
            user = command.caller
            state.raise_stamp(min(command.stamp, state.stamp + CLIENT_STEP_MAX))
        elif type(command) is CommitBatch:
            state.raise_stamp(command.stamp)
        elif type(command) is ExchangeBatch:
            state.raise_stamp(max([finish.stamp for finish in command.finishes], default=0))
        elif type(command) is CommitSteps:
            state.raise_stamp(
                max([step.stamp if isinstance(step, Decide | FinishPart) else 0 for step in command.steps])
            )
        cause = self._shard_table.cause
        cause.origin, cause.quotas = Origin(state.stamp, user, (), self.now()), state.quotas

    def advance(self, command: AdvanceJournals) -> Work[Done]:
        """Raise the group's stamp, and acknowledge entries."""
        self._group_state.raise_stamp(max(command.stamp, 1))
        for shard, position in command.positions.items():
            if (copy := self._own_copy(shard)) is not None:
                keys = copy.contents.keys
                yield from keys.journal.advance(command, position, self._group_state.stamp, keys.locks.rows)
                yield KEY_WORK
        return Done(True)

    def close(self, command: CloseJournals) -> Work[Done]:
        """Remove a reader."""
        for shard in command.shards:
            if (copy := self._own_copy(shard)) is not None:
                yield from copy.contents.keys.journal.close([command.reader])
        return Done(True)

    def tables(self) -> dict[int, KeyTable]:
        """Return the complete shards that have not left. A long command may be changing the reserved ones."""
        return {copy.shard: copy.unchecked.keys for copy in self._shard_table if _is_own(copy)}

    def read(self, request: JournalRequest) -> Work[JournalPage]:
        """Return the entries that a reader lacks. Each shard gets an equal part of what is left of the page.

        This must not run beside a long command.
        """
        tables, quotas, shards = self.tables(), self._group_state.quotas, dict[int, ShardJournal]()
        bytes_left, has_more = request.bytes_max, False
        for index, (shard, keys) in enumerate(sorted(tables.items(), key=lambda item: item[1].journal.bytes)):
            journal, entries = keys.journal, []
            if (reader := journal.readers.get(request.reader)) is None:
                shards[shard] = ShardJournal(None, (*journal.readers,))
                continue
            after = last = max(request.after.get(shard, 0), reader.position)
            share, size, kept = max(bytes_left // (len(tables) - index), bytes_left > 0), 0, journal.entries
            while last < journal.last and size < share:
                last += 1
                if (entry := kept.get(last)) is not None:
                    size += 64 + len(entry.key) + len(entry.new or "") + len(entry.old or "")
                    entries.append((last, entry))
            bytes_left, has_more = bytes_left - size, has_more or last < journal.last
            floor = journal.floor(keys.locks.rows) if last == journal.last else 0
            shards[shard] = ShardJournal(reader, (*journal.readers,), after, last, entries, floor)
        yield request.bytes_max - bytes_left
        now, caches = self.now(), quotas.quotas if quotas.caches else ()
        return JournalPage(self._group_state.stamp, now, shards, caches, has_more, self.exact_since)

    def _own_copy(self, shard: int) -> LocalShard | None:
        copy = self._shard_table.current(shard)
        return copy if copy is not None and _is_own(copy) else None


def _is_own(copy: LocalShard) -> bool:
    return not isinstance(copy.state, Pulling | Leaving)
