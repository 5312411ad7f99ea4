"""Keeps the log for members that fetch a snapshot, until they have caught up. Otherwise each would need the next one.

The log is kept on disk and in memory, so its size is bounded. Near that bound, writes are slowed down so that the rest
lasts until the member is expected to be done. Small and large commands have separate limits, so that one large command
delays no small one.

Writes are slowed down only while the member advances. One that stands still, or begins again and gets no further than
before, slows nobody. The log is no longer kept for a member that lacks too much or has long made no progress, or when
the leader's disk is full. That member then needs another snapshot. The next checkpoint deletes the released entries.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import inf
from typing import Final

from twisted.logger import Logger

from twisted_kv.consensus.types import PeerStatus
from twisted_kv.constants import KIB, MIB
from twisted_kv.errors import Overloaded
from twisted_kv.replica.member_parts import MemberParts

_log: Final = Logger("twisted_kv.replica.catch_up.CatchUp")

# A member's lag, in multiples of its budget. Throttling starts at SLOWED_FROM, and aims to keep the lag below
# KEPT_TIMES. The lowest rate, or one large command, can exceed that; the log is released at GIVEN_UP_FROM.
SLOWED_FROM: Final = 2
KEPT_TIMES: Final = 4
GIVEN_UP_FROM: Final = 5
SLOWED_UNTIL: Final = 1 / 16
"""Throttling ends here at the latest, because a distant member may never reach the latest checkpoint of a tiny log."""
LATE_SECONDS: Final = 10.0
LATE_BUDGET_BYTES_MIN: Final = MIB
"""A member's budget is ``log_bytes_max``. If that is tiny, even throttled writes outrun every snapshot, so a member
that has not caught up after LATE_SECONDS gets at least this budget."""

ADVANCING_SECONDS: Final = 5.0
"""Writes are slowed down for so long after the last progress of a member."""
STALLED_SECONDS: Final = 30.0
"""Nothing is kept for a member without progress for so long."""
INSTALLED_BYTES_PER_SECOND: Final = 5 * MIB
"""A member is silent while it installs its snapshot, which may be as slow as this."""
BYTES_PER_SECOND_MIN: Final = 32 * KIB
"""Of small and of large commands: no minority may stop the group."""
SMALL_BYTES: Final = 4 * KIB
BURST_SECONDS: Final = 0.2
RETRY_SECONDS_MAX: Final = 0.5


@dataclass(frozen=True)
class SentChunk:
    """A chunk of the snapshot with this number and index.

    Attributes:
        node: the receiver; 0: it is too old to say, and so may be any member that lacks the snapshot.
        share: of the snapshot that is sent, 1 at its end.
    """

    node: int
    snapshot: int
    index: int
    size: int
    share: float


@dataclass
class _CatchingUp:
    """The latest transfer to one member. The entries after ``index`` are kept for it.

    Attributes:
        best_share: the largest one that any transfer to this member has reached.
        advanced_at: when it has last got beyond that, or further in the log; during the installation, its latest end.
        ends_at: unless the member asks for more, or gets further in the log.
        expected_at: when it will probably have installed the snapshot.
        receivers: the members whose progress in the log counts; none until the last chunk is sent.
    """

    snapshot: int
    index: int
    began_at: float
    best_share: float = 0.0
    advanced_at: float = -inf
    ends_at: float = 0.0
    expected_at: float = 0.0
    sent_bytes: int = 0
    receivers: Sequence[int] = ()
    slows_writes: bool = False


class CatchUp:
    """The members that catch up from the snapshots and the log of one replica.

    Args:
        peers: returns the other members; none unless this one leads.

    Attributes:
        applied_bytes: of all entries since the start; the owner counts them.
    """

    def __init__(self, parts: MemberParts, peers: Callable[[], Sequence[PeerStatus]]) -> None:
        self.applied_bytes = 0
        self._log_bytes_max = parts.log_bytes_max
        self._log_fields = parts.log_fields
        self._clock = parts.clock
        self._peers = peers
        # (index, applied_bytes) of the checkpoints, from the one at which the log begins.
        self._checkpoints = [(0, 0)]
        self._transfers: dict[int, _CatchingUp] = {}
        # Node → the start of its first transfer since it last reached the latest checkpoint.
        self._behind_since: dict[int, float] = {}
        # For small and for large commands: when the accepted ones have used up their time.
        self._free_at = [0.0, 0.0]

    def on_checkpoint(self, index: int) -> None:
        """A checkpoint contains all that is applied now."""
        self._checkpoints.append((index, self.applied_bytes))

    def on_compacted(self, index: int) -> None:
        """The log begins after this checkpoint."""
        del self._checkpoints[: self._checkpoint_before(index)]

    def on_sent(self, chunk: SentChunk) -> None:
        """Keep the log after a snapshot that is making progress, if it is still there."""
        if self._log_bytes_max < 0 or chunk.index < self._checkpoints[0][0]:
            return
        now = self._clock.seconds()
        self._behind_since.setdefault(chunk.node, now)
        transfer = self._transfers.get(chunk.node) or _CatchingUp(chunk.snapshot, chunk.index, now)
        if transfer.snapshot != chunk.snapshot:
            transfer = _CatchingUp(chunk.snapshot, chunk.index, now, transfer.best_share)
        self._transfers[chunk.node] = transfer
        transfer.sent_bytes += chunk.size
        transfer.ends_at = now + STALLED_SECONDS
        if chunk.share:  # the installation is assumed to take as long as the transfer
            transfer.expected_at = transfer.began_at + 2 * (now - transfer.began_at) / chunk.share
        if chunk.share == 1:
            now += transfer.sent_bytes / INSTALLED_BYTES_PER_SECOND
            transfer.ends_at = now + STALLED_SECONDS
            transfer.receivers = [chunk.node] if chunk.node else _lacking(self._peers(), transfer.index)
        if chunk.share > transfer.best_share:
            transfer.best_share, transfer.advanced_at = chunk.share, now

    def give_up(self) -> None:
        """Keep nothing for those who catch up now."""
        self._transfers.clear()
        self._behind_since.clear()

    def needed_after(self) -> float:
        """Return the index after which the log must be kept; infinity if nobody needs it."""
        self._update(self._peers() if self._transfers or self._behind_since else ())
        return min([transfer.index for transfer in self._transfers.values()], default=inf)

    def throttle_write(self, size: int) -> None:
        """Count a command of this size; raise Overloaded if it must not be appended now."""
        if not self._transfers:
            return
        now, peers, is_large = self._clock.seconds(), self._peers(), size > SMALL_BYTES
        self._update(peers)
        rate = min([self._rate(node, peers, now) for node in self._transfers], default=inf)
        wait = self._free_at[is_large] - now
        if rate < inf and wait > BURST_SECONDS:
            raise Overloaded("writes are slowed down until a member has caught up", min(wait, RETRY_SECONDS_MAX))
        self._free_at[is_large] = now + (max(0.0, wait) + size / rate if rate < inf else 0.0)

    def _rate(self, node: int, peers: Sequence[PeerStatus], now: float) -> float:
        """Return the bytes per second that small commands may have, and large ones as well."""
        transfer, budget = self._transfers[node], self._budget(node, now)
        lacking = self._bytes_after(transfer.index)
        if lacking < SLOWED_UNTIL * budget:
            transfer.slows_writes = False
        is_silent = not transfer.receivers and not _lacking(peers, transfer.index)
        is_stalled = is_silent or now > transfer.advanced_at + ADVANCING_SECONDS
        if is_stalled or not (transfer.slows_writes or lacking > SLOWED_FROM * budget):
            return inf
        if not transfer.slows_writes:
            transfer.slows_writes = True
            _log.warn(
                "Writes are slowed down for a member that lacks {size} bytes of the log",
                event="writes_slowed",
                size=lacking,
                **self._log_fields,
            )
        # The longer it takes beyond the expected time, the slower the writes, until the member is faster than they are.
        seconds = max(transfer.expected_at - now, (now - transfer.began_at) / 2, 1.0)
        return max(BYTES_PER_SECOND_MIN, (KEPT_TIMES * budget - lacking) / seconds / 2)

    def _update(self, peers: Sequence[PeerStatus]) -> None:
        """Follow the receivers through the log, and forget those that have caught up, or will not."""
        now, latest = self._clock.seconds(), self._checkpoints[-1][0]
        if self._behind_since:
            behind = {abs(peer.node) for peer in peers if peer.matched < latest}
            self._behind_since = {node: since for node, since in self._behind_since.items() if node in behind}
        for node, transfer in [*self._transfers.items()]:
            matched = min([peer.matched for peer in peers if abs(peer.node) in transfer.receivers], default=-1)
            if matched > transfer.index:
                transfer.index, transfer.advanced_at, transfer.ends_at = matched, now, now + STALLED_SECONDS
            is_too_far = self._bytes_after(transfer.index) > GIVEN_UP_FROM * self._budget(node, now)
            if matched >= max(transfer.index, latest) or is_too_far or now > transfer.ends_at:
                del self._transfers[node]

    def _budget(self, node: int, now: float) -> int:
        """Return the unit, in bytes, of the limits on this member's lag."""
        is_late = now > self._behind_since.get(node, inf) + LATE_SECONDS
        return max(self._log_bytes_max, LATE_BUDGET_BYTES_MIN if is_late else 0)

    def _bytes_after(self, index: int) -> int:
        return self.applied_bytes - self._checkpoints[self._checkpoint_before(index)][1]

    def _checkpoint_before(self, index: int) -> int:
        return max(0, bisect_right(self._checkpoints, (index, inf)) - 1)


def _lacking(peers: Sequence[PeerStatus], index: int) -> list[int]:
    """Return the members that answer, and lack this index."""
    return [abs(peer.node) for peer in peers if peer.active and peer.matched < index]
