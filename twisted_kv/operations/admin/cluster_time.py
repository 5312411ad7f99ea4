"""Tells the time by several clocks, so that one wrong clock cannot make a restore delete or revive expiring keys.

Each machine that runs a group member has one vote, and a majority must agree. A single machine must agree with the
command's machine instead. The command has no vote otherwise, because it may run on the machine whose clock is wrong.
Servers before version 0.6 do not report their time. If no server does, the command's clock is used.
"""

from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime
from typing import Any, Final
lazy from statistics import median_low

from twisted.internet.defer import CancelledError, DeferredList
from twisted.internet.interfaces import IReactorTime

from twisted_kv.errors import CommandRefused
from twisted_kv.operations.cluster_status.query import QUERY_SECONDS, IPlainNetwork
from twisted_kv.transport.endpoints import host_name_in

SKEW_SECONDS_MAX: Final = 5.0
"""Clocks agree if they differ by no more than this."""
_ADVICE: Final = "pass --age with the time since the data was saved, such as --age 3h"

Age = Callable[[], float]
"""Returns the seconds since some keys were saved. Raises CommandRefused if that is unknown."""


class ClusterTime:
    """The Unix time according to a cluster.

    Args:
        clock: measures the time that passes.
        own: the difference between the command's Unix time and ``clock``.
        machines: the same for each machine of the cluster, by name.
    """

    def __init__(self, clock: IReactorTime, own: float, machines: Mapping[str, float]) -> None:
        self._clock = clock
        self._offsets = {**machines, "this command": own}
        votes = [*(machines if len(machines) > 1 else self._offsets).values()]
        middle = median_low(machines.values() or [own])
        is_agreed = 2 * sum(abs(vote - middle) <= SKEW_SECONDS_MAX for vote in votes) > len(votes)
        self._offset = middle if is_agreed else None

    def now(self) -> float | None:
        """Return the time, or None if the clocks disagree."""
        return None if self._offset is None else self._clock.seconds() + self._offset

    def latest(self) -> datetime:
        """Return the agreed time, or else the time of the clock that is furthest ahead."""
        return datetime.fromtimestamp(self.now() or self._clock.seconds() + max(self._offsets.values()), UTC)

    def seconds_since(self, saved_at: float | None) -> float:
        """Return the age of saved keys. ``saved_at`` is an earlier result of ``now``. Raises CommandRefused."""
        if saved_at is None:
            reason = "the clocks disagreed when they were saved:"
        elif (now := self.now()) is None:
            reason = f"{self.describe()}: correct the clocks, or"
        elif now < saved_at - SKEW_SECONDS_MAX:
            reason = f"they were saved at {time_text(saved_at)}, and it is {time_text(now)}: correct the clocks, or"
        else:
            return max(0.0, now - saved_at)
        raise CommandRefused(f"it is unknown which keys have expired, because {reason} {_ADVICE}")

    def describe(self) -> str:
        """Return the time of each clock, for a message."""
        times = [f"{time_text(self._clock.seconds() + offset)} for {name}" for name, offset in self._offsets.items()]
        return f"the clocks disagree ({', '.join(times)})"


def time_text(unix_time: float) -> str:
    """Return a time in UTC, to the second.

    >>> time_text(86400.7)
    '1970-01-02T00:00:00Z'
    """
    return datetime.fromtimestamp(unix_time, UTC).isoformat(timespec="seconds").replace("+00:00", "Z")


async def read_cluster_time(
    network: IPlainNetwork, clock: IReactorTime, endpoints: Iterable[str], unix_time: Callable[[], float]
) -> ClusterTime:
    """Ask group members for their time. ``unix_time`` is the command's own clock."""
    offsets: dict[str, list[float]] = {}

    def note(answer: Any, endpoint: str) -> None:
        offsets.setdefault(host_name_in(endpoint) or "the servers", []).append(answer - clock.seconds())

    asked = [network.ask(at, "time", timeout=QUERY_SECONDS).addCallback(note, at) for at in endpoints]
    await DeferredList(asked, consumeErrors=True).addCallback(_raise_if_canceled)
    return ClusterTime(clock, unix_time() - clock.seconds(), {name: median_low(each) for name, each in offsets.items()})


def _raise_if_canceled(answers: list[tuple[bool, Any]]) -> None:
    for succeeded, answer in answers:
        if not succeeded and answer.check(CancelledError):
            answer.raiseException()
