"""Lets backups follow a group's changes, and limits the memory of those changes (docs/internals/archive.md).

Writes never wait for a reader. One that falls too far behind is removed, and finds that it has a gap.
"""

from collections.abc import Callable, Mapping
from math import inf
from typing import Any, Final

from msgspec.structs import replace
from twisted.internet.defer import Deferred, ensureDeferred
from twisted.logger import Logger

from twisted_kv.interfaces import Handler
from twisted_kv.replica.handlers.base import HandlerContext, Handlers
from twisted_kv.state_machine.commands import Done
from twisted_kv.state_machine.feature_level import JOURNAL_LEVEL
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.journal_commands import JOURNAL_REQUESTS, CloseJournals, JournalRequest
from twisted_kv.transport.protocol import ADM_JOURNAL

CHECK_SECONDS: Final = 0.5


class JournalHandlers(Handlers):
    """Answers ADM_JOURNAL for one member of a group.

    Args:
        capacity: returns how much data the group can hold, or 0 if there is no limit.
    """

    log = Logger(__name__)

    def __init__(self, context: HandlerContext, machine: GroupMachine, capacity: Callable[[], int]) -> None:
        super().__init__(context)
        self._machine = machine
        self._journals = machine.journals
        self._capacity = capacity
        self._limits = context.settings.journals
        self._heard_at: dict[str, float] = {}
        self._check_at, self._exceeded_at = 0.0, inf
        self._term = 0
        machine.journals.now = self._time_of_command
        context.long_polls.observe(self._check)

    @property
    def handlers(self) -> Mapping[str, Handler]:
        """The request handlers, by verb."""
        return {ADM_JOURNAL: self._handler(ADM_JOURNAL, self._checked(JOURNAL_REQUESTS, self._begin, True))}

    def _begin(self, request: JournalRequest) -> Deferred[Any]:
        if self._machine.level < JOURNAL_LEVEL:
            return self._reject(f"group {self._gid} is below feature level {JOURNAL_LEVEL}: upgrade its servers")
        if request.closes:
            return self._submit_command(CloseJournals(request.reader, (*self._journals.tables(),)))
        return ensureDeferred(self._advance_and_read(request))

    async def _advance_and_read(self, request: JournalRequest) -> Any:
        self._heard_at[request.reader] = self._clock.seconds()
        if (advance := request.advance) is not None:
            positions = {shard: advance.positions.get(shard, 0) for shard in self._journals.tables()}
            if not isinstance(answer := await self._submit_command(replace(advance, positions=positions)), Done):
                return answer
        # A deposed leader's state is only older, so this needs no quorum. Like the command, it waits for a long command
        # instead of omitting that shard, which the next long command may reserve at once.
        page = replace(request, bytes_max=min(request.bytes_max, self._limits.answer_bytes))
        return await self._run(self._journals.read(page))

    def _time_of_command(self) -> float:
        """Return the time of a command that is being applied, and note from when such times are exact."""
        now, replica, journals = self._clock.seconds(), self._replica(), self._journals
        if replica is None or not replica.is_leader:
            journals.exact_since = None
        elif journals.exact_since is None or replica.soft_state.term != self._term:
            self._term, journals.exact_since = replica.soft_state.term, now if replica.status().up_to_date else None
        return now

    def _check(self) -> None:
        """Remove the readers that have gone, or the one that is furthest behind if the entries are too large."""
        if not self._machine.stamp or (now := self._clock.seconds()) < self._check_at:
            return
        self._check_at = now + CHECK_SECONDS
        journals = {shard: keys.journal for shard, keys in self._journals.tables().items()} if self._is_leader() else {}
        behind: dict[str, int] = {}
        for journal in journals.values():
            for name, reader in journal.readers.items():
                behind[name] = behind.get(name, 0) + journal.last - reader.position
        self._heard_at = {name: self._heard_at.get(name, now) for name in behind}
        size = sum([each.bytes for each in journals.values() if each.readers])
        limit = self._limits.bytes_for(self._capacity(), self._machine.memory_need()) if size else inf
        self._exceeded_at = min(self._exceeded_at, now) if size > limit else inf
        closed = {
            name: "gone" for name, at in self._heard_at.items() if now - at > self._limits.silent_seconds_of(name)
        }
        if size > 2 * limit or now - self._exceeded_at > self._limits.exceeded_seconds:
            closed, self._exceeded_at = closed or {max(behind, key=behind.__getitem__): "fallen too far behind"}, inf
        for name, reason in closed.items():
            text = "Changes are no longer kept for the backup {reader}, which has {reason}"
            self.log.warn(text, event="journal_closed", reader=name, reason=reason)
            self._submit_command(CloseJournals(name, (*journals,)))
