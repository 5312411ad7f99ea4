"""The order in which a leader starts waiting requests (docs/internals/design.md, "Request scheduling").

The user that has used the least goes first, and among its callers, again the one that has used the least. So nobody
gains by sending more requests or opening more connections. Of two that have used as much, the one that was served
longer ago goes first. If requests have no cost, they therefore alternate.

Source: hierarchical start-time fair queueing (Goyal, Vin and Cheng, 1996).
"""

from bisect import bisect_left, insort
from collections.abc import Iterator
from itertools import count
from typing import Any, Final

_Entry = tuple[float, int, Any]
"""A share's virtual time or a request's arrival time, a unique number, and the share or request."""
_numbers: Final = count(1)
"""Unique across orders, because a connection can outlive a member and its queues."""


class Share:
    """One caller's or one user's usage of one resource.

    Attributes:
        user: the share of a caller's user. It is None for a user, and for a caller if users are not distinguished.
        used_until: the virtual time at which its last request ends.
        number: breaks ties. It is drawn when its first request arrives, and again whenever one starts.
        has_position: whether it has a position in the order. It keeps the position until one of its requests starts.
        now: a user's own virtual time, which is what a caller would have used if it had always been waiting.
        small_bytes: the size of its requests that are in progress without having waited (replica/log/fair_queue).
    """

    __slots__ = ("has_position", "now", "number", "small_bytes", "used_until", "user")

    def __init__(self, user: Share | None = None) -> None:
        self.user = user
        self.used_until = self.number = self.now = self.small_bytes = 0
        self.has_position = False


class FairOrder[T]:
    """The requests that wait for one resource. Iteration yields the first one first, and must not span a change.

    >>> order, many, few = FairOrder(), Share(), Share()
    >>> for share, request in [(many, "a1"), (many, "a2"), (many, "a3"), (few, "b1")]:
    ...     order.add(share, request)
    >>> order.take("a1")
    >>> [*order]
    ['b1', 'a2', 'a3']
    """

    def __init__(self) -> None:
        # A tree of the users, their callers and the callers' requests. It has only the shares that are waiting.
        self._root = Share()
        self._children: dict[Share, list[_Entry]] = {}
        self._entries: dict[object, tuple[Share, _Entry]] = {}

    def __bool__(self) -> bool:
        return bool(self._entries)

    def __contains__(self, request: T) -> bool:
        return request in self._entries

    def __iter__(self) -> Iterator[T]:
        return self._walk(self._root)

    def add(self, share: Share, request: T, since: float = 0.0) -> None:
        """Add a caller's request. Its requests are ordered by ``since``, and then by arrival."""
        self._insert(share, (since, next(_numbers), request))

    def first(self) -> T:
        """Return the request that is next. There must be one."""
        return next(iter(self))

    def discard(self, request: object) -> None:
        """Remove a request that will not start, if it is waiting. Its caller keeps its position."""
        if request not in self._entries:
            return
        parent, entry = self._entries.pop(request)
        siblings = self._children[parent]
        del siblings[bisect_left(siblings, entry)]
        if not siblings:
            del self._children[parent]
            self.discard(parent)

    def take(self, request: T, cost: int = 0) -> None:
        """Remove a request that starts now, and charge its caller."""
        share, _ = self._entries[request]
        self.discard(request)
        self.charge(share, cost)

    def charge(self, share: Share, cost: int) -> None:
        """Charge a caller and its user for a request that starts now."""
        parent = share.user or self._root
        begins_at = share.used_until if share.has_position else max(share.used_until, parent.now)
        parent.now = max(parent.now, begins_at)
        share.used_until, share.number, share.has_position = begins_at + cost, next(_numbers), False
        if share in self._entries:
            self.discard(share)
            self._line_up(share)
        if share.user is not None:
            self.charge(share.user, cost)

    def _line_up(self, share: Share) -> None:
        parent = share.user or self._root
        if not share.has_position:  # an idle share accumulates no credit
            share.used_until, share.has_position = max(share.used_until, parent.now), True
        share.number = share.number or next(_numbers)
        self._insert(parent, (share.used_until, share.number, share))

    def _insert(self, parent: Share, entry: _Entry) -> None:
        if parent not in self._children:
            self._children[parent] = []
            if parent is not self._root:
                self._line_up(parent)
        insort(self._children[parent], entry)
        self._entries[entry[2]] = parent, entry

    def _walk(self, parent: Share) -> Iterator[T]:
        for _, _, child in self._children.get(parent, ()):
            if isinstance(child, Share):
                yield from self._walk(child)
            else:
                yield child
