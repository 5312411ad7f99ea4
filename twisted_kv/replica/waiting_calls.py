"""Links the attempts of a call, so that its latency includes lock waits, two-phase commit and retries.

A write's attempts are recognized by their session and sequence number, and the retry of an aborted transaction by its
content. The commit of a transaction function is recognized by the ID of its turn. The request for that turn also
carries the age of the call.

Reads have no sequence numbers, so a new read restarts the timing of an identical read by the same user. Attempts at
other servers are not seen.
"""

from collections import OrderedDict
from collections.abc import Callable, Hashable
from typing import Any, Final

from msgspec.msgpack import encode

from twisted_kv.replica.request_contents import (
    RequestContents,
    WriteCall,
    identity_of,
    is_transaction,
    shards_in,
    shortened,
    value_of,
)
from twisted_kv.replica.slow_requests import SHARDS_SHOWN_MAX, Cause, TimedCall
from twisted_kv.state_machine.commit_commands import ABORTED, TakeTurn
from twisted_kv.state_machine.transactions import turn_of

WAITING_MAX: Final = 2000
EXPECTED_MAX: Final = 8
IDLE_SECONDS: Final = 6.0
"""After this long without an attempt, the client has given up or gone to another server."""
AGE_SECONDS_MAX: Final = 3600.0
_WAIT_CAUSES: Final[dict[str, Cause]] = {"decisions": "group", "turn": "conflict"}


class WaitingCalls:
    """The calls whose next attempt is expected.

    Args:
        shards: returns the number of shards.
        key_of: returns the key to report for a call.
        on_ended: called at the end of each call that had several attempts or a long poll.

    Attributes:
        calls: by id, least recently answered first.
        expected: for a few calls that will be resent in an ordinary KV_WRITE, a byte string that the request will
            contain. Searching for these strings is cheaper than decoding every write.
    """

    def __init__(
        self, shards: Callable[[], int], key_of: Callable[[Any], str | None], on_ended: Callable[[TimedCall], None]
    ) -> None:
        self._shards = shards
        self._key_of = key_of
        self._on_ended = on_ended
        self.calls: OrderedDict[Hashable, TimedCall] = OrderedDict()
        self.expected: dict[Hashable, bytes] = {}
        self._aborted: OrderedDict[Hashable, TimedCall] = OrderedDict()

    def find(self, id_: Hashable) -> TimedCall | None:
        """Return the waiting or recently aborted call with this ID, or None."""
        return self.calls.get(id_) or self._aborted.get(id_)

    def add_attempt(
        self,
        request: RequestContents,
        call: Any,
        is_long_poll: bool,
        began: float,
        now: float,
        waits_for: Cause | None,
        error: str | None,
    ) -> bool:
        """Record an attempt that has been answered. Return False if the call finished in this single attempt.

        ``waits_for`` is what the call waits for until its next attempt, or None if this attempt was the last.
        """
        user = shortened(request.caller)
        id_ = user, identity_of(call, self._shards())
        timed, is_turn = self._take(id_), isinstance(call, TakeTurn)
        retry_id = None
        if timed is None and isinstance(call, WriteCall) and is_transaction(call):
            value = value_of(call)
            retry_id = user, call.session, hash(value)
            timed = self._take(retry_id) or self._take((user, ("turn", turn_of(value))))
        if is_turn and not call.seconds > 0:  # the attempt has ended without a commit in this group
            self._end(timed)
            return True
        if timed is not None and not is_long_poll and request.kind != "write":
            timed = None
        cause = _WAIT_CAUSES.get(request.kind, "lock") if is_long_poll else first_cause(request.kind)
        if timed is None:
            if waits_for is None and not is_long_poll:
                return False
            since = began - min(call.age, AGE_SECONDS_MAX) if is_turn and call.age > 0 else began
            kind = "write" if request.kind in _WAIT_CAUSES else request.kind
            # The coordinator will name the contended key, so the steps need not be searched for it.
            is_coordinated = waits_for == "group" and not is_long_poll and isinstance(call, WriteCall)
            timed = TimedCall(id_, kind, user, since, since, cause, self._key_of(call.key if is_coordinated else call))
        timed.wait_until(began)
        timed.id, timed.retry_id, timed.cause = id_, retry_id or timed.retry_id, cause
        if waits_for in ("overload", "election"):
            timed.cause = waits_for
        timed.wait_until(now)
        timed.shards = timed.shards or shards_in(call, self._shards())[:SHARDS_SHOWN_MAX]
        timed.is_transaction, timed.error = is_transaction(call), error
        timed.is_unfinished = waits_for is not None and error != ABORTED
        if error == ABORTED:
            self._aborted[id_] = timed
            if len(self._aborted) > WAITING_MAX:
                self._aborted.popitem(last=False)
        if is_turn and error is None:
            self._keep(id_, timed, None if waits_for else encode(call.number))
        elif waits_for is None:
            self._end(timed)
        else:
            timed.cause = waits_for
            is_resent = isinstance(call, WriteCall) and waits_for not in ("lock", "group")
            marker = encode(call.session) + encode(call.sequence) if is_resent else None
            self._keep((error == ABORTED and timed.retry_id) or id_, timed, marker)
        return True

    def expire(self, now: float) -> None:
        """End the calls that have had no attempt for IDLE_SECONDS."""
        while self.calls and now - next(iter(self.calls.values())).ended > IDLE_SECONDS:
            self._end(self._take(next(iter(self.calls))))

    def _take(self, id_: Hashable) -> TimedCall | None:
        self.expected.pop(id_, None)
        return self.calls.pop(id_, None)

    def _keep(self, id_: Hashable, timed: TimedCall, marker: bytes | None) -> None:
        self._end(self._take(id_))  # equal transactions have the same retry_id
        self.calls[id_] = timed
        if marker is not None:
            self.expected[id_] = marker
        if len(self.expected) > EXPECTED_MAX:
            self._end(self._take(next(iter(self.expected))))
        if len(self.calls) > WAITING_MAX:
            self._end(self._take(next(iter(self.calls))))

    def _end(self, timed: TimedCall | None) -> None:
        if timed is not None:
            self._on_ended(timed)


def first_cause(kind: str) -> Cause:
    """Return the cause to which the time of an ordinary request (not a long poll) of this kind is attributed."""
    return "commit" if kind in ("write", "open") else "read"
