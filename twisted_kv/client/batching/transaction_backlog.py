"""Keeps cross-group transactions in the Clerk while their coordinator has no room for them.

Refusing a transaction costs the leader a good part of committing it, so retries after a backoff would use up its time.
Instead, each transaction that ends admits one more. A timer admits further ones, in case the others are blocked or the
leader has room again.
"""

from collections import deque
from collections.abc import Callable
from math import inf

from twisted.internet.interfaces import IReactorTime

from twisted_kv.client.batching.load_shedding import RETRY_SECONDS_MIN, RequestTime
from twisted_kv.client.batching.pending_calls import Call, unsettled
from twisted_kv.common.scheduling.backoff import FULL_COORDINATOR
from twisted_kv.common.scheduling.budget import CROSS_GROUP_WRITES
from twisted_kv.common.scheduling.tasks import Timer


class TransactionBacklog:
    """The transactions that wait for one coordinator.

    Args:
        send: queues a transaction that may be sent now.

    Attributes:
        refusal: the leader's reason while there is a backlog, and otherwise "".
    """

    def __init__(self, clock: IReactorTime, request_time: RequestTime, send: Callable[[Call], None]) -> None:
        self._clock = clock
        self._request_time = request_time
        self._send = send
        self._waiting: deque[Call] = deque()
        self._late: list[Call] = []
        self._admitted: set[Call] = set()
        self._probe = Timer(clock)
        self._probe_count = 1
        self._vain_probes = 0
        self.refusal = ""

    def may_send(self, call: Call) -> bool:
        """Return whether a transaction may be sent during a backlog. If not, keep it."""
        if call.maybe_executed or call in self._admitted:
            return True
        self._waiting.append(self._explained(call))
        return False

    def on_refused(self, call: Call, reason: str) -> None:
        """Keep a transaction for which the leader had no room."""
        self.refusal, self._probe_count = reason, 1
        self._admitted.discard(call)
        self._waiting.appendleft(self._explained(call))
        if not self._probe.is_running:
            self._start_probe()

    def on_ended(self, call: Call) -> None:
        """Note that the leader has committed or aborted a transaction."""
        self._admitted.discard(call)
        self._vain_probes = 0
        self._admit(1)

    def take_all(self) -> list[Call]:
        """End the backlog, and return its calls."""
        calls = [*unsettled((*self._late, *self._waiting))]
        self._probe.stop()
        self._waiting.clear()
        self._late.clear()
        self._admitted.clear()
        self.refusal, self._vain_probes = "", 0
        return calls

    def _explained(self, call: Call) -> Call:
        call.last_failure, call.retry_after = self.refusal, max(RETRY_SECONDS_MIN, self._request_time.seconds)
        call.work_seconds = CROSS_GROUP_WRITES * self._request_time.seconds
        return call

    def _start_probe(self) -> None:
        seconds = max(FULL_COORDINATOR.delay(self._vain_probes, None), self._request_time.seconds)
        self._probe.start(seconds, self._admit_more)

    def _admit_more(self) -> None:
        self._admitted = {*unsettled(self._admitted)}
        self._late = [*unsettled(self._late)]
        if not (self._waiting or self._late):
            self.take_all()
            return
        self._admit(self._probe_count)
        self._probe_count *= 2
        self._vain_probes += 1
        self._start_probe()

    def _admit(self, count: int) -> None:
        """Send the oldest calls that have half of their time left, and then the newest of the others."""
        now = self._clock.seconds()
        while count and (self._waiting or self._late):
            is_first_choice = bool(self._waiting)
            call = self._waiting.popleft() if is_first_choice else self._late.pop()
            if call.settled or call.is_too_late_to_retry(now):
                continue
            if is_first_choice and now > call.budget.latest_start(inf):
                self._late.append(call)
            else:
                count -= 1
                self._admitted.add(call)
                self._send(call)
