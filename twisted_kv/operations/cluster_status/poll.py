"""Collects the status of a cluster at a fixed interval."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from twisted.internet.task import deferLater

from twisted_kv.operations.cluster_status.migration_progress import all_with_rates
from twisted_kv.operations.cluster_status.report import ClusterReport


@dataclass(frozen=True)
class StatusSample:
    """A report and the one before it.

    Attributes:
        report: the latest report, with the rates of moving shards.
        before: the previous report, or None for the first one.
        seconds: the time between the two.
    """

    report: ClusterReport
    before: ClusterReport | None = None
    seconds: float = 0.0


async def poll_status(
    look: Callable[[], Awaitable[ClusterReport]],
    clock: Any,
    interval_seconds: float,
    show: Callable[[StatusSample], None],
) -> None:
    """Call ``show`` with a report immediately and then once per interval, until cancelled."""
    seen, began = None, 0.0
    while True:
        seen, began = await _poll_once(look, clock, seen, began)
        show(seen)
        await deferLater(clock, max(0.0, began + interval_seconds - clock.seconds()))


async def poll_twice(look: Callable[[], Awaitable[ClusterReport]], clock: Any, interval_seconds: float) -> StatusSample:
    """Collect two reports and return the second sample, since computing rates takes two."""
    first, began = await _poll_once(look, clock, None, 0.0)
    await deferLater(clock, max(0.0, began + interval_seconds - clock.seconds()))
    return (await _poll_once(look, clock, first, began))[0]


async def _poll_once(
    look: Callable[[], Awaitable[ClusterReport]], clock: Any, last: StatusSample | None, last_began: float
) -> tuple[StatusSample, float]:
    began = clock.seconds()
    report = await look()
    if last is None:
        return StatusSample(report), began
    seconds = began - last_began
    return StatusSample(all_with_rates(last.report, report, seconds), last.report, seconds), began
