"""Counters and histograms of one member, since the start of its process. Metrics and status read them."""

from bisect import bisect_left
from collections.abc import Iterator
from math import inf
from typing import Final, NamedTuple

FSYNC_SECONDS: Final[tuple[float, ...]] = (
    0.0005,
    0.001,
    0.002,
    0.004,
    0.008,
    0.016,
    0.032,
    0.064,
    0.128,
    0.256,
    0.512,
    1.024,
    4.096,
)
ITERATION_SECONDS: Final[tuple[float, ...]] = (
    0.0001,
    0.0002,
    0.0005,
    0.001,
    0.002,
    0.005,
    0.01,
    0.02,
    0.05,
    0.1,
    0.2,
    0.5,
)
LONG_SECONDS: Final[tuple[float, ...]] = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0)
REQUEST_SECONDS: Final[tuple[float, ...]] = (0.00025, 0.0005, 0.001, 0.0025, *LONG_SECONDS)
THROTTLED_SECONDS: Final = 10.0
"""A user is reported as throttled for this long after a request had to wait."""


class Throttling(NamedTuple):
    """How many of a user's requests have had to wait for its rate limit, when the last one did, and the limit."""

    requests: int = 0
    last_at: float = -inf
    rate: int = 0


class Histogram:
    """Distribution of measured values.

    Attributes:
        bounds: upper bounds of the buckets, ascending.
        counts: the number of values in each bucket, followed by the number above the last bound.
        sum: the sum of all values.

    >>> seconds = Histogram((0.1, 1.0))
    >>> for measure in (0.05, 0.1, 0.3, 7.0):
    ...     seconds.observe(measure)
    >>> list(seconds.cumulative())
    [2, 3, 4]
    """

    __slots__ = ("bounds", "counts", "sum")

    def __init__(self, bounds: tuple[float, ...]) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.sum = 0.0

    def observe(self, measure: float, count: int = 1) -> None:
        """Add a value, ``count`` times."""
        self.counts[bisect_left(self.bounds, measure)] += count
        self.sum += measure * count

    def copy(self) -> Histogram:
        """Return a copy."""
        copied = Histogram(self.bounds)
        copied.counts, copied.sum = self.counts[:], self.sum
        return copied

    def cumulative(self) -> Iterator[int]:
        """Iterate over the number of values up to each bound, and of all values."""
        total = 0
        for count in self.counts:
            total += count
            yield total


class Stats:
    """Statistics of one member.

    Attributes:
        proposed: commands that this replica appended to its log as leader.
        overwritten: proposed commands that another leader's entry replaced.
        abandoned: proposed commands whose outcome is unknown, because leadership was lost or the disk stalled.
        applied: commands applied.
        reads: linearizable reads answered.
        leader_changes: how often a new leader was seen, or the same one again after a time without a leader.
        elections: how often this replica was a candidate.
        saves: seconds from the start of a save until it is on disk.
        applies: seconds to apply the entries committed in one iteration.
        checkpoints: seconds per checkpoint.
        checkpoint_rows: rows written by checkpoints.
        snapshots_installed: snapshots installed from a peer.
        snapshots_failed: failed attempts to install one.
        watches: long polls that are currently waiting for changes.
        answers: (verb, type of the answer or exception) → number.
        latencies: kind of client call → seconds from its first attempt to its outcome (request_meter).
        errors: name of an error → number of calls, or whole requests, that were answered with it.
        shard_bytes_sent: bytes of shards sent to other groups.
        shard_bytes_received: bytes of shards received from other groups and put into the log.
        shards_received: shards received completely.
        comparisons: result → number of comparisons of the group's members.
        move_pauses: seconds for which a moving shard was unavailable, as its new owner measured them.
        throttled: the Throttling of each user who has a rate limit, by name.
    """

    def __init__(self) -> None:
        self.proposed = self.overwritten = self.abandoned = 0
        self.applied = self.reads = 0
        self.leader_changes = self.elections = 0
        self.saves = Histogram(FSYNC_SECONDS)
        self.applies = Histogram(ITERATION_SECONDS)
        self.checkpoints = Histogram(LONG_SECONDS)
        self.checkpoint_rows = 0
        self.snapshots_installed = self.snapshots_failed = 0
        self.watches = 0
        self.answers: dict[tuple[str, type], int] = {}
        self.latencies = {kind: Histogram(REQUEST_SECONDS) for kind in ("read", "write", "scan", "open")}
        self.errors = dict.fromkeys(("Overloaded", "Unavailable", "Internal"), 0)
        self.shard_bytes_sent = self.shard_bytes_received = 0
        self.shards_received = 0
        self.comparisons = dict.fromkeys(("same", "differ", "undecided", "skipped"), 0)
        self.move_pauses = Histogram(LONG_SECONDS)
        self.throttled: dict[str, Throttling] = {}

    def recently_throttled(self, now: float) -> dict[str, int]:
        """Return the rate limit of each user who was throttled within THROTTLED_SECONDS, by name."""
        return {name: each.rate for name, each in self.throttled.items() if now < each.last_at + THROTTLED_SECONDS}

    def count_answer(self, verb: str, kind: type) -> None:
        """Count the answer to a request."""
        try:
            self.answers[verb, kind] += 1
        except KeyError:
            self.answers[verb, kind] = 1
