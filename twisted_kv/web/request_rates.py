"""Computes the console's latency percentiles and error rates from two samples of the members' counters."""

from collections import Counter
from collections.abc import Mapping
from typing import Any


def request_rates(before: Mapping[str, Any], now: Mapping[str, Any], seconds: float) -> dict[str, Any] | None:
    """Return latencies and error rates between two samples, each of which maps endpoints to ``loads`` responses.

    Servers that have just started are left out; the result is None if no server remains.

    Returns:
        ``median_ms`` of all calls, ``read_p99_ms`` and ``write_p99_ms``, each None without calls; and ``errors``, the
        rate per second of each error that occurred.
    """
    reads: Counter[tuple[float, float]] = Counter()
    writes: Counter[tuple[float, float]] = Counter()
    errors: Counter[str] = Counter()
    is_measured = False
    for endpoint, answer in now.items():
        old, new = before.get(endpoint, {}).get("requests"), answer.get("requests")
        if not old or not new or not seconds:
            continue
        earlier, later = _buckets(old), _buckets(new)
        if earlier - later:
            continue
        is_measured = True
        errors += Counter(new["errors"]) - Counter(old["errors"])
        for (kind, low, high), count in (later - earlier).items():
            (reads if kind in ("read", "scan") else writes)[low, high] += count
    if not is_measured:
        return None
    return {
        "median_ms": _quantile_ms(reads + writes, 0.5),
        "read_p99_ms": _quantile_ms(reads, 0.99),
        "write_p99_ms": _quantile_ms(writes, 0.99),
        "errors": {name: round(count / seconds, 1) for name, count in errors.most_common()},
    }


def _buckets(requests: Mapping[str, Any]) -> Counter[tuple[str, float, float]]:
    edges = [0.0, *requests["bounds"], requests["bounds"][-1]]
    return Counter(
        {
            (kind, edges[index], edges[index + 1]): count
            for kind, counts in requests["latencies"].items()
            for index, count in enumerate(counts)
            if count
        }
    )


def _quantile_ms(buckets: Counter[tuple[float, float]], share: float) -> float | None:
    """Interpolate linearly within the bucket that contains the quantile."""
    rank = share * buckets.total()
    for (low, high), count in sorted(buckets.items()):
        if rank <= count:
            return round(1000 * (low + (high - low) * rank / count), 2)
        rank -= count
    return None
