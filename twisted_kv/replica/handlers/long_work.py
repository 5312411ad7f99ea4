"""Limits how much long work a leader runs at a time (docs/internals/design.md).

A request is long if it has many keys or many bytes. It waits for a *permit* before it is even validated, so waiting
costs the leader little, and the request has no effect until then. Users and their callers take turns
(common/scheduling/fair_order), and each caller's oldest call goes first.

Requests compete only within their *lane*. Work on many keys uses the CPU, whereas a large value uses links and disks,
so they have separate lanes. Large values in cross-group transactions have a third lane, because other groups may be
slow.

A transaction that has a permit can be waiting for a request that has none. That request may be a large value that gave
up its permit while its key was locked, or the commit of a transaction function that has a turn. To avoid a deadlock,
such requests have a separate limit of the same size.

A client waits in several short attempts, so the leader remembers when each call first arrived.
"""

from collections.abc import Callable, Hashable
from dataclasses import dataclass
from enum import IntEnum, auto
from math import inf
from typing import Final, NamedTuple

from twisted.internet.task import deferLater

from twisted_kv.common.scheduling.budget import CallBudget
from twisted_kv.common.scheduling.callers import Caller
from twisted_kv.common.scheduling.fair_order import FairOrder
from twisted_kv.errors import Overloaded
from twisted_kv.replica.handlers.long_poll import LongPolls
from twisted_kv.replica.settings import MEMBER_SETTINGS, MemberSettings

REMEMBERED_MAX: Final = 4096
"""The leader remembers this many waiting calls of one caller, including calls that the client has given up."""


class Lane(IntEnum):
    """A kind of long work. Requests compete only within their lane."""

    KEYS = auto()
    VALUES = auto()
    CROSS_GROUP_VALUES = auto()


class NeedsPermit(Exception):
    """Raised when a read turns out to be long, before it has done anything. The argument is its number of keys."""


class WaitBudget(NamedTuple):
    """How long a request can wait.

    Attributes:
        until: the time at which the client expects an answer to this attempt.
        deadline: the time at which its call times out.
        blocks_locks: whether transactions wait for this request in the lock queue. Those transactions may have permits,
            so this request competes only with other requests that have this flag.
        is_poll: whether the request is a long poll of writes, which wait in the lock queue.
    """

    until: float = 0.0
    deadline: float = inf
    blocks_locks: bool = False
    is_poll: bool = False


@dataclass(slots=True, eq=False)
class _LongRequest:
    caller: Caller
    name: Hashable
    weight: int
    blocks_locks: bool
    lane: Lane


class LongWork:
    """The permits of one member, and the requests that wait for one."""

    def __init__(
        self, long_polls: LongPolls, is_leader: Callable[[], bool], settings: MemberSettings = MEMBER_SETTINGS
    ) -> None:
        self._lane_keys = settings.lane_keys
        self._long_polls = long_polls
        self._is_leader = is_leader
        self._own = Caller()
        self._permitted: list[_LongRequest] = []
        self._waiting: FairOrder[_LongRequest] = FairOrder()

    def note_arrival(self, caller: Caller | None, name: Hashable, keys: int = 0, since: float = inf) -> float:
        """Record that a call needs a permit, and return when it first arrived.

        Args:
            keys: the number of its keys, so that later attempts need not count them again.
            since: the time of an earlier arrival.
        """
        calls = (caller or self._own).long_calls
        since, _ = calls.setdefault(name, (min(since, self._long_polls.clock.seconds()), keys))
        if len(calls) > REMEMBERED_MAX:
            del calls[next(iter(calls))]
        return since

    async def begin(self, caller: Caller | None, name: Hashable, lane: Lane, weight: int, budget: WaitBudget) -> bool:
        """Wait for a permit, and return whether it was granted. If so, the caller must call ``end`` afterwards.

        Args:
            name: identifies the call, and is the same in all its attempts.
            weight: its share of the lane, in keys.
        Raises:
            Overloaded: the call has too little time left.
        """
        clock, caller = self._long_polls.clock, caller or self._own
        request, since = _LongRequest(caller, name, weight, budget.blocks_locks, lane), self.note_arrival(caller, name)
        latest = CallBudget(budget.deadline, budget.deadline - since).admission_deadline()
        self._waiting.add(caller.permits, request, since)
        self._give_permits()
        try:
            if request in self._waiting and (seconds := min(budget.until, latest) - clock.seconds()) > 0:
                await self._long_polls.wait_until(
                    lambda: request not in self._waiting or not self._is_leader(), seconds
                )
                await deferLater(clock, 0)  # avoids deep recursion when many requests end together
        except BaseException:
            if request not in self._waiting:
                self.end(name)
            raise
        finally:
            has_permit = request not in self._waiting
            self._waiting.discard(request)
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
        """Return whether a transaction should run as one log entry, even though that delays all other calls.

        Splitting it across several entries doubles the work. While other long requests are waiting for a permit,
        splitting is worthwhile only for a very long transaction.
        """
        return keys < self._lane_keys and any(each.lane is Lane.KEYS for each in self._waiting)

    def _give_permits(self) -> None:
        while (request := self._find_ready()) is not None:
            self._waiting.take(request)
            self._permitted.append(request)
            request.caller.long_calls.pop(request.name, None)

    def _find_ready(self) -> _LongRequest | None:
        """Return the first waiting request whose lane is not full."""
        full = _full_lanes(self._permitted, self._lane_keys)
        full_for_blockers = _full_lanes([each for each in self._permitted if each.blocks_locks], self._lane_keys)
        for each in self._waiting:
            if each.lane not in (full_for_blockers if each.blocks_locks else full):
                return each
        return None


def _full_lanes(permitted: list[_LongRequest], lane_keys: int) -> list[Lane]:
    return [lane for lane in Lane if sum([each.weight for each in permitted if each.lane == lane]) >= lane_keys]
