"""Lets a leader begin long work only when earlier work has ended (docs/internals/design.md).

A request is long if it has many keys or many bytes. It waits for a *permit* before it is even checked, so waiting costs
the leader little, and the request has no effect until then. The permits go to the callers in turn, and to the requests
of one caller in the order of their arrival.

Requests compete only within their *lane*. Work on many keys uses the CPU, whereas a large value uses links and disks,
so neither waits for the other. Large values that need other groups have a third lane, since those may be slow.

Transactions that have permits can wait for a request that has none: for a large value, which has given up its permit
while its key was locked, or for the commit of a function that has a turn. Such requests have a second limit of the same
size, so that they do not wait for these transactions.

A client waits in several short attempts. So the leader remembers since when each of its calls has waited.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import dataclass
from math import inf
from typing import Final, NamedTuple

from twisted.internet.task import deferLater

from twisted_kv.constants import WAITING_SHARE
from twisted_kv.errors import Overloaded
from twisted_kv.replica.handlers.long_poll import LongPolls
from twisted_kv.scheduling.callers import Caller
from twisted_kv.state_machine.group.extents import piece_keys

PIECES_MAX: Final = 10
"""A lane gives no permit while the requests that have one are as large as this many pieces."""
LARGE_VALUE: Final = inf
"""The size in keys of a request that is long only because of its bytes. It fills its lane alone."""
REMEMBERED_MAX: Final = 4096
"""Of the calls of one caller. A call that its client has given up is remembered until it is the oldest of so many."""
_LANES: Final = ("keys", "values", "cross-group values")


class NeedsPermit(Exception):
    """A request has turned out to be long, and has done nothing. Its handler repeats it with a permit.

    The arguments are the number of its keys, and the operation if it is a write.
    """


class WaitBudget(NamedTuple):
    """For how long a request can wait.

    Attributes:
        until: the time at which the client expects an answer to this attempt.
        deadline: the time at which its call times out.
        blocks_locks: whether transactions wait for it in the lock queue. They may have permits, so it waits only for
            other requests of this kind.
    """

    until: float = 0.0
    deadline: float = inf
    blocks_locks: bool = False


@dataclass(slots=True, eq=False)
class _LongRequest:
    caller: Caller
    name: Hashable
    keys: float
    since: float
    blocks_locks: bool
    lane: str


class LongWork:
    """The permits of one member, and the requests that wait for one."""

    def __init__(self, long_polls: LongPolls, is_leader: Callable[[], bool]) -> None:
        self._long_polls = long_polls
        self._is_leader = is_leader
        self._own = Caller()
        self._permitted: list[_LongRequest] = []
        self._waiting: dict[_LongRequest, None] = {}

    def note_arrival(self, caller: Caller | None, name: Hashable, keys: float, since: float = inf) -> float:
        """Remember that a call needs a permit, and return since when it does. ``since``: an earlier arrival."""
        calls = (caller or self._own).long_calls
        since, _ = calls.setdefault(name, (min(since, self._long_polls.clock.seconds()), keys))
        if len(calls) > REMEMBERED_MAX:
            del calls[next(iter(calls))]
        return since

    async def begin(
        self, caller: Caller | None, name: Hashable, keys: float, budget: WaitBudget, is_cross_group: bool = False
    ) -> bool:
        """Wait for a permit, and return whether the request has got one. It must then call ``end``.

        Args:
            name: of the call, and the same in all its attempts.
            is_cross_group: whether it is a transaction that may involve other groups.
        Raises:
            Overloaded: the call has too little time left.
        """
        clock, caller = self._long_polls.clock, caller or self._own
        lane = "keys" if keys != LARGE_VALUE else "cross-group values" if is_cross_group else "values"
        request = _LongRequest(caller, name, keys, self.note_arrival(caller, name, keys), budget.blocks_locks, lane)
        caller.permitted_at = min(caller.permitted_at, clock.seconds())
        latest = request.since + WAITING_SHARE * (budget.deadline - request.since)
        self._waiting[request] = None
        self._give_permits()
        try:
            if request in self._waiting and (seconds := min(budget.until, latest) - clock.seconds()) > 0:
                await self._long_polls.wait_until(
                    lambda: request not in self._waiting or not self._is_leader(), seconds
                )
                await deferLater(clock, 0)  # if many requests ended at once, each would call the next one
        except BaseException:
            if request not in self._waiting:
                self.end(name)
            raise
        finally:
            has_permit = request not in self._waiting
            self._waiting.pop(request, None)
        if not has_permit and clock.seconds() >= latest:
            raise Overloaded("the leader has more long work than it can begin in time")
        return has_permit

    def end(self, name: Hashable) -> None:
        """Take back the permit of the call with this name, if it has one."""
        for request in self._permitted:
            if request.name == name:
                self._permitted.remove(request)
                self._give_permits()
                self._long_polls.check()
                return

    def is_hurried(self, keys: int) -> bool:
        """Return whether a transaction should be one log entry, although that delays all other calls.

        In pieces it takes twice the work. That is too much while others wait, unless it is very long.
        """
        return keys < lane_keys() and any(each.lane == "keys" for each in self._waiting)

    def _give_permits(self) -> None:
        while ready := self._find_ready():
            request = min(ready, key=lambda each: (each.caller.permitted_at, each.since))
            del self._waiting[request]
            self._permitted.append(request)
            request.caller.long_calls.pop(request.name, None)
            request.caller.permitted_at = self._long_polls.clock.seconds()

    def _find_ready(self) -> list[_LongRequest]:
        """Return the waiting requests for which there is room."""
        full = _full_lanes(self._permitted)
        full_for_blockers = _full_lanes([each for each in self._permitted if each.blocks_locks])
        return [each for each in self._waiting if each.lane not in (full_for_blockers if each.blocks_locks else full)]


def lane_keys() -> int:
    """Return the number of keys that fill a lane."""
    return PIECES_MAX * piece_keys()


def _full_lanes(permitted: list[_LongRequest]) -> list[str]:
    return [lane for lane in _LANES if sum([each.keys for each in permitted if each.lane == lane]) >= lane_keys()]
