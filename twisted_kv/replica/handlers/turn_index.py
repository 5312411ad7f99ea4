"""Indexes the turns in a leader's lock queue, so that a pass through the queue need not examine them all.

Thousands of turns can wait for one key, and the queue is examined after every log entry. So a turn that conflicts with
an older one is *parked* behind it, and is examined only when that one has left. The other turns are the *heads*.
"""

from bisect import bisect_left, insort
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain, islice
from math import inf
from operator import attrgetter
from typing import Final

from twisted_kv.replica.handlers.conflicts import COPIED_NAMES_MAX, WAITS_FOR, QueuedCall
from twisted_kv.state_machine.keys.footprints import Access, AccessSet, FootprintSet

_RANK: Final = attrgetter("rank")
_Entry = tuple[str | int, bool] | None
"""Where a head is indexed: a name and whether it is written. A head with ranges or many names is under None."""


@dataclass(slots=True, eq=False)
class QueuedTurn(QueuedCall):
    """One request for a turn. It stays in the queue after its admission, until the turn ends.

    Attributes:
        seconds: the length of the turn.
        read: the keys that the attempt reads.
        rank: when its call began, and a serial number. The turn with the lowest rank goes first.
        blocker: the turn behind which it is parked, or None for a head.
        parked: the turns that are parked behind it.
        was_parked: whether it has had to wait for another turn.
        admitted_at: when it began to delay other calls.
        ends_by: the time by which a waiting call needs it to end.
    """

    seconds: float = 0.0
    read: FootprintSet = field(default_factory=FootprintSet)
    rank: tuple[float, int] = (0.0, 0)
    blocker: QueuedTurn | None = None
    parked: dict[QueuedTurn, None] = field(default_factory=dict)
    was_parked: bool = False
    admitted_at: float = 0.0
    ends_by: float = inf

    def delays(self, call: QueuedCall) -> bool:
        """Return whether a call of another attempt must wait for the end of this turn."""
        if self.kind not in WAITS_FOR[call.kind] or call.turn == self.turn:
            return False
        if call.turn and not isinstance(call, QueuedTurn):
            # This attempt may be waiting for that commit's turn in a later group, so it protects only what it has read.
            return self.read.overlaps(call.access.written)
        return self.keys.excludes(call.access)

    def park_behind(self, blocker: QueuedTurn | None) -> None:
        """Change ``blocker``."""
        if self.blocker is not None:
            del self.blocker.parked[self]
        self.blocker = blocker
        if blocker is not None:
            blocker.parked[self], self.was_parked = None, True


class TurnIndex:
    """The turns in one lock queue.

    Attributes:
        heads: the number of an attempt → its turns that are not parked. Different attempts' heads never conflict.
        keys: the accesses of all heads.
    """

    def __init__(self) -> None:
        self.heads: dict[int, list[QueuedTurn]] = {}
        self.keys = AccessSet()
        self._heads_at: dict[_Entry, dict[QueuedTurn, None]] = {}
        self._parked: list[QueuedTurn] = []
        self._parked_of: dict[int, list[QueuedTurn]] = {}
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def all_heads(self) -> Iterator[QueuedTurn]:
        """Return the turns that are not parked."""
        return chain.from_iterable(self.heads.values())

    def delaying(self, call: QueuedCall) -> Iterator[QueuedTurn]:
        """Return the admitted turns for which a call must wait. A commit that has a turn here waits for none."""
        if (call.turn in self.heads and not isinstance(call, QueuedTurn)) or not self.keys.excludes(call.access):
            return iter(())
        return (turn for turn in self._heads_near(call.access) if turn.is_admitted and turn.delays(call))

    def has_contenders(self, turn: QueuedTurn, count: int) -> bool:
        """Return whether at least this many parked turns conflict with a turn."""
        return len([*islice(filter(turn.delays, self._parked), count)]) == count

    def add(self, turn: QueuedTurn) -> list[QueuedTurn]:
        """Add a turn, and return the turns that have become heads."""
        self._count += 1
        insort(self._parked, turn, key=_RANK)
        self._parked_of.setdefault(turn.turn, []).append(turn)
        return self._advance([turn])

    def remove(self, turn: QueuedTurn) -> list[QueuedTurn]:
        """Remove a turn, and return the turns that have become heads."""
        self._count -= 1
        if turn.blocker is None:
            self.keys.remove(turn.access)
            _remove(self.heads, turn)
            for entry in _entries_of(turn.access):
                del self._heads_at[entry][turn]
                if not self._heads_at[entry]:
                    del self._heads_at[entry]
        else:
            self._unpark(turn)
        return self._advance(turn.parked)

    def _advance(self, candidates: Iterable[QueuedTurn]) -> list[QueuedTurn]:
        """Find new blockers for some parked turns. Return the turns that have none, and so are heads now."""
        left, heads = deque(sorted(candidates, key=_RANK)), dict[QueuedTurn, None]()
        while left:
            if (turn := left.popleft()) in heads:
                continue
            turn.park_behind(self._find_blocker(turn))
            if turn.blocker is None:
                self._unpark(turn)
                self.keys.add(turn.access)
                self.heads.setdefault(turn.turn, []).append(turn)
                for entry in _entries_of(turn.access):
                    self._heads_at.setdefault(entry, {})[turn] = None
                heads[turn] = None
                left += self._parked_of.get(turn.turn, ())
        return [*heads]

    def _find_blocker(self, turn: QueuedTurn) -> QueuedTurn | None:
        # An attempt that has a turn passes the older ones, because they may be waiting for it.
        if turn.turn not in self.heads:
            for index in reversed(range(bisect_left(self._parked, turn.rank, key=_RANK))):
                if self._parked[index].keys.excludes(turn.access):
                    return self._parked[index]
        if not self.keys.excludes(turn.access):
            return None
        return next((head for head in self._heads_near(turn.access) if head.delays(turn)), None)

    def _heads_near(self, access: Access) -> Iterator[QueuedTurn]:
        """Return every head that may conflict with an access. A head can appear more than once."""
        if access.used.ranges or len(access.used.names) > len(self.heads):
            return self.all_heads()
        entries: list[_Entry] = [(name, True) for name in access.used.names]
        entries += [None, *[(name, False) for name in access.written.names]]
        return chain.from_iterable([self._heads_at.get(entry, ()) for entry in entries])

    def _unpark(self, turn: QueuedTurn) -> None:
        del self._parked[bisect_left(self._parked, turn.rank, key=_RANK)]
        _remove(self._parked_of, turn)
        turn.park_behind(None)


def _entries_of(access: Access) -> set[_Entry]:
    if access.used.ranges or len(access.used.names) > COPIED_NAMES_MAX:
        return {None}
    written = {*access.written.names}
    return {(name, name in written) for name in access.used.names}


def _remove(by_attempt: dict[int, list[QueuedTurn]], turn: QueuedTurn) -> None:
    by_attempt[turn.turn].remove(turn)
    if not by_attempt[turn.turn]:
        del by_attempt[turn.turn]
