"""Copies a cluster's changes from its journals to a folder of backups (docs/internals/archive.md).

The archiver stores nothing else. The groups keep each change until it is in a segment, so another archiver can continue
on any host, and a slow destination delays no write.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from math import floor
from operator import attrgetter
from random import Random
from typing import Any, Final, NamedTuple

from twisted.internet.task import deferLater

from twisted_kv.common.constants import MIB
from twisted_kv.common.scheduling.tasks import RunningTasks
from twisted_kv.errors import Unavailable
from twisted_kv.operations.admin.backup_folders import try_folder
from twisted_kv.operations.admin.backup_targets import STORAGE_ERRORS, Target
from twisted_kv.operations.admin.change_feed import ChangeFeed, KeyChange, SealedChanges
from twisted_kv.operations.archive.segments import Line, SegmentName, encode_segment, find_lines, line_name
from twisted_kv.operations.cluster_status.number_ranges import format_ranges
from twisted_kv.state_machine.feature_level import JOURNAL_LEVEL

LEAD_SECONDS: Final = 0.05
"""A stamp ends this long before a whole second, so that a restore to that second includes it."""
CLOCK_STEP_SECONDS: Final = 60.0
"""If the clock is set back by more than this, a new line begins, since the times in a line never decrease."""
_CHANGE_BYTES: Final = 64

RunBlocking = Callable[[Callable[[], Any]], Awaitable[Any]]


@dataclass(frozen=True)
class ArchiverSettings:
    """The limits of an archiver.

    Attributes:
        stamp_seconds: the time between two stamps, and so between two restorable states.
        segment_seconds, idle_seconds: the time between two segments, and the same if nothing has changed.
        segment_bytes: a segment ends with the stamp that reaches this size before compression.
        waiting_bytes_max: while this much waits for the destination, further changes stay in the groups.
        late_seconds: shards that have kept a stamp open for this long are reported.
        busy_changes: this many changes are stored without delay, so that fewer end up in the groups' checkpoints.
    """

    stamp_seconds: float = 1.0
    segment_seconds: float = 3.0
    idle_seconds: float = 10.0
    segment_bytes: int = 8 * MIB
    waiting_bytes_max: int = 32 * MIB
    late_seconds: float = 10.0
    busy_changes: int = 2000


class ArchiveState(NamedTuple):
    """What an archiver reports after each round.

    Attributes:
        line: the line that it writes, or "" while it has none. A full backup must follow each new line.
        until: the Unix time up to which that line is stored, or None before its first segment.
        problem: why changes are not being stored, or "".
        gaps: how many lines it has had to begin because an earlier one could not be continued.
        is_refused: whether the problem is that a group is too old to keep changes.
        is_lost: whether the groups have dropped changes of the line, and no new one has begun yet.
        outages: how often the storage has worked again after a failure.
    """

    line: str = ""
    until: float | None = None
    problem: str = ""
    gaps: int = 0
    is_refused: bool = False
    is_lost: bool = False
    outages: int = 0


class _WaitingSegment(NamedTuple):
    """A segment that waits for the destination. ``frees`` is set in the last one of its changes."""

    name: SegmentName
    content: bytes
    frees: SealedChanges | None


class Archiver:
    """The archiver of one cluster and one folder.

    Args:
        make_feed: returns a new feed of the cluster.
        wall: returns the Unix time, as it does for the feeds.
        run_blocking: runs a function that uses the folder, usually in a thread.
        on_state: called after each round.
    """

    def __init__(
        self,
        make_feed: Callable[[], ChangeFeed],
        folder: Target,
        clock: Any,
        random: Random,
        wall: Callable[[], float],
        run_blocking: RunBlocking,
        on_state: Callable[[ArchiveState], object] = lambda _: None,
        settings: ArchiverSettings = ArchiverSettings(),
    ) -> None:
        self._make_feed = make_feed
        self._folder = folder
        self._clock = clock
        self._random = random
        self._wall = wall
        self._run_blocking = run_blocking
        self._on_state = on_state
        self._settings = settings
        self._feed = make_feed()
        self._uploads: deque[_WaitingSegment] = deque()
        self._uploading = RunningTasks()
        self._storage_problem = ""
        self._resumed_from = 0.0  # no change that the line lacked when this archiver continued it is older
        self.state = ArchiveState()

    async def run(self) -> None:
        """Archive until this is canceled. The groups keep later changes for the next archiver."""
        while True:
            try:
                await self._follow(*await self._find_line())
            finally:
                self._feed.stop()
                self._uploading.cancel()
                self._uploads.clear()
            self._feed = self._make_feed()

    # ── lines ──────────────────────────────────────────────────────────────────────────────────────

    async def _find_line(self) -> tuple[Line, SegmentName]:
        """Return the line to continue and its newest segment. If there is none, begin one with an empty segment."""
        feed = self._feed
        await self._poll_until(lambda: feed.readers is not None)
        lines = [
            line for line in await self._use_folder(lambda: find_lines(self._folder)) if line.belongs_to(feed.cluster)
        ]
        for line in reversed(lines):
            if line.name in (feed.readers or ()):
                feed.reader = line.name
                await self._poll_until(lambda: feed.is_open or line.name not in (feed.readers or ()))  # noqa: B023
                # The folder is read last, since another archiver stores a segment before it acknowledges it.
                newest: SegmentName | None = await self._use_folder(line.newest)
                is_whole = feed.is_open and newest is not None and newest.last >= feed.stored
                if is_whole and newest is not None and newest.until < self._wall() + CLOCK_STEP_SECONDS:
                    return line, newest
                break
        for name in sorted({self.state.line, *[line.name for line in lines]} & feed.any_readers):
            await feed.close(name)
        return await self._begin_line(is_gap=bool(lines or self.state.line))

    async def _begin_line(self, is_gap: bool) -> tuple[Line, SegmentName]:
        self._feed.stop()
        # The groups would keep changes for a line that no later archiver can find.
        await self._use_folder(partial(try_folder, self._folder))
        feed = self._feed = self._make_feed()
        await self._poll_until(lambda: feed.readers is not None)  # no group may get a stamp while another is too old
        line = Line(self._folder, line_name(feed.cluster, self._wall(), self._random.getrandbits(32)))
        self.state = ArchiveState(gaps=self.state.gaps + is_gap)
        feed.reader = line.name
        await self._poll_until(lambda: feed.is_open, opens=True)
        # The line lacks the earlier changes of its first stamp, so it covers only the time after that stamp.
        stamp = feed.stored
        await self._poll_until(lambda: feed.sealed >= stamp or feed.is_lost, stamp + 1)
        now = round(self._wall(), 3)
        first = SegmentName(stamp, stamp, now, now)
        await self._use_folder(lambda: line.add(first, encode_segment(line.name, first, (), [])))
        return line, first

    async def _poll_until(self, is_done: Callable[[], bool], stamp: int | None = None, opens: bool = False) -> None:
        feed = self._feed
        while True:
            await feed.poll(self._settings.stamp_seconds, feed.stamp if opens else stamp, opens, stamp is not None)
            if is_done():
                return
            if feed.is_refused and feed.readers is None:
                self._report(f"a group is below feature level {JOURNAL_LEVEL}, until all servers are upgraded", True)
            else:
                self._report(feed.failure or "not every shard is being served")
            await deferLater(self._clock, self._settings.stamp_seconds)

    async def _use_folder(self, work: Callable[[], Any]) -> Any:
        """Run a function until the storage lets it succeed."""
        while True:
            try:
                result = await self._run_blocking(work)
            except STORAGE_ERRORS as error:
                reason = error.strerror if isinstance(error, OSError) else None
                self._storage_problem = f"{self._folder.location}: {reason}" if reason else str(error)
                self._report("")
                await deferLater(self._clock, self._settings.segment_seconds)
            else:
                if self._storage_problem:
                    self.state = self.state._replace(outages=self.state.outages + 1)
                self._storage_problem = ""
                return result

    def _report(self, problem: str, is_refused: bool = False) -> None:
        self.state = self.state._replace(problem=self._storage_problem or problem, is_refused=is_refused)
        self._on_state(self.state)

    # ── segments ───────────────────────────────────────────────────────────────────────────────────

    async def _follow(self, line: Line, newest: SegmentName) -> None:
        """Continue a line. Return when it has a gap, when another archiver is ahead, or when the clock is set back."""
        feed, settings = self._feed, self._settings
        self.state = ArchiveState(line.name, newest.until, gaps=self.state.gaps, outages=self.state.outages)
        if newest.after < newest.last:  # a shard that has not sealed this stamp was rolled back, and ends the line
            feed.acknowledge(SealedChanges(newest.last, [], {}, ()))
        # The time at which each open stamp has begun. All changes before then have lower stamps.
        began: dict[int, float] = {}
        sealed_until, sealed_at = newest.until, self._clock.seconds()
        self._resumed_from, cut_at = newest.since, sealed_at
        while not feed.is_lost and feed.stored <= newest.last and newest.until < self._wall() + CLOCK_STEP_SECONDS:
            stamp = max(feed.stamp, *began, newest.last) + 1
            began[stamp] = self._wall()
            has_room = sum([len(each.content) for each in self._uploads]) < settings.waiting_bytes_max
            await feed.poll(settings.stamp_seconds - 2 * LEAD_SECONDS * settings.stamp_seconds, stamp, reads=has_room)
            if feed.is_lost or feed.stored > newest.last:
                break
            for each in [each for each in began if each <= feed.sealed + 1]:
                sealed_until, sealed_at = max(sealed_until, began.pop(each)), self._clock.seconds()
            # After the clock is set back, only the steady one shows that a segment is due.
            seconds = max(sealed_until - newest.until, sealed_at - cut_at - settings.stamp_seconds)
            if feed.sealed > newest.last and self._is_due(seconds):
                newest, cut_at = self._cut_segments(line, newest, feed.take(feed.sealed), sealed_until), sealed_at
            is_late = self._clock.seconds() - sealed_at > settings.late_seconds
            self._report(
                feed.failure or f"shards {format_ranges(feed.late_shards())} are moving or locked" if is_late else ""
            )
            await deferLater(self._clock, self._seconds_to_next_stamp())
        self.state = self.state._replace(is_lost=feed.is_lost)
        while feed.is_lost and self._uploads:  # the line ends here, and these are its last states
            await deferLater(self._clock, settings.stamp_seconds)

    def _is_due(self, seconds: float) -> bool:
        settings, count = self._settings, self._feed.change_count
        if count >= settings.busy_changes and not self._uploads:
            return True
        due = settings.segment_seconds if count else settings.idle_seconds
        return seconds > due - settings.stamp_seconds / 2 and (count > 0 or not self._uploads)

    def _seconds_to_next_stamp(self) -> float:
        step = self._settings.stamp_seconds
        now = self._wall() / step + LEAD_SECONDS
        return (floor(now + LEAD_SECONDS) + 1 - now) * step

    def _cut_segments(self, line: Line, previous: SegmentName, sealed: SealedChanges, until: float) -> SegmentName:
        """Queue the segments of these changes, and return the name of the last."""
        parts = [*self._divide([change for change in sealed.changes if change.stamp > previous.last])] or [[]]
        is_idle = not self._uploads
        for changes in parts:
            is_last, times = changes is parts[-1], {previous.until, *map(attrgetter("time"), changes)}
            end = round(max(*times, until if is_last else 0.0), 3)
            for change in changes:
                if change.earliest is not None:
                    change.earliest = min(change.time, max(change.earliest, self._resumed_from))
                    times.add(change.earliest)
            previous = SegmentName(previous.last, sealed.stamp if is_last else changes[-1].stamp, min(times), end)
            content = encode_segment(line.name, previous, sealed.caches, changes)
            self._uploads.append(_WaitingSegment(previous, content, sealed._replace(changes=[]) if is_last else None))
        if is_idle:
            self._uploading.start(self._upload(line))
        return previous

    def _divide(self, changes: list[KeyChange]) -> Iterator[list[KeyChange]]:
        part, size = list[KeyChange](), 0
        for _, same in groupby(changes, attrgetter("stamp")):
            some = [*same]
            part += some
            size += sum([_CHANGE_BYTES + len(each.key) + len(each.new or "") + len(each.old or "") for each in some])
            if size >= self._settings.segment_bytes:
                yield part
                part, size = [], 0
        if part:
            yield part

    async def _upload(self, line: Line) -> None:
        while self._uploads:
            await self._use_folder(partial(line.add, self._uploads[0].name, self._uploads[0].content))
            done = self._uploads.popleft()
            self.state = self.state._replace(until=done.name.until)
            if done.frees is not None:
                self._feed.acknowledge(done.frees)


async def end_lines(feed: ChangeFeed, lines: Collection[str], clock: Any, seconds: float) -> list[str]:
    """Make the groups stop keeping changes for these lines, whose archivers have stopped. Return those that were open.

    Raises:
        Unavailable: not every shard has been reached within ``seconds``. The others have stopped.
    """
    deadline, step = clock.seconds() + seconds, ArchiverSettings.stamp_seconds
    try:
        await feed.poll(step, reads=False)
        while feed.readers is None and not feed.is_refused and clock.seconds() < deadline:
            await deferLater(clock, step)
            await feed.poll(step, reads=False)
        for line in (found := sorted(feed.any_readers.intersection(lines))):
            await feed.close(line)
    finally:
        feed.stop()
    if feed.readers is None and not feed.is_refused:
        raise Unavailable(feed.failure or "not every shard is being served")
    return found
