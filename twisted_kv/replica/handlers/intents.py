"""The one rule for conflicts between coordinators: the oldest transaction goes first (two-phase-commit.md).

A batch never waits for a lock, so a transaction that was refused could lose to others forever. Its coordinator
therefore declares an *intent* on all its keys. Other coordinators' younger transactions are then refused those keys.

Age is measured in logical time, which every ExchangeBatch and its answer carry, so all groups agree on the order
without trusting a clock. Intents exist only in the leader's memory, and expire. Losing one never causes a wrong result.
"""

from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import NamedTuple

from twisted_kv.replica.handlers.conflicts import QueuedCall
from twisted_kv.state_machine.batch_commands import Intent
from twisted_kv.state_machine.keys.footprints import Access, Footprint

Rank = tuple[int, int]
"""A transaction's birth and its coordinator's gid. The lowest rank is the oldest."""


class DeclaredIntent(NamedTuple):
    """An intent in this group. ``since`` is when its transaction reached its coordinator, on this leader's clock."""

    rank: Rank
    since: float
    access: Access


def make_intent(birth: int, age: float, access: Access) -> Intent:
    """Return the intent of a transaction with this access in one group."""
    used, written = access
    return Intent(birth, age, (*used.names,), (*written.names,), (*used.ranges,), (*written.ranges,))


class Intents:
    """The intents in one member's group, and its logical clock.

    Args:
        seconds: how long intents last if their coordinator does not replace them.

    Attributes:
        time: the logical time. It advances with each batch, and is never behind a message from another group.
    """

    def __init__(self, now: Callable[[], float], seconds: float) -> None:
        self._now = now
        self._seconds = seconds
        self._by_coordinator: dict[int, tuple[float, list[DeclaredIntent]]] = {}
        self.time = 0

    def declare(self, coordinator: int, intents: Sequence[Intent]) -> None:
        """Replace the intents of a coordinator."""
        if not intents:
            self._by_coordinator.pop(coordinator, None)
            return
        now = self._now()
        declared = [
            DeclaredIntent(
                (each.birth, coordinator),
                now - each.age,
                Access(Footprint(each.used, each.used_ranges), Footprint(each.written, each.written_ranges)),
            )
            for each in intents
        ]
        self._by_coordinator[coordinator] = now + self._seconds, declared

    def of_others(self, coordinator: int | None) -> list[DeclaredIntent]:
        """Return the intents of all other coordinators, youngest first."""
        if not self._by_coordinator:
            return []
        now = self._now()
        self._by_coordinator = {gid: each for gid, each in self._by_coordinator.items() if each[0] > now}
        others = [each for gid, (_, some) in self._by_coordinator.items() if gid != coordinator for each in some]
        return sorted(others, key=attrgetter("rank"), reverse=True)

    def precede(self, call: QueuedCall) -> bool:
        """Return whether a transaction with an intent on a call's keys has waited longer than the call."""
        return any(each.since < call.since and call.keys.excludes(each.access) for each in self.of_others(None))
