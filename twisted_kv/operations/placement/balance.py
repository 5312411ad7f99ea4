"""Chooses two shards whose exchange makes the load of the groups more even.

An exchange keeps the number of shards of each group, so it causes no additional moves in a later join or leave. The
load has two measures, bytes and requests. Each exchange lowers the sum of the squared loads over both, so the process
terminates, and the two measures cannot undo each other's work.

The request rate includes scans, counts and atomic reads. Very low loads are ignored.
"""

from collections.abc import Sequence, Set
from typing import Final, NamedTuple

from twisted_kv.common.constants import MIB

UNEVEN: Final = 1.2
"""A group is overloaded if it has more than this multiple of the mean load."""
MARGIN: Final = 0.1
"""After an exchange, the destination must have less load than the source had, by at least this share of the mean."""
MEASURES: Final = ("bytes", "requests")


class ShardLoad(NamedTuple):
    """The load of a shard, in the order of MEASURES."""

    size_bytes: float = 0.0
    requests_per_second: float = 0.0


SIZE_BYTES_MIN: Final = 64 * MIB
REQUESTS_MIN: Final = 50.0
"""A load measure is ignored while the whole cluster's total is below its minimum."""


class Imbalance(NamedTuple):
    """A group with too much load.

    Attributes:
        factor: the group's load as a multiple of the mean.
        measure: the measure that is too high, one of MEASURES.
        shards: one of its shards, and another group's shard to exchange it with. Empty if no exchange helps.
        heaviest: its shard with the most load.
        heaviest_share: that shard's share of the group's load, from 0 to 1.
    """

    gid: int
    factor: float
    measure: str
    shards: tuple[int, ...]
    heaviest: int
    heaviest_share: float

    @property
    def text(self) -> str:
        """The finding and its remedy, in words."""
        finding = f"group {self.gid} has {self.factor:.1f} times the mean of {self.measure}"
        if self.shards:
            return f"exchange shards {self.shards[0]} and {self.shards[1]}, because {finding}"
        where = f"most of them in shard {self.heaviest}" if self.heaviest_share > 0.5 else "spread over several shards"
        return f"{finding}, {where}, and no exchange of shards would help"


def find_imbalance(
    owners: Sequence[int], loads: Sequence[ShardLoad], pinned: Set[int], requests_min: float = REQUESTS_MIN
) -> Imbalance | None:
    """Return the worst imbalance that an exchange of shards improves, or None if the load is even.

    If no exchange helps any group, return the worst imbalance, without shards to exchange.

    Args:
        owners, loads: the gid and the load of each shard.
        pinned: shards that must stay where they are.

    >>> hot, cold = ShardLoad(0, 100), ShardLoad()
    >>> find_imbalance([1, 1, 2, 2], [hot, hot, cold, cold], frozenset()).text
    'exchange shards 0 and 2, because group 1 has 2.0 times the mean of requests'
    >>> find_imbalance([1, 1, 2, 2], [hot, cold, cold, cold], frozenset()).shards
    ()
    """
    groups = _Groups(owners, loads, pinned, ShardLoad(SIZE_BYTES_MIN, requests_min))
    excesses = [(share, gid, measure) for gid, both in groups.shares.items() for measure, share in enumerate(both)]
    worst: Imbalance | None = None
    for share, gid, measure in sorted(excesses, reverse=True):
        if share <= UNEVEN:
            break
        most, heaviest = max([(loads[shard][measure], shard) for shard in groups.shards[gid]])
        total = sum([loads[shard][measure] for shard in groups.shards[gid]])
        found = Imbalance(gid, share, MEASURES[measure], groups.best_exchange(gid, measure), heaviest, most / total)
        if found.shards:
            return found
        worst = worst or found
    return worst


class _Groups:
    """The loads of shards and groups, as multiples of the mean load of a group."""

    def __init__(
        self, owners: Sequence[int], loads: Sequence[ShardLoad], pinned: Set[int], load_min: ShardLoad
    ) -> None:
        self.shards: dict[int, list[int]] = {}
        for shard, gid in enumerate(owners):
            self.shards.setdefault(gid, []).append(shard)
        totals = [sum(measured) for measured in zip(*loads, strict=True)]
        scales = [
            len(self.shards) / total if total >= least else 0 for total, least in zip(totals, load_min, strict=True)
        ]
        self._loads = [[each * scale for each, scale in zip(load, scales, strict=True)] for load in loads]
        self.shares = {
            gid: [sum(measured) for measured in zip(*[self._loads[shard] for shard in shards], strict=True)]
            for gid, shards in self.shards.items()
        }
        self._movable = {gid: [each for each in shards if each not in pinned] for gid, shards in self.shards.items()}

    def best_exchange(self, source: int, measure: int) -> tuple[int, ...]:
        """Return the pair of shards whose exchange best relieves ``source``, or () if none helps.

        Only the lightest shard of each other group is considered in return.
        """
        # Without a minimum, a group with one hot shard would exchange all its nearly idle ones.
        relief_min = (self.shares[source][measure] - 1) / (2 * len(self.shards[source]))
        best: tuple[int, ...] = ()
        best_gain = 0.0
        for destination, offered in self._movable.items():
            if destination == source or not offered:
                continue
            light = min(offered, key=lambda shard: self._loads[shard][measure])
            gaps = [own - other for own, other in zip(self.shares[source], self.shares[destination], strict=True)]
            for heavy in self._movable[source]:
                moved = [out - back for out, back in zip(self._loads[heavy], self._loads[light], strict=True)]
                # This is half of the decrease in the sum of the squared loads.
                gain = sum([amount * (gap - amount) for amount, gap in zip(moved, gaps, strict=True)])
                if moved[measure] >= relief_min and gain > max(best_gain, MARGIN * moved[measure]):
                    best, best_gain = (heavy, light), gain
        return best
