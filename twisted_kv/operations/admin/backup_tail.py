"""Brings the snapshots of a backup forward to one stamp, so that no write lacks its cause (docs/internals/archive.md).

The groups take their snapshots at different moments. The journals are therefore read from before the first snapshot
until after the last, and the last change of each key replaces what its snapshot has.
"""

from collections.abc import Awaitable, Callable
from random import Random
from typing import Any, Final, NamedTuple

from twisted.internet.task import deferLater

from twisted_kv.operations.admin.change_feed import ChangeFeed, KeyChange
from twisted_kv.operations.admin.restore_marks import is_mark
from twisted_kv.state_machine.journal_commands import BRIEF_READER

ROUND_SECONDS: Final = 1.0
PAUSE_SECONDS: Final = 0.02


class Tail(NamedTuple):
    """The changes that were made while a backup took its snapshots.

    Attributes:
        stamp: the stamp up to which the backup has all changes, and no later one.
        lines: the archives that have all later changes (operations/archive/segments).
        changes: the last change of each key, by shard.
    """

    stamp: int
    lines: list[str]
    changes: dict[int, dict[str, KeyChange]]


class TailReader:
    """Reads the tail of one set of snapshots. Call ``begin`` before taking them, and ``close`` in any case."""

    def __init__(self, feed: ChangeFeed, clock: Any, random: Random) -> None:
        self._feed = feed
        self._clock = clock
        self._name = f"{BRIEF_READER}{random.getrandbits(64):016x}"
        self._opened_at: int | None = None

    @property
    def is_refused(self) -> bool:
        """Whether a group is too old to keep journals."""
        return self._feed.is_refused

    async def begin(self, seconds: float) -> None:
        """Try for this long to make all shards record their changes."""
        feed, deadline = self._feed, self._clock.seconds() + seconds
        # No group may get a stamp while another one is too old to pass it on.
        if await self._repeat(feed.poll, lambda: feed.readers is not None, deadline):
            feed.reader = self._name
            if await self._repeat(lambda left: feed.poll(left, feed.stamp, opens=True), lambda: feed.is_open, deadline):
                self._opened_at = feed.stored

    async def end(self, stamp: int, seconds: float) -> Tail | None:
        """Return the tail, or None if some shard has not recorded or reported its changes.

        It is also None if a restore has begun meanwhile, since a backup looks for the marks only in its snapshots.

        Args:
            stamp: the highest stamp that any group had after its snapshot.
        """
        feed, deadline = self._feed, self._clock.seconds() + seconds
        if self._opened_at is None:
            return None
        is_sealed = await self._repeat(lambda left: feed.poll(left, stamp + 1), lambda: feed.sealed >= stamp, deadline)
        if not is_sealed or feed.stored != self._opened_at:
            return None
        changes: dict[int, dict[str, KeyChange]] = {}
        for change in feed.take(stamp).changes:
            if change.new is not None and is_mark(change.key):
                return None
            changes.setdefault(change.shard, {})[change.key] = change
        return Tail(stamp, sorted([name for name in feed.readers or () if not name.startswith(BRIEF_READER)]), changes)

    async def close(self) -> None:
        """Make the shards stop recording."""
        if self._feed.reader:
            await self._feed.close(self._name)
        self._feed.stop()

    async def _repeat(
        self, poll: Callable[[float], Awaitable[None]], is_done: Callable[[], bool], deadline: float
    ) -> bool:
        while not (self._feed.is_lost or self.is_refused) and (left := deadline - self._clock.seconds()) > 0:
            await poll(min(left, ROUND_SECONDS))
            if is_done():
                return not self._feed.is_lost
            await deferLater(self._clock, PAUSE_SECONDS)
        return False
