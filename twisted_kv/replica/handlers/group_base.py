"""The base class of the handlers that use a group's keys."""

from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from itertools import takewhile
from typing import Any, Protocol

from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater

from twisted_kv._version import mypyc_attr
from twisted_kv.common.constants import VALUE_BYTES_CEILING
from twisted_kv.replica.handlers.base import HandlerContext, Handlers
from twisted_kv.replica.log.pending import ReadAbandoned
from twisted_kv.replica.log.work_queue import never
from twisted_kv.state_machine.commands import (
    LOCKED,
    ErrorOutcome,
    Outcome,
    Write,
    WrongGroup,
)
from twisted_kv.state_machine.configuration import Configuration, ShardOwner
from twisted_kv.state_machine.group.cross_shard_transactions import CrossShardTransactions
from twisted_kv.state_machine.group.extents import Extent
from twisted_kv.state_machine.group.group_state import Controllers
from twisted_kv.state_machine.slices import one_slice
from twisted_kv.state_machine.users import Users


class IGroupMachine(Protocol):
    """The state machine of a group (state_machine/group/shard_group), as its request handlers use it."""

    @property
    def configuration(self) -> Configuration: ...

    @property
    def controllers(self) -> Controllers: ...

    @property
    def level(self) -> int: ...

    @property
    def servers_num(self) -> int: ...

    @property
    def users(self) -> Users: ...

    def wrong_group_outcomes(self, command: Write) -> tuple[WrongGroup, ...] | None: ...

    def is_frozen(self, shard: int, num: int) -> bool: ...

    def has_batch_rows(self, shard: int, num: int) -> bool: ...

    def destination_of(self, shard: int, num: int) -> ShardOwner | None: ...

    def sort_some(self, shards: Iterable[int]) -> bool: ...

    def prepare_some(self, extents: Iterable[Extent]) -> bool: ...

    @property
    def held(self) -> frozenset[int]: ...

    def uses_held(self, value: Any) -> bool: ...

    @property
    def serving(self) -> frozenset[int]: ...

    def count_leased(self, key: str, lease: int) -> int: ...

    @property
    def cross_shard(self) -> CrossShardTransactions: ...


@mypyc_attr(allow_interpreted_subclasses=True)
class GroupBase(Handlers):
    """Request handlers that have a group's state machine."""

    def __init__(self, context: HandlerContext, machine: IGroupMachine) -> None:
        super().__init__(context)
        self._machine = machine

    def _limits(self) -> tuple[int, int]:
        """Return the value size limit and the number of shards, which is 0 until the group has a configuration."""
        configuration = self._machine.configuration
        if not configuration.num:
            return VALUE_BYTES_CEILING, 0
        return configuration.value_bytes_max, len(configuration.shards)

    def _group_facts(self) -> tuple[int, int]:
        return self._machine.servers_num, self._machine.level

    def _reject_invalid(self, refused: ErrorOutcome) -> Deferred[Any]:
        """Answer a request that has failed its check."""
        return self._reject(refused.text, refused.error)

    async def _prepare(self, extents: Collection[Extent]) -> None:
        """Sort and count the keys in a request's ranges. Stop early if this member is no longer the leader."""
        if any(extent.ranges for extent in extents):
            await self._between_entries(lambda: self._machine.prepare_some(extents), self._is_leader)

    async def _between_entries(self, do_slice: Callable[[], bool], is_wanted: Callable[[], bool]) -> None:
        """Run slices of work until one returns True. Each is a separate job, so entries are applied in between."""
        replica = self._replica()
        with suppress(ReadAbandoned):
            while (
                replica is not None
                and is_wanted()
                and not await replica.run(one_slice(do_slice, self._settings.machine.slice_work), never)
            ):
                await deferLater(self._clock, 0)


def with_locked(
    outcomes: Iterable[Outcome], is_executed: Iterable[bool], locked: Outcome = LOCKED
) -> tuple[Outcome, ...]:
    """Return a request's outcomes, with ``locked`` inserted for each operation that was not executed.

    The result ends at the first executed operation for which ``outcomes`` has no outcome.

    >>> with_locked(["first", "second"], [True, False, True, True, False], "locked")
    ('first', 'locked', 'second')
    """
    left = iter(outcomes)
    merged: list[Any] = [next(left, None) if each else locked for each in is_executed]
    return tuple(takewhile(lambda outcome: outcome is not None, merged))
