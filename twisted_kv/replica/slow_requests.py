"""Keeps the recent slow calls of a member, each with its user, its key and the cause of its longest wait."""

from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass, field
from heapq import nlargest
from operator import attrgetter
from typing import Any, Final, Literal

SLOW_SECONDS: Final = 0.1
"""Ten times the longest that a put takes in a healthy cluster."""
KEPT_MAX: Final = 50
KEPT_PER_SECOND: Final = 3
"""Only the slowest calls of each second are kept, so that a flood of fairly slow ones does not displace them."""
SHARDS_SHOWN_MAX: Final = 8

Cause = Literal["commit", "read", "lock", "group", "conflict", "overload", "move", "election"]

_SECONDS: Final = attrgetter("seconds")


@dataclass(slots=True, eq=False)
class TimedCall:
    """The timing of one call across all the attempts that this member saw, or of a batch of single-attempt calls.

    Attributes:
        id: the caller and the call's identity (request_contents); None for a batch.
        ended: when its latest attempt was answered.
        cause: what the call has been waiting for since ``ended``.
        waits: the seconds that it has waited for each cause.
        vote: the group for which its coordinator waited longest, and the key that was locked there.
        retry_id: replaces ``id`` if the transaction is aborted, since its retry has a new sequence number.
        is_unfinished: whether its final outcome is unknown to this member.
    """

    id: Hashable
    kind: str
    user: str
    began: float
    ended: float
    cause: Cause
    key: str | None = None
    shards: Sequence[int] = ()
    operations: int = 1
    is_transaction: bool = False
    waits: dict[Cause, float] = field(default_factory=dict)
    vote: tuple[int, str | None] | None = None
    retry_id: Hashable = None
    error: str | None = None
    is_unfinished: bool = False

    @property
    def seconds(self) -> float:
        return self.ended - self.began

    def wait_until(self, now: float) -> None:
        """Attribute the time since ``ended`` to the current cause."""
        if now > self.ended:
            self.waits[self.cause] = self.waits.get(self.cause, 0.0) + now - self.ended
            self.ended = now

    def to_plain(self, clock_offset: float) -> dict[str, Any]:
        """Return the entry for a report. ``clock_offset`` converts the member's time to Unix time."""
        cause = max(self.waits, key=self.waits.__getitem__, default=self.cause)
        gid, locked_key = self.vote if self.vote and cause == "group" else (None, None)
        return {
            "at": round(self.ended + clock_offset, 2),
            "kind": self.kind,
            "transaction": self.is_transaction,
            "operations": self.operations,
            "shards": [*self.shards],
            "ms": round(self.seconds * 1000, 1),
            "failed": self.error is not None,
            "error": self.error,
            "unfinished": self.is_unfinished,
            "waited_for": "lock" if locked_key else cause,
            "waited_for_gid": gid,
            "user": self.user,
            "key": locked_key or self.key,
        }


class SlowRequests:
    """The last KEPT_MAX slow calls."""

    def __init__(self) -> None:
        self._kept: list[TimedCall] = []

    def accepts(self, seconds: float, ended: float) -> bool:
        """Return whether a call of this duration would be kept."""
        if seconds < SLOW_SECONDS:
            return False
        same_second = self._in_second(ended)
        return len(same_second) < KEPT_PER_SECOND or seconds > min(map(_SECONDS, same_second))

    def add(self, call: TimedCall) -> None:
        """Keep a call if it is slow enough, merging it with any entry that was added for its cross-group vote."""
        if call.seconds < SLOW_SECONDS:
            return
        if call.id is not None and (earlier := self.find(call.id)) is not None and earlier.vote is not None:
            call.vote, call.began = earlier.vote, min(call.began, earlier.began)
            call.waits["group"] = max(call.waits.get("group", 0.0), earlier.seconds)
            self._kept.remove(earlier)
        self._kept.append(call)
        if len(same_second := self._in_second(call.ended)) > KEPT_PER_SECOND:
            self._kept.remove(min(same_second, key=_SECONDS))
        del self._kept[:-KEPT_MAX]

    def find(self, id_: Hashable) -> TimedCall | None:
        """Return the kept call with this id."""
        return next((call for call in self._kept if call.id == id_), None)

    def recent(self, waiting: Iterable[TimedCall]) -> list[TimedCall]:
        """Return the kept calls and the slowest waiting calls, oldest first."""
        slowest = [call for call in nlargest(KEPT_PER_SECOND, waiting, key=_SECONDS) if call.seconds >= SLOW_SECONDS]
        return sorted(self._kept + slowest, key=attrgetter("ended"))

    def _in_second(self, at: float) -> list[TimedCall]:
        start, end = at // 1, at // 1 + 1
        return [call for call in self._kept if start <= call.ended < end]
