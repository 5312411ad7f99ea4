"""Probes a server's peers and controllers, to measure whether they respond and how quickly.

A probe is a small request without a quorum, over the connections that all requests use. So the duration includes
queues at both ends, and for the first probe the time to connect.
"""

from collections.abc import Callable, Iterable
from typing import Final

from twisted.internet.interfaces import IReactorTime

from twisted_kv.common.scheduling.tasks import Periodic, RunningTasks
from twisted_kv.interfaces import INetwork
from twisted_kv.replica.stats import ITERATION_SECONDS, LONG_SECONDS, Histogram
from twisted_kv.transport.protocol import WHO, WHO_REQUEST, Who

PROBE_SECONDS: Final = 5.0
TIMEOUT_SECONDS: Final = 2.0
ROUND_TRIP_SECONDS: Final = tuple(sorted({*ITERATION_SECONDS, *LONG_SECONDS} - {0.0001, 5.0, 10.0, 30.0, 60.0}))

assert TIMEOUT_SECONDS < PROBE_SECONDS


class Probes:
    """Probes each endpoint every PROBE_SECONDS, starting when it is created.

    Args:
        endpoints: returns the current endpoints.
    """

    def __init__(self, endpoints: Callable[[], Iterable[str]], network: INetwork, clock: IReactorTime) -> None:
        self._endpoints = endpoints
        self._network = network
        self._clock = clock
        self._answers: dict[str, bool] = {}
        self._round_trips: dict[str, Histogram] = {}
        self._in_flight = RunningTasks()
        self._probes = Periodic(clock, PROBE_SECONDS, self._probe_all)
        self._probes.start(now=True)

    def close(self) -> None:
        """Stop probing."""
        self._probes.stop()
        self._in_flight.cancel()

    def answers(self, endpoint: str) -> bool | None:
        """Return whether the last probe was answered; None before the first result."""
        return self._answers.get(endpoint)

    def round_trips(self, endpoint: str) -> Histogram:
        """Return the durations of answered probes, in seconds."""
        return self._round_trips.get(endpoint) or Histogram(ROUND_TRIP_SECONDS)

    def _probe_all(self) -> None:
        for endpoint in sorted(set(self._endpoints())):
            self._round_trips.setdefault(endpoint, Histogram(ROUND_TRIP_SECONDS))
            self._in_flight.start(self._probe(endpoint))

    async def _probe(self, endpoint: str) -> None:
        started = self._clock.seconds()
        try:
            await self._network.call(endpoint, WHO, WHO_REQUEST.encode(Who()), TIMEOUT_SECONDS)
        except Exception:
            self._answers[endpoint] = False  # whatever the reason is
        else:
            self._answers[endpoint] = True
            self._round_trips[endpoint].observe(self._clock.seconds() - started)
