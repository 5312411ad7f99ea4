"""Estimates the busiest users and the hottest keys of a member from a random sample of its calls.

Each call is sampled with probability 1/stride, and then counts stride times. The stride is set every second so that the
samples cost about BUDGET, and doubles repeatedly if they cost more. This bounds both CPU time and memory.

Redis commands that a listener has batched count as one call. A queue's keys are counted together, as ``queue/{NAME}/``.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from heapq import nlargest
from math import inf, log, log1p
from typing import Any, Final

from twisted_kv.common.constants import KIB
from twisted_kv.replica.request_contents import RequestContents, keys_in, shortened
from twisted_kv.state_machine.commands import WrongGroup
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.state_machine.keys.jobs import queue_of

WINDOW_SECONDS: Final = 10
BUDGET: Final = 100.0
"""The cost per second, in samples of a small request with one key."""
SAMPLES_MIN: Final = 3
"""A key with fewer samples is not reported: under a uniform load, every sampled key would look hot."""
MONITORING_RATE_MAX: Final = 10.0
"""A queue that nobody writes is not hot below this many reads per second: consoles and scripts count its jobs."""
REPORTED_MAX: Final = 20

_Counts = dict[str, list[float]]
"""Name → estimated reads, estimated writes, and number of samples."""


@dataclass(slots=True)
class _Second:
    """The samples of one second. ``full_cost`` is the estimated cost of sampling every call."""

    began: float
    users: _Counts = field(default_factory=dict)
    keys: _Counts = field(default_factory=dict)
    budget: float = 1.5 * BUDGET
    full_cost: float = 0.0


class LoadSampler:
    """Samples a member's calls, and keeps the samples of the last WINDOW_SECONDS.

    Attributes:
        skip, until: the number of calls before the next sample, and the end of the current second. ``add`` must be
            called only if a request has more than ``skip`` calls, or the time has reached ``until``. Otherwise the
            caller can just subtract the request's calls from ``skip``.
    """

    def __init__(self) -> None:
        self.skip = 0
        self.until = -inf
        self._stride = 1.0
        self._seconds: deque[_Second] = deque(maxlen=WINDOW_SECONDS)
        self._random_state = 1

    def add(self, decode: Callable[[], RequestContents], size: int, outcomes: Sequence[Any], now: float) -> None:
        """Count an answered request of ``size`` bytes. It is decoded only if one of its calls is sampled."""
        if now >= self.until:
            self._begin_second(now)
        if self.skip >= len(outcomes):
            self.skip -= len(outcomes)
            return
        index, request, second = self.skip, decode(), self._seconds[-1]
        cost = len(outcomes) / 100 + size / (32 * KIB)
        while index < len(outcomes):
            outcome = outcomes[index]
            cost += 0.75
            if index < len(request.calls) and (type(outcome) is not WrongGroup or outcome.is_locked):
                keys, operations = keys_in(request.calls[index], self._random())
                _count(second.users, shortened(request.caller), request.kind == "write", operations * self._stride)
                for key, is_written in _merge_queue_keys(keys).items():
                    _count(second.keys, key, is_written, self._stride)
                cost += 0.25 * len(keys) + sum(map(len, keys)) / KIB + operations / 100
            second.full_cost += cost * self._stride
            second.budget -= cost
            if second.budget <= 0:
                self._stride, second.budget = 2 * self._stride, BUDGET / 4
            index, cost = index + 1 + self._gap(), 0.0
        self.skip = index - len(outcomes)

    def heat(self, key: str) -> float:
        """Return the number of recent samples of a key, or of the queue to which it belongs."""
        (key,) = _merge_queue_keys({key: False})
        return sum([second.keys[key][2] for second in self._seconds if key in second.keys])

    def report(self, now: float, shards: int) -> dict[str, list[dict[str, Any]]]:
        """Return ``users`` and ``hot_keys`` with their rates, busiest first."""
        recent = [second for second in self._seconds if now - second.began < WINDOW_SECONDS]
        seconds = max(1.0, now - recent[0].began) if recent else 1.0
        users = _busiest([second.users for second in recent], 1, seconds)
        keys = _busiest([second.keys for second in recent], SAMPLES_MIN, seconds)
        return {
            "users": [{"user": name, **rates} for name, rates in users],
            "hot_keys": [{"key": shortened(key), "shard": shard_of(key, shards), **rates} for key, rates in keys],
        }

    def _begin_second(self, now: float) -> None:
        if self._seconds:
            last = self._seconds[-1]
            self._stride = max(1.0, last.full_cost / (now - last.began) / BUDGET)
        self._seconds.append(_Second(now))
        self.until, self.skip = now + 1.0, self._gap()

    def _gap(self) -> int:
        """Return a random number of calls to skip before the next sample.

        A fixed gap would miss some keys in a periodic workload.
        """
        return int(log(1.0 - self._random()) / log1p(-1.0 / self._stride)) if self._stride > 1.0 else 0

    def _random(self) -> float:
        """Return a pseudorandom number in [0, 1) from a private linear congruential generator.

        Using the member's random generator would affect its elections.
        """
        self._random_state = (self._random_state * 6364136223846793005 + 1442695040888963407) % 2**64
        return (self._random_state >> 32) / 2**32


def _merge_queue_keys(keys: dict[str, bool]) -> dict[str, bool]:
    """Replace each queue's internal keys with the queue's prefix, which counts as written if any of those keys is."""
    merged: dict[str, bool] = {}
    for key, is_written in keys.items():
        name = f"queue/{{{queue}}}/" if (queue := queue_of(key)[0]) else key
        merged[name] = is_written or merged.get(name, False)
    return merged


def _count(counts: _Counts, name: str, is_written: bool, weight: float) -> None:
    figures = counts.setdefault(name, [0.0, 0.0, 0.0])
    figures[is_written] += weight
    figures[2] += 1


def _is_poll(name: str, reads_per_second: float) -> bool:
    return name.startswith("queue/{") and reads_per_second < MONITORING_RATE_MAX


def _busiest(parts: Sequence[_Counts], samples_min: int, seconds: float) -> list[tuple[str, dict[str, float]]]:
    totals: _Counts = {}
    for counts in parts:
        for name, figures in counts.items():
            totals[name] = [*map(sum, zip(totals[name], figures, strict=True))] if name in totals else figures
    found = [(name, reads, writes) for name, (reads, writes, samples) in totals.items() if samples >= samples_min]
    found = [(name, reads, writes) for name, reads, writes in found if writes or not _is_poll(name, reads / seconds)]
    return [
        (name, {"reads_per_second": round(reads / seconds, 1), "writes_per_second": round(writes / seconds, 1)})
        for name, reads, writes in nlargest(REPORTED_MAX, found, key=lambda each: each[1] + each[2])
    ]
