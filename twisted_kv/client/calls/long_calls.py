"""Implements the timeout for long-running calls, which may continue as long as the leaders stay responsive."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Final

from twisted_kv.client.batching.key_router import KeyRouter
from twisted_kv.common.constants import ELECTION_TICKS, TICK_SECONDS
from twisted_kv.common.scheduling.tasks import ROUNDING_SECONDS, Timer

CHECKS_PER_TIMEOUT: Final = 4
STEP_DOWN_SECONDS: Final = 2 * ELECTION_TICKS * TICK_SECONDS
"""A leader without a majority passes its checks for this long. Without a successor, that does not count as progress."""


@contextmanager
def silence_limit(
    router: KeyRouter, shards: Iterable[int], seconds: float, on_silence: Callable[[], object]
) -> Iterator[None]:
    """Within this block, call ``on_silence`` if one of the shards has had no responsive leader for ``seconds``."""
    timer, began = Timer(router.clock), router.clock.seconds()
    progress_at = dict.fromkeys(shards, began)

    def check() -> None:
        leaders = router.leaders_of(progress_at)
        for leader, served in leaders.items():
            latest = leader.monitor.progressed_at
            if leader.monitor.is_failing and latest > began:
                progress_at.update(dict.fromkeys(served, max(began, latest - STEP_DOWN_SECONDS)))
            else:  # the monitor of a group with new servers has received nothing yet
                progress_at.update({shard: max(progress_at[shard], latest) for shard in served})
        left = min(progress_at.values()) + seconds - router.clock.seconds()
        if left < ROUNDING_SECONDS:
            on_silence()
            return
        timer.start(min(left, seconds / CHECKS_PER_TIMEOUT), check)
        for leader in leaders:
            leader.monitor.check()
            leader.wait_for_route(seconds / CHECKS_PER_TIMEOUT)  # the monitor searches only while something waits

    timer.start(seconds / CHECKS_PER_TIMEOUT, check)
    try:
        yield
    finally:
        timer.stop()
