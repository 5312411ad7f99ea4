"""Keeps the log entries that a member needs after fetching a snapshot, so that it does not need a second snapshot.

The log is kept on disk and in memory, so its size is limited, and writes are slowed down near that limit (catch_up).
The entries are released if the member falls too far behind or stops making progress, or if the leader's disk is full.
The next checkpoint then deletes them, and the member needs another snapshot.
"""

from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import inf
from typing import Final, NamedTuple

from twisted_kv.common.constants import MIB
from twisted_kv.consensus.types import PeerStatus
from twisted_kv.replica.member_parts import MemberParts

GIVEN_UP_FROM: Final = 5
"""The log is released when a member's lag exceeds this multiple of its budget."""
LATE_SECONDS: Final = 10.0
LATE_BUDGET_BYTES_MIN: Final = MIB
"""A member's budget is ``log_bytes_max``. If that is tiny, even throttled writes outrun every snapshot, so a member
that has not caught up after LATE_SECONDS gets at least this budget."""

ADVANCING_SECONDS: Final = 5.0
"""A member counts as advancing for this long after its last progress."""
STALLED_SECONDS: Final = 30.0
"""The log is released when a member has made no progress for this long."""
INSTALLED_BYTES_PER_SECOND: Final = 5 * MIB
"""The slowest expected installation of a snapshot. The member reports no progress during it."""


@dataclass(frozen=True)
class SentChunk:
    """A record of one chunk that was sent, from the snapshot with the number ``snapshot`` and the log index ``index``.

    Attributes:
        node: the receiver.
        share: the fraction of the snapshot that has been sent; 1 at its end.
    """

    node: int
    snapshot: int
    index: int
    size: int
    share: float


class TransferId(NamedTuple):
    """Identifies the transfer of one snapshot to one member."""

    node: int
    snapshot: int
    began_at: float


class Lag(NamedTuple):
    """How far the receiver of a snapshot is behind.

    Attributes:
        size: the bytes of the log that are kept for it.
        budget: the base amount of log, in bytes. The thresholds for throttling writes and for releasing the log are
            multiples of it.
        is_advancing: whether it responds and has recently made progress.
        expected_at: when it will probably have installed the snapshot.
    """

    transfer: TransferId
    size: int
    budget: int
    is_advancing: bool
    expected_at: float


@dataclass
class _CatchingUp:
    """The latest snapshot transfer to one member. The log entries after ``index`` are kept for that member.

    Attributes:
        best_share: the largest fraction of a snapshot that any transfer to this member has reached.
        advanced_at: when the member last exceeded ``best_share`` or advanced in the log. While the member installs the
            snapshot, this is the latest time at which the installation should end.
        ends_at: when the log is released, unless the member requests another chunk or advances in the log.
        expected_at: when the member will probably have installed the snapshot.
        is_sent: whether the last chunk was sent. From then on, the member's progress in the log counts.
    """

    snapshot: int
    index: int
    began_at: float
    best_share: float = 0.0
    advanced_at: float = -inf
    ends_at: float = 0.0
    expected_at: float = 0.0
    sent_bytes: int = 0
    is_sent: bool = False


class LogRetention:
    """Tracks the members that are catching up from this replica's snapshots, and the log that they still need.

    Args:
        peers: returns the status of the other members, or nothing unless this replica leads.

    Attributes:
        applied_bytes: the size of all entries applied since the start. Checkpoints updates it.
    """

    def __init__(self, parts: MemberParts, peers: Callable[[], Sequence[PeerStatus]]) -> None:
        self.applied_bytes = 0
        self._log_bytes_max = parts.log_bytes_max
        self._clock = parts.clock
        self._peers = peers
        # (index, applied_bytes) of the checkpoints, from the one at which the log begins.
        self._checkpoints = [(0, 0)]
        self._transfers: dict[int, _CatchingUp] = {}
        # Node → the start of its first transfer since it last reached the latest checkpoint.
        self._behind_since: dict[int, float] = {}

    def on_checkpoint(self, index: int) -> None:
        """Record a checkpoint that contains everything applied so far."""
        self._checkpoints.append((index, self.applied_bytes))

    def on_compacted(self, index: int) -> None:
        """Record that the log now begins after this checkpoint."""
        del self._checkpoints[: self._checkpoint_before(index)]

    def on_sent(self, chunk: SentChunk) -> None:
        """Record the progress of a transfer, and keep the log after its snapshot unless that is already compacted."""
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
            transfer.is_sent = True
        if chunk.share > transfer.best_share:
            transfer.best_share, transfer.advanced_at = chunk.share, now

    def give_up(self) -> None:
        """Release the log for all members that are catching up."""
        self._transfers.clear()
        self._behind_since.clear()

    @property
    def has_transfers(self) -> bool:
        """Whether the log is kept for any member, as of the last ``update``."""
        return bool(self._transfers)

    def needed_after(self) -> float:
        """Return the index after which the log must be kept, as of the last ``update``; infinity if there is none."""
        return min([transfer.index for transfer in self._transfers.values()], default=inf)

    def lags(self) -> list[Lag]:
        """Return the lag of each member for which the log is kept, as of the last ``update``."""
        now, peers, lags = self._clock.seconds(), self._peers(), []
        for node, transfer in self._transfers.items():
            responds = transfer.is_sent or any(peer.active and peer.matched < transfer.index for peer in peers)
            lags.append(
                Lag(
                    TransferId(node, transfer.snapshot, transfer.began_at),
                    self._bytes_after(transfer.index),
                    self._budget(node, now),
                    is_advancing=responds and now <= transfer.advanced_at + ADVANCING_SECONDS,
                    expected_at=transfer.expected_at,
                )
            )
        return lags

    def update(self) -> None:
        """Record the receivers' progress in the log, and forget the ones that have caught up or never will."""
        peers = self._peers() if self._transfers or self._behind_since else ()
        now, latest = self._clock.seconds(), self._checkpoints[-1][0]
        if self._behind_since:
            behind = {abs(peer.node) for peer in peers if peer.matched < latest}
            self._behind_since = {node: since for node, since in self._behind_since.items() if node in behind}
        for node, transfer in [*self._transfers.items()]:
            matched = min([peer.matched for peer in peers if transfer.is_sent and abs(peer.node) == node], default=-1)
            if matched > transfer.index:
                transfer.index, transfer.advanced_at, transfer.ends_at = matched, now, now + STALLED_SECONDS
            is_too_far = self._bytes_after(transfer.index) > GIVEN_UP_FROM * self._budget(node, now)
            if matched >= max(transfer.index, latest) or is_too_far or now > transfer.ends_at:
                del self._transfers[node]

    def _budget(self, node: int, now: float) -> int:
        """Return the base amount of log for this member, in bytes. The limits on its lag are multiples of it."""
        is_late = now > self._behind_since.get(node, inf) + LATE_SECONDS
        return max(self._log_bytes_max, LATE_BUDGET_BYTES_MIN if is_late else 0)

    def _bytes_after(self, index: int) -> int:
        return self.applied_bytes - self._checkpoints[self._checkpoint_before(index)][1]

    def _checkpoint_before(self, index: int) -> int:
        return max(0, bisect_right(self._checkpoints, (index, inf)) - 1)
