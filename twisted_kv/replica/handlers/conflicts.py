"""The kinds of call in a leader's lock queue, and which kinds wait for each other (docs/internals/overload.md)."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from enum import IntEnum, auto
from math import inf
from typing import Final

from twisted_kv.state_machine.commit_commands import TransactionId
from twisted_kv.state_machine.key_shards import shards_of
from twisted_kv.state_machine.keys.footprints import Access, AccessSet, Footprint

COPIED_NAMES_MAX: Final = 100
"""The keys of a larger call are indexed once, instead of in every pass through the queue."""


class CallKind(IntEnum):
    """What a call wants to do with its keys."""

    READ = auto()
    WRITE = auto()
    LOCK = auto()  # a group's part of a cross-group transaction
    TURN = auto()  # a function's turn on all its keys, which it takes in the order of the groups, like locks
    HOT_TURN = auto()  # a turn on a hot key, taken out of order. If locks waited for it, the two could deadlock


_CHANGING: Final = frozenset({CallKind.WRITE, CallKind.LOCK, CallKind.TURN, CallKind.HOT_TURN})
WAITS_FOR: Final[Mapping[CallKind, frozenset[CallKind]]] = {
    CallKind.READ: frozenset({CallKind.LOCK}),
    CallKind.WRITE: frozenset({CallKind.LOCK, CallKind.TURN, CallKind.HOT_TURN}),
    CallKind.LOCK: frozenset({CallKind.READ, CallKind.WRITE, CallKind.LOCK, CallKind.TURN}),
    CallKind.TURN: _CHANGING,
    CallKind.HOT_TURN: _CHANGING,
}
"""The conflict table. A call waits for an admitted call of these kinds if either writes a key that the other uses.

The table applies to calls in the queue. A read enters the queue only if it finds a lock, and a write only if it finds a
lock or a turn.
"""
EXCLUSIVE: Final = frozenset(kind for kind in CallKind if kind in WAITS_FOR[kind])
"""The kinds that wait for their own kind, and are therefore admitted one at a time for each key."""


@dataclass(slots=True, eq=False)
class QueuedCall:
    """One call of a request in the lock queue.

    Attributes:
        locks_for: the transaction for which a LOCK is taken.
        turn: the number of the function's attempt to which the call belongs, or 0.
        age: how long the call has already waited elsewhere.
        since: its position in the queue, which is its arrival time minus some credit for its age.
        deadline: when the first call of its request times out.
        is_next: whether an exclusive call only waits for running calls to end. Later calls then wait for it.
        is_admitted: whether it may be executed.
    """

    kind: CallKind
    access: Access
    shards: Collection[int] = ()
    locks_for: TransactionId | None = None
    turn: int = 0
    age: float = 0.0
    since: float = 0.0
    deadline: float = inf
    is_next: bool = False
    is_admitted: bool = False
    _keys: AccessSet | None = None

    @property
    def keys(self) -> AccessSet:
        """The call's access, indexed for comparisons."""
        if self._keys is None:
            self._keys = AccessSet(self.access)
        return self._keys


def shards_used(used: Footprint, shard_count: int, *more_keys: str) -> set[int]:
    """Return the shards of a footprint's keys and ranges, and of further keys."""
    keys = [*more_keys, *[name for name in used.names if isinstance(name, str)], *[start for start, _ in used.ranges]]
    return {*shards_of(keys, shard_count)}


class CallSet:
    """The accesses of several calls, by kind."""

    def __init__(self) -> None:
        self._sets: dict[CallKind, list[AccessSet]] = {}

    def add(self, call: QueuedCall) -> None:
        """Add a call."""
        if len(call.access.used.names) <= COPIED_NAMES_MAX:
            self._sets_of(call.kind)[0].add(call.access)
        else:
            self._sets_of(call.kind).append(call.keys)

    def delays(self, call: QueuedCall) -> bool:
        """Return whether a call must wait for one of these."""
        kinds = WAITS_FOR[call.kind]
        return any(each.excludes(call.access) for kind, sets in self._sets.items() if kind in kinds for each in sets)

    def is_delayed_by(self, call: QueuedCall) -> bool:
        """Return whether one of these would have to wait for a call."""
        waiting = [sets for kind, sets in self._sets.items() if call.kind in WAITS_FOR[kind]]
        return any(each.excludes(call.access) for sets in waiting for each in sets)

    def _sets_of(self, kind: CallKind) -> list[AccessSet]:
        return self._sets.get(kind) or self._sets.setdefault(kind, [AccessSet()])
