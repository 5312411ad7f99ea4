"""The time by which Redis keys expire, which no single wrong clock can change.

A key's value contains its deadline as a Unix time, so all listeners must agree on that time. Each listener therefore
asks the same few group members for theirs, takes the median, and counts from there with a monotonic clock.

The median cannot be trusted if fewer than three members answer and clocks disagree, or if it has jumped. The clock is
then *in doubt*, and a key's deadline is checked against its time to live in the store, which does not depend on wall
clocks (state_machine/keys/expiry). That is not done always, because the store does not count the time of an outage.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from math import inf
from typing import Final, NamedTuple

from twisted.internet.defer import CancelledError, Deferred, TimeoutError, ensureDeferred
from twisted.logger import Logger

from twisted_kv.common.constants import CALL_TIMEOUT_SECONDS
from twisted_kv.common.scheduling.tasks import Occurrence
from twisted_kv.common.scheduling.waiting import gather
from twisted_kv.errors import Unavailable
from twisted_kv.interfaces import LostAnswer, NotSent
from twisted_kv.listeners.redis.execution.background import ListenerTasks
from twisted_kv.transport.endpoints import host_name_in

PAUSE_SECONDS: Final = 10.0
FIRST_PAUSE_SECONDS: Final = 0.2
"""The delay between attempts until a server has answered."""
SILENCE_SECONDS: Final = 3.0
"""If no server answers for this long at first, commands use the listener's own clock, in doubt."""
ASK_SECONDS: Final = 1.0
SERVERS_MAX: Final = 5
PRECISION_MS: Final = 25
"""A smaller difference from the median is not corrected, so that the time does not jitter."""
SKEW_MS_MAX: Final = 2000
"""Clocks that differ by more than this disagree."""
LAG_MS: Final = 2500
"""The store's time to live is too long by at most this much, plus an eighth (replica/tasks/expiry_clock)."""

AskTime = Callable[[str], Awaitable[float]]
"""Returns the Unix time of the server at an endpoint, within ASK_SECONDS."""


class _Vote(NamedTuple):
    """A server's Unix time minus the monotonic time, and its uncertainty, in ms."""

    offset: int
    error: int


class GroupClock:
    """A listener's Unix time. It follows the listener's own wall clock until ``follow`` is called.

    Args:
        steady, wall: return the monotonic time and the listener's own Unix time, in ms.

    Attributes:
        is_set: whether commands may use the time. Otherwise they must call ``wait``.
        is_in_doubt: whether deadlines must be passed through ``corrected``.
    """

    log = Logger(__name__)

    def __init__(self, steady: Callable[[], int], wall: Callable[[], int]) -> None:
        self._steady = steady
        self._wall = wall
        self._offset = wall() - steady()
        self._setting = Occurrence()
        self._has_votes = self._was_wrong = self._is_own_wrong = False
        self.is_set = True
        self.is_in_doubt = False

    def now(self) -> int:
        """Return the ms since 1970."""
        return self._steady() + self._offset

    def follow(self, background: ListenerTasks, ask: AskTime) -> None:
        """Take the time from the groups from now on."""
        self.is_set = False
        background.start(self._follow, background, ask)

    async def wait(self, background: ListenerTasks) -> None:
        """Wait until the clock is set. Raises Unavailable."""
        try:
            await self._setting.wait().addTimeout(CALL_TIMEOUT_SECONDS, background.clock)
        except TimeoutError:
            raise Unavailable("no server of a replica group has responded yet") from None

    @staticmethod
    def corrected(deadline: int, ttl_ms: int, now: int) -> int:
        """Return a key's deadline, or a new one if it contradicts the time to live that the store reports.

        >>> [GroupClock.corrected(deadline, 8000, 100_000) for deadline in (107_000, 50_000, 900_000)]
        [107000, 108000, 108000]
        """
        is_plausible = ttl_ms - ttl_ms // 8 - LAG_MS <= deadline - now <= ttl_ms + SKEW_MS_MAX
        return deadline if is_plausible else now + ttl_ms

    async def _follow(self, background: ListenerTasks, ask: AskTime) -> None:
        router, clock, has_answer, silent_until = background.clerk().router, background.clock, False, inf
        while True:
            configuration = await router.fetch_configuration(clock.seconds() + CALL_TIMEOUT_SECONDS)
            endpoints = _choose(endpoint for each in configuration.groups.values() for endpoint in each)
            asked: list[Deferred[_Vote | bool]] = [ensureDeferred(self._vote(ask, each)) for each in endpoints]
            answers = await gather(asked)
            has_answer |= any(answers)
            silent_until = min(silent_until, clock.seconds() + SILENCE_SECONDS) if endpoints else inf
            if has_answer or clock.seconds() >= silent_until:
                self._count([each for each in answers if isinstance(each, _Vote)], len(endpoints))
                self.is_set = True
                self._setting.happen()
            await background.sleep(PAUSE_SECONDS if has_answer else FIRST_PAUSE_SECONDS)

    async def _vote(self, ask: AskTime, endpoint: str) -> _Vote | bool:
        """Return a server's vote, or else whether it has responded."""
        sent = self._steady()
        try:
            unix_ms = round(1000 * await ask(endpoint))
        except NotSent, LostAnswer:
            return False
        except CancelledError:
            raise
        except Exception:  # servers before version 0.6 do not know the call
            return True
        error = (self._steady() - sent) // 2
        return _Vote(unix_ms - sent - error, error)

    def _count(self, votes: Sequence[_Vote], asked: int) -> None:
        if not votes or (self._has_votes and 2 * len(votes) <= asked):
            self.is_in_doubt |= not self._has_votes
            return
        own, middle = self._wall() - self._steady(), sorted(votes)[(len(votes) - 1) // 2]
        agreeing = sum(abs(vote.offset - middle.offset) <= SKEW_MS_MAX for vote in votes)
        if 2 * agreeing <= len(votes):
            middle = min(votes, key=lambda vote: abs(vote.offset - self._offset))
        is_own_wrong = abs(own - middle.offset) > SKEW_MS_MAX
        has_jumped = self.is_set and abs(self._offset - middle.offset) > SKEW_MS_MAX
        is_outvoted = agreeing >= 2 and 2 * agreeing > len(votes)
        self._was_wrong |= has_jumped or (not is_outvoted and (is_own_wrong or agreeing < len(votes)))
        if is_own_wrong and not self._is_own_wrong:
            text = "This machine's clock differs from the replica groups' by {seconds} s; Redis keys expire by theirs"
            self.log.warn(text, event="redis_clock_differs", seconds=round((own - middle.offset) / 1000))
        self._has_votes, self._is_own_wrong, self.is_in_doubt = True, is_own_wrong, self._was_wrong
        # The listener's own clock is preferred, because it can be read without the network's delay.
        close = [each for each in (own, self._offset) if abs(each - middle.offset) <= middle.error + PRECISION_MS]
        if not close or abs(close[0] - self._offset) > 1:
            self._offset = close[0] if close else middle.offset


def _choose(endpoints: Iterable[str]) -> list[str]:
    """Return the servers to ask, one for each machine unless all are on the same.

    >>> _choose(["tcp:a:1", "tcp:a:2", "tcp:b:1", "tcp:c:1"]), _choose(["tcp:a:1", "tcp:a:2"])
    (['tcp:a:1', 'tcp:b:1', 'tcp:c:1'], ['tcp:a:1', 'tcp:a:2'])
    """
    by_machine: dict[str, list[str]] = {}
    for endpoint in endpoints:
        by_machine.setdefault(host_name_in(endpoint), []).append(endpoint)
    if len(by_machine) == 1:
        return by_machine.popitem()[1][:SERVERS_MAX]
    return [each[0] for each in by_machine.values()][:SERVERS_MAX]
