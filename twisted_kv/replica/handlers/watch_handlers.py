"""Handles the requests of those who watch keys (replica/handlers/watch_polls)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Protocol

from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.interfaces import IReactorTime

from twisted_kv.interfaces import Handler
from twisted_kv.replica.handlers.base import Handlers, IRequestReplica, unchanged
from twisted_kv.replica.handlers.history_limits import DEFAULT_LIMITS, HistoryLimits, HistoryTrimmer
from twisted_kv.replica.handlers.long_poll import LongPolls
from twisted_kv.replica.handlers.watch_polls import WatchedMachine, WatchPolls
from twisted_kv.replica.stats import Stats
from twisted_kv.state_machine.commands import (
    FROM_NOW_ON,
    GROUP_COMMANDS,
    WATCHES,
    ChangesPage,
    Done,
    KeepHistory,
    Watch,
)
from twisted_kv.state_machine.keys.history import History
from twisted_kv.transport.protocol import KV_WATCH, NotLeading


class IWatchedGroup(WatchedMachine, Protocol):
    """The state machine of a group, as it is used here."""

    @property
    def cluster(self) -> str: ...

    @property
    def serving(self) -> Iterable[int]: ...


class WatchHandlers(Handlers):
    """Request handler for watches of one member of a group.

    Args:
        long_polls: is checked after each change of state.
    """

    def __init__(
        self,
        node: int,
        replica: Callable[[], IRequestReplica | None],
        machine: IWatchedGroup,
        clock: IReactorTime,
        long_polls: LongPolls,
        counts: Stats | None = None,
        limits: HistoryLimits = DEFAULT_LIMITS,
    ) -> None:
        super().__init__(node, replica, counts, lambda: machine.cluster)
        self._machine = machine
        self._stats = counts or Stats()
        self._polls = WatchPolls(machine, clock, self._read_changes, self._stop_history)
        self._trimmer = HistoryTrimmer(self._histories, clock, limits)
        self._long_polls = long_polls
        long_polls.observe(self._on_change)

    @property
    def handlers(self) -> Mapping[str, Handler]:
        """Verb → request handler."""
        return {KV_WATCH: self._handler(KV_WATCH, self.watch)}

    def watch(self, body: bytes) -> Deferred[Any]:
        """Handle KV_WATCH."""
        query = WATCHES.decode(body)
        return self._wrong_cluster(query.cluster) or ensureDeferred(self._watch(query))

    async def _watch(self, query: Watch) -> Any:
        shards = {position.shard for position in query.positions}
        starting = shards.intersection(self._machine.serving).difference(self._machine.shards_with_history())
        if starting:
            started = await self._submit(GROUP_COMMANDS.encode(KeepHistory(tuple(sorted(starting)))), unchanged)
            if not isinstance(started, Done):
                return started
        if any(position.revision == FROM_NOW_ON for position in query.positions):
            # The client needs the present revisions at once: if an answer is lost, it continues from there.
            return await self._read(query, unchanged)
        self._stats.watches += 1
        try:
            page = await self._polls.wait(query)
        finally:
            self._stats.watches -= 1
        if page is not None:
            return page
        replica = self._replica()
        return NotLeading(self._node, 0 if replica is None else replica.standing.leader)

    def _read_changes(self, query: Watch) -> ChangesPage | None:
        replica = self._replica()
        if replica is None or not replica.is_leader or replica.is_replaced:
            return None
        page: ChangesPage = replica.query(query)
        return page

    def _stop_history(self, shards: tuple[int, ...]) -> None:
        self._submit(GROUP_COMMANDS.encode(KeepHistory(shards, is_kept=False)), unchanged)

    def _histories(self) -> Mapping[int, History]:
        replica = self._replica()
        return {} if replica is None or replica.is_replaced else self._machine.shards_with_history()

    def _on_change(self) -> None:
        if self._long_polls.is_closed:
            self._trimmer.stop()
        else:
            self._trimmer.check_soon()
        replica = self._replica()
        if replica is not None and replica.is_leader:
            self._polls.check()
        else:
            self._polls.release(at_once=self._long_polls.is_closed)
