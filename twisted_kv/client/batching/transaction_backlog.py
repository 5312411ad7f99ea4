"""Keeps cross-group transactions in the Clerk while their coordinator has no room for them.

Refusing a transaction costs the leader a good part of committing it, so retries after a backoff would use up its time.
Instead, each transaction that ends admits one more. A timer admits further ones, in case the others are blocked or the
leader has room again.
"""

from collections.abc import Callable
from heapq import heappop, heappush
from math import inf

from twisted.internet.interfaces import IReactorTime

from twisted_kv.client.batching.load_shedding import RETRY_SECONDS_MIN, RequestTime
from twisted_kv.client.batching.pending_calls import Call, unsettled
from twisted_kv.common.scheduling.backoff import FULL_COORDINATOR, Backoff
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
        # A heap, by the calls' numbers.
        self._waiting: list[tuple[int, Call]] = []
        self._late: list[Call] = []
        self._admitted: set[Call] = set()
        # The admissions for which no call was waiting. A caller often makes its next call only after its last one.
        self._spare_count = 0
        self._probe = Timer(clock)
        # The size of the next probe, which every refusal resets to 1, and the probes in a row that were refused.
        self._probe_count = 1
        self._vain_probes = 0
        self.refusal = ""

    def may_send(self, call: Call) -> bool:
        """Return whether a transaction may be sent during a backlog. If not, keep it."""
        # Keeping a numbered call would block its session, unless the session knows that the call waits.
        if call.maybe_executed or call in self._admitted or (call.sequence and not call.has_waited):
            return True
        if not self._spare_count:
            self._keep(call)
            return False
        self._spare_count -= 1
        self._admitted.add(call)
        return True

    def on_refused(self, call: Call, reason: str) -> None:
        """Keep a transaction for which the leader had no room."""
        if self.refusal and self._probe_count > 1:
            self._vain_probes += 1
        self.refusal, self._probe_count, self._spare_count = reason, 1, 0
        self._admitted.discard(call)
        self._keep(call)
        if not self._probe.is_running:
            self._start_probe()

    def on_ended(self, call: Call) -> None:
        """Note that the leader has committed or aborted a transaction."""
        self._admitted.discard(call)
        self._admit(1)

    def take_all(self) -> list[Call]:
        """End the backlog, and return its calls."""
        calls = [*unsettled((*self._late, *[call for _, call in sorted(self._waiting)]))]
        self._probe.stop()
        self._waiting.clear()
        self._late.clear()
        self._admitted.clear()
        self.refusal, self._vain_probes = "", 0
        return calls

    def _keep(self, call: Call) -> None:
        call.last_failure, call.retry_after = self.refusal, max(RETRY_SECONDS_MIN, self._request_time.seconds)
        heappush(self._waiting, (call.number, call))

    def _start_probe(self) -> None:
        first = max(FULL_COORDINATOR.first, self._request_time.seconds)
        backoff = Backoff(first, max(FULL_COORDINATOR.longest, first))
        self._probe.start(backoff.delay(self._vain_probes, None), self._admit_more)

    def _admit_more(self) -> None:
        self._admitted = {*unsettled(self._admitted)}
        self._late = [*unsettled(self._late)]
        if not (self._waiting or self._late):
            self.take_all()
            return
        if self._probe_count > 1:
            self._vain_probes = 0
        self._admit(self._probe_count)
        self._probe_count *= 2
        self._start_probe()

    def _admit(self, count: int) -> None:
        """Send the oldest calls that have half of their time left, and then the newest of the others."""
        now = self._clock.seconds()
        while count and (self._waiting or self._late):
            is_first_choice = bool(self._waiting)
            call = heappop(self._waiting)[1] if is_first_choice else self._late.pop()
            # One request, which the leader holds during the first attempt, and one for the decision.
            call.work_seconds = 2 * self._request_time.seconds
            if call.settled or call.is_too_late_to_retry(now):
                continue
            if is_first_choice and now > call.budget.latest_start(inf):
                self._late.append(call)
            else:
                count -= 1
                self._admitted.add(call)
                self._send(call)
        self._spare_count += count
