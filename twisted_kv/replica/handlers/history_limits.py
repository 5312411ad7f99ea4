"""Limits the histories of one member's shards by age and by size (state_machine/keys/history).

Each member does this using its own clock and options, without a log entry. After a restart, the age of the stored
changes is counted from the restart. The size is also checked after each MiB of new changes, because one command can
record any amount.

Three things do not count toward the size limit: each history's *common* part, which is the most recent changes that all
members keep; the largest revision of the last second; and the old values of the few ranges that etcd clients are
reading.
"""

from collections import deque
from collections.abc import Callable, Collection, Mapping
from typing import Final, NamedTuple

from twisted.internet.interfaces import IReactorTime

from twisted_kv.common.constants import HISTORY_BYTES_DEFAULT, HISTORY_SECONDS_DEFAULT, MIB
from twisted_kv.common.scheduling.tasks import Timer
from twisted_kv.state_machine.keys.history import History
from twisted_kv.state_machine.slices import Work

CHECK_SECONDS: Final = 0.5
CHECK_BYTES: Final = MIB
COMMON_BYTES_MAX: Final = 8 * MIB
"""The limit on the total size of the common parts of all histories."""
AGED_PER_CHECK: Final = 20_000
"""The number of revisions dropped per check.

After a restart, they all expire at the same time, and dropping them in one job would delay writes.
"""


class HistoryLimits(NamedTuple):
    """How much history a member keeps in addition to the most recent changes, which all members keep.

    Attributes:
        seconds: how long changes are kept.
        bytes_max: the maximum total size of those changes for all shards.
    """

    seconds: float = HISTORY_SECONDS_DEFAULT
    bytes_max: int = HISTORY_BYTES_DEFAULT


DEFAULT_LIMITS: Final = HistoryLimits()


class HistoryTrimmer:
    """Drops the history that exceeds the limits.

    Args:
        histories: returns the histories of the served shards, by shard.
        run: runs work while no entry is being applied and no watch is being read.
    """

    def __init__(
        self,
        histories: Callable[[], Mapping[int, History]],
        run: Callable[[Work[None]], object],
        clock: IReactorTime,
        limits: HistoryLimits,
    ) -> None:
        self._histories = histories
        self._run = run
        self._clock = clock
        self._limits = limits
        # Samples of a time and each shard's revision at that time, oldest first.
        self._samples: deque[tuple[float, dict[int, int]]] = deque()
        self._too_old: dict[int, int] = {}
        self._timer = Timer(clock)
        self._recorded_bytes = self._checked_bytes = 0
        # The size of the largest revision since the last check, and between the last two.
        self._largest = self._largest_before = 0

    def on_growth(self, history: History, size: int) -> Work[None] | None:
        """Record the size of a new revision. Return the work that frees space for it, if any."""
        history.grown_at = self._recorded_bytes = self._recorded_bytes + size
        self._largest = max(self._largest, size)
        if self._recorded_bytes >= self._checked_bytes + CHECK_BYTES:
            self._checked_bytes = self._recorded_bytes
            # Keep one revision of any size briefly, so that its readers can start.
            room = max(self._limits.bytes_max, COMMON_BYTES_MAX) + max(self._largest, self._largest_before)
            return _reduce(self._histories(), room, {})
        return None

    def check_soon(self) -> None:
        """Schedule a check. Call this whenever the state has changed."""
        if not self._timer.is_running:
            self._timer.start(CHECK_SECONDS, self._run, self._check())

    def stop(self) -> None:
        """Stop checking."""
        self._timer.stop()

    def _check(self) -> Work[None]:
        now, histories = self._clock.seconds(), self._histories()
        # Keep changes made since the last check until the next one, so that their readers can start.
        checked = self._samples[-1][1] if self._samples else {}
        while self._samples and self._samples[0][0] + self._limits.seconds <= now:
            self._too_old = self._samples.popleft()[1]
        if histories:
            self._samples.append((now, {shard: history.last for shard, history in histories.items()}))
        self._largest, self._largest_before = 0, self._largest
        left = AGED_PER_CHECK
        for shard, history in histories.items():
            left -= yield from history.drop_up_to(self._too_old.get(shard, 0), left)
        yield from _reduce(histories, self._limits.bytes_max, {shard: checked.get(shard, 0) for shard in histories})
        for history in histories.values():
            if history.forget_idle_ranges() or history.extra_bytes:
                self.check_soon()


def _reduce(histories: Mapping[int, History], extra_bytes: int, last: Mapping[int, int]) -> Work[None]:
    """Shorten each history's common part to its share of COMMON_BYTES_MAX, and the rest to ``extra_bytes`` in total.

    Only histories that exceed their share lose changes, starting with the least recently changed.

    Args:
        last: the last revision that may be dropped, by shard.
    """
    for history in histories.values():
        history.limit_common_part(COMMON_BYTES_MAX // len(histories))
    sizes = [history.extra_bytes for history in histories.values()]
    share, excess = _share(sizes, extra_bytes), sum(sizes) - extra_bytes
    for shard, history in sorted(histories.items(), key=lambda item: item[1].grown_at):
        if excess <= 0:
            return
        before = history.extra_bytes
        yield from history.reduce_to(max(share, before - excess), last.get(shard, history.last))
        excess -= before - history.extra_bytes


def _share(sizes: Collection[int], total: int) -> int:
    """Return the size to which the largest items must be reduced so that all fit in ``total``.

    >>> _share([10, 500, 900], 1000)
    495
    """
    for index, size in enumerate(sorted(sizes)):
        if size * (len(sizes) - index) > total:
            return total // (len(sizes) - index)
        total -= size
    return max(sizes, default=0)
