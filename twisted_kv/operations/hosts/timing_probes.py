"""Measures a host's disk sync time, and its round trip times to other hosts.

The probes do not depend on the load, so the figures are also known on an idle host and on one that leads no group. The
host keeps the measurements and reports a summary, so a new controller leader knows them immediately.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred
from twisted.internet.interfaces import IReactorTime

from twisted_kv.common.scheduling.tasks import Periodic
from twisted_kv.interfaces import INetwork, LostAnswer, NotSent
from twisted_kv.operations.placement.layout import HostTimings, Timing
from twisted_kv.transport.protocol import WHO, WHO_REQUEST, Who

PROBE_SECONDS: Final = 1.0
ANSWER_SECONDS: Final = 2.0
SAMPLES: Final = 10
PEAK_SAMPLES: Final = 120
UNREACHED_SECONDS: Final = 8.0
"""A link counts as broken after failing for this long.

This exceeds SILENT_SECONDS, so that a dead host counts as unresponsive before its links count as broken.
"""


class TimingProbes:
    """Probes the disk and each neighbour once a second, with at most one probe of each in progress.

    Args:
        time_sync: syncs the disk, and returns how many seconds that took. Raises OSError.
        neighbours: returns the endpoints of the hosts to probe, by ID.
    """

    def __init__(
        self,
        time_sync: Callable[[], Awaitable[float]],
        neighbours: Callable[[], Mapping[str, str]],
        network: INetwork,
        clock: IReactorTime,
    ) -> None:
        self._neighbours = neighbours
        self._network = network
        self._clock = clock
        self._disk = _Gauge(time_sync, clock)
        self._links: dict[tuple[str, str], _Gauge] = {}
        self._probes = Periodic(clock, PROBE_SECONDS, self._probe)
        self._probes.start(now=True)

    def close(self) -> None:
        """Stop probing."""
        self._probes.stop()
        for gauge in (self._disk, *self._links.values()):
            gauge.cancel()

    def timings(self) -> HostTimings:
        """Return the measured disk and round trip timings, and the hosts that cannot be reached."""
        round_trips = {id: timing for (id, _), gauge in self._links.items() if (timing := gauge.timing())}
        unreached = [id for (id, _), gauge in self._links.items() if gauge.failing_seconds >= UNREACHED_SECONDS]
        return HostTimings(self._disk.timing() or Timing(), round_trips, tuple(unreached))

    def _probe(self) -> None:
        before = self._links
        self._links = {
            link: before.pop(link) if link in before else _Gauge(partial(self._time_call, link[1]), self._clock)
            for link in self._neighbours().items()
        }
        for gauge in before.values():
            gauge.cancel()
        for gauge in (self._disk, *self._links.values()):
            gauge.probe()

    async def _time_call(self, endpoint: str) -> float:
        begun = self._clock.seconds()
        await self._network.call(endpoint, WHO, WHO_REQUEST.encode(Who()), ANSWER_SECONDS)
        return self._clock.seconds() - begun


class _Gauge:
    """Collects the durations of one kind of operation, which ``measure`` performs and times."""

    def __init__(self, measure: Callable[[], Awaitable[float]], clock: IReactorTime) -> None:
        self._measure = measure
        self._clock = clock
        self._samples: deque[float] = deque(maxlen=SAMPLES)
        self._lows: deque[float] = deque(maxlen=PEAK_SAMPLES)
        self._running: Deferred[None] | None = None
        self._begun_at = 0.0
        self._failing_since: float | None = None

    @property
    def failing_seconds(self) -> float:
        """How long all attempts have been failing, or 0 if the last one succeeded."""
        return 0.0 if self._failing_since is None else self._clock.seconds() - self._failing_since

    def timing(self) -> Timing | None:
        """Return the summary; None before the first sample."""
        ordered = sorted(self._samples)
        if len(ordered) < SAMPLES:
            # Too few samples to call the host slow or fast, but enough to keep leaders off a slow host after its
            # restart.
            return Timing(peak=ordered[0]) if ordered else None
        return Timing(ordered[1], ordered[-2], max(self._lows))

    def probe(self) -> None:
        """Start a measurement. If one is still running, record its time so far, so that a hung disk counts as slow."""
        if self._running is None or self._running.called:
            self._begun_at = self._clock.seconds()
            self._running = ensureDeferred(self._run())
        elif self._failing_since is None:
            self._add(self._clock.seconds() - self._begun_at)

    def cancel(self) -> None:
        """Cancel the running measurement."""
        if self._running is not None:
            self._running.cancel()

    async def _run(self) -> None:
        try:
            self._add(await self._measure())
        except OSError, NotSent, LostAnswer, CancelledError:
            if self._failing_since is None:
                self._failing_since = self._begun_at
        else:
            self._failing_since = None

    def _add(self, seconds: float) -> None:
        self._samples.append(seconds)
        if len(self._samples) == SAMPLES:
            self._lows.append(sorted(self._samples)[1])
