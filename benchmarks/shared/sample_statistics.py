"""Samples, and the statistics computed from them.

Results are medians over the rounds, with minimum and maximum. Two systems are compared within each round: the ratio is
the median of the rounds' ratios, because a machine that is slow for a minute is slow for both.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from math import ceil
from statistics import median

from benchmarks.shared.load_task_and_outcome import Outcome

BASE = "etcd"
"""All other systems are compared with this one."""


@dataclass(frozen=True)
class Sample:
    """One row of one system in one round.

    Attributes:
        operations: number of operations answered in ``seconds``; ``errors`` failed.
        p50_ms … max_ms: latencies, by nearest rank.
        load_cpu_us: CPU time of the load process per operation.
        server_cpu_us: server → its CPU time per operation, as precise as the kernel's ticks.
        load_average: of the last minute, at the end of the sample.
    """

    system: str
    row: str
    round: int
    operations: int
    errors: int
    first_error: str
    seconds: float
    ops_per_second: float
    p50_ms: float
    p99_ms: float
    p999_ms: float
    max_ms: float
    load_cpu_us: float
    server_cpu_us: dict[str, float]
    load_average: float


def sample_of(
    system: str, row: str, number: int, outcome: Outcome, servers: Mapping[str, float], load_average: float
) -> Sample:
    """Return the sample for the outcome of a load process.

    Args:
        outcome: with at least one latency.
        servers: server → CPU time in seconds.
    """
    ranked = sorted(outcome.latencies_us)
    count = len(ranked)
    return Sample(
        system=system,
        row=row,
        round=number,
        operations=count,
        errors=outcome.errors,
        first_error=outcome.first_error,
        seconds=outcome.seconds,
        ops_per_second=count / outcome.seconds,
        p50_ms=percentile(ranked, 50) / 1000,
        p99_ms=percentile(ranked, 99) / 1000,
        p999_ms=percentile(ranked, 99.9) / 1000,
        max_ms=ranked[-1] / 1000,
        load_cpu_us=1_000_000 * outcome.cpu_seconds / count,
        server_cpu_us={name: 1_000_000 * seconds / count for name, seconds in servers.items()},
        load_average=load_average,
    )


def percentile(ranked: Sequence[int], percent: float) -> int:
    """Return the nearest-rank percentile of ascending values.

    >>> percentile([1, 2, 3, 4], 50), percentile([1, 2, 3, 4], 99.9)
    (2, 4)
    """
    # Rounded first, else a rounding error makes 99.9 % of 1,000 the 1,000th.
    return ranked[max(0, ceil(round(percent * len(ranked) / 100, 9)) - 1)]


@dataclass(frozen=True)
class Spread:
    """Median, minimum and maximum over the rounds."""

    median: float
    least: float
    greatest: float

    @classmethod
    def of(cls, figures: Sequence[float]) -> Spread:
        """Return the spread of at least one value.

        >>> Spread.of([3.0, 1.0, 2.0])
        Spread(median=2.0, least=1.0, greatest=3.0)
        """
        return cls(median(figures), min(figures), max(figures))

    def __format__(self, spec: str) -> str:
        """Return the median, and the range if the rounds differ.

        >>> f"{Spread.of([3, 1, 2]):.1f}", f"{Spread.of([1.9, 2.1]):.0f}"
        ('2.0 (1.0–3.0)', '2')
        """
        middle, least, greatest = (format(each, spec) for each in (self.median, self.least, self.greatest))
        return middle if least == greatest else f"{middle} ({least}–{greatest})"


@dataclass(frozen=True)
class Cell:
    """The results of one system in one row.

    Attributes:
        ratio: to BASE in the same round; None if no round has both.
        p50_ms, p99_ms, p999_ms: medians of the rounds.
        max_ms: maximum of all rounds.
        load_cpu_us: median.
        busiest_cpu_us: median of the server that used most, which is the leader.
        others_cpu_us: median of all other servers together.
        errors: sum of all rounds.
    """

    throughput: Spread
    ratio: Spread | None
    p50_ms: float
    p99_ms: float
    p999_ms: float
    max_ms: float
    load_cpu_us: float
    busiest_cpu_us: float
    others_cpu_us: float
    errors: int


def summarize_cells(samples: Iterable[Sample]) -> dict[tuple[str, str], Cell]:
    """Return (system, row) → results."""
    grouped: dict[tuple[str, str], list[Sample]] = {}
    for sample in samples:
        grouped.setdefault((sample.system, sample.row), []).append(sample)
    return {
        (system, row): _cell(group, {each.round: each.ops_per_second for each in grouped.get((BASE, row), [])})
        for (system, row), group in grouped.items()
    }


def _cell(group: Sequence[Sample], base: Mapping[int, float]) -> Cell:
    ratios = [each.ops_per_second / base[each.round] for each in group if each.round in base]
    return Cell(
        throughput=Spread.of([each.ops_per_second for each in group]),
        ratio=Spread.of(ratios) if ratios else None,
        p50_ms=median(each.p50_ms for each in group),
        p99_ms=median(each.p99_ms for each in group),
        p999_ms=median(each.p999_ms for each in group),
        max_ms=max(each.max_ms for each in group),
        load_cpu_us=median(each.load_cpu_us for each in group),
        busiest_cpu_us=median(max(each.server_cpu_us.values(), default=0.0) for each in group),
        others_cpu_us=median(sum(sorted(each.server_cpu_us.values())[:-1]) for each in group),
        errors=sum(each.errors for each in group),
    )
