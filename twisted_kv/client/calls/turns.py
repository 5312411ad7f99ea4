"""Reserves the keys of a transaction attempt at their leaders, so that other writers wait (replica/handlers/turns).

Such a temporary reservation is called a *turn*. After a conflict, the next attempt of ``transaction``, ``update`` or
``touch`` takes a turn. The Clerk also remembers the keys for a few seconds, so that later calls on them take a turn for
their first attempt.

A turn's length depends on the function's run time, up to ``TURN_SECONDS_MAX``. A waiting write goes ahead anyway after
about a third of its timeout, or within a second if it spans several groups. The function then has to run again.

A read-only function is retried on a snapshot instead. It takes a turn only if it then reads different keys, or if its
data exceeds the limits of one transaction.
"""

from collections.abc import Callable, Collection, Container, Hashable, Iterable
from math import inf
from typing import Any, Final, NamedTuple

from msgspec.structs import replace
from twisted.internet.interfaces import IReactorTime

from twisted_kv.client.batching.key_router import KeyRouter
from twisted_kv.client.routing.leader_client import LeaderClient
from twisted_kv.errors import Closed, KVError
from twisted_kv.state_machine.commands import Done
from twisted_kv.state_machine.commit_commands import (
    TURN_KEYS_MAX,
    TURN_RANGES_MAX,
    TURNS,
    WAIT_REQUESTS,
    TakeTurn,
    WaitRequest,
    contention_in,
)
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.transport.protocol import KV_WAIT, Outcomes

HOT_SECONDS: Final = 5.0
HOT_KEYS_MAX: Final = 1000


class Wanted(NamedTuple):
    """The keys and ranges that a turn reserves, as in TakeTurn. Each range lies within one shard."""

    read: Collection[str] = ()
    written: Collection[str] = ()
    read_ranges: Collection[tuple[str, str]] = ()
    written_ranges: Collection[tuple[str, str]] = ()


class Turn:
    """One transaction attempt's temporary reservation of keys, which can span several groups.

    Args:
        request: the template for the requests to the leaders, with the turn's number, length and ``delays_locks``.
        began: when the transaction call began.

    Attributes:
        has_waited: whether this turn had to wait for another turn.
        is_refused: whether a group did not grant the turn.
        is_late: whether the turn was refused because it ran out of time while waiting for other turns.
        is_overloaded: whether many other transactions may be waiting. It is True unless the leader's last report showed
            that few are.
    """

    def __init__(self, router: KeyRouter, clock: IReactorTime, request: TakeTurn, began: float) -> None:
        self._router = router
        self._clock = clock
        self._request = request
        self._began = began
        self._taken: dict[LeaderClient, list[str]] = {}
        self.number = request.number
        self.has_waited = self.is_refused = self.is_late = False
        self.is_overloaded = True

    async def take(self, wanted: Wanted, deadline: float, until: Callable[[], float] = lambda: inf) -> None:
        """Extend the turn to the ``wanted`` keys, and wait until their leaders grant or refuse it.

        The groups are asked in the order in which transactions lock them, so that turns and locks cannot deadlock.

        Args:
            deadline: when the requests time out.
            until: returns when to stop waiting, which can depend on ``is_overloaded``.
        """
        shards = await self._router.count_shards(deadline)
        parts: dict[LeaderClient, tuple[list[Any], ...]] = {}
        for number, items in enumerate(wanted):
            for item in items:
                leader = self._router.leader_of(shard_of(item if isinstance(item, str) else item[0], shards))
                if leader is not None:
                    parts.setdefault(leader, ([], [], [], []))[number].append(item)
        for leader in sorted(parts, key=lambda each: each.gid):
            read, written, read_ranges, written_ranges = parts[leader]
            request = replace(
                self._request,
                read=tuple(read[:TURN_KEYS_MAX]),
                written=tuple(written[:TURN_KEYS_MAX]),
                read_ranges=tuple(read_ranges[:TURN_RANGES_MAX]),
                written_ranges=tuple(written_ranges[:TURN_RANGES_MAX]),
            )
            if not self.is_late and await self._ask(leader, request, deadline, until):
                self._taken.setdefault(leader, []).extend(read + written)
            else:
                self.is_refused = True

    def end(self, committed: Container[str] = ()) -> None:
        """End the turn, except in groups with a key in ``committed``, where the commit has already ended it."""
        taken, self._taken = self._taken, {}
        for leader, keys in taken.items():
            if not any(key in committed for key in keys):
                leader.send(KV_WAIT, self._encode(TakeTurn(self.number), 0.0))

    async def _ask(self, leader: LeaderClient, request: TakeTurn, deadline: float, until: Callable[[], float]) -> bool:
        while (now := self._clock.seconds()) < deadline:
            body = self._encode(replace(request, age=now - self._began), max(0.0, min(until(), deadline) - now))
            try:
                answer, _ = await leader.call(KV_WAIT, body, deadline, False)
            except Closed:
                raise
            except KVError:  # if the error persists, the attempt's reads report it
                return False
            outcome = answer.outcomes[0] if type(answer) is Outcomes and answer.outcomes else Done()
            self.has_waited |= outcome != Done(False) and outcome != Done()
            if type(outcome) is Done:
                return outcome.value is not None
            self.is_overloaded = contention_in(outcome) is not None
            if self._clock.seconds() >= min(until(), deadline):
                self.is_late = True
                break
        return False

    def _encode(self, request: TakeTurn, seconds: float) -> bytes:
        return WAIT_REQUESTS.encode(WaitRequest("turn", TURNS.encode(request), seconds, self._router.caller))


class HotKeys:
    """Remembers the keys on which each transaction function recently needed a turn (a reservation of its keys).

    Later calls of the function on these *hot* keys take a turn immediately. A first attempt without a turn would most
    likely conflict, and its commit would delay the attempt that has the turn.
    """

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        # (function, key) → when it stops being hot, and how long the function took. The oldest come first.
        self._known: dict[tuple[Hashable, str], tuple[float, float]] = {}

    def add(self, function: Hashable, keys: Iterable[str], work_seconds: float) -> None:
        """Remember keys for HOT_SECONDS from now."""
        for key in keys:
            self._known.pop((function, key), None)
            self._known[function, key] = (self._clock.seconds() + HOT_SECONDS, work_seconds)
            if len(self._known) > HOT_KEYS_MAX:
                del self._known[next(iter(self._known))]

    def find(self, function: Hashable, keys: Iterable[str]) -> dict[str, float]:
        """Return the hot keys among ``keys``, each with the function's run time."""
        known = self._known
        while known and next(iter(known.values()))[0] <= self._clock.seconds():
            del known[next(iter(known))]
        return {key: known[function, key][1] for key in keys if (function, key) in known} if known else {}
