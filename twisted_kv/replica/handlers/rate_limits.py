"""Assigns each client request to its user, and enforces the users' rate limits (docs/operate/security.md).

The leader keeps a token bucket (common/scheduling/pace) for each limited user, its *allowance*. request_costs says what
a request is charged.

A read waits in its first attempt. A write gets THROTTLED and waits in a long poll, like a write whose key is locked. It
then occupies none of its client's few batches in flight, which lease renewals need, and its client ends the wait early
enough for a definite error.

These handlers wrap the measured ones, so that throttling triggers no alert for latency or overload.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import compress
from typing import Any, Final, Protocol

import msgspec
from msgspec.structs import replace
from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.internet.task import deferLater

from twisted_kv.common.codec import Codec, Malformed
from twisted_kv.common.constants import COMMAND_BYTES_MAX, KIB
from twisted_kv.common.scheduling.callers import CALLER, Caller
from twisted_kv.common.scheduling.fair_order import FairOrder
from twisted_kv.common.scheduling.pace import Pace
from twisted_kv.common.scheduling.tasks import Timer
from twisted_kv.interfaces import Handler
from twisted_kv.replica.handlers import request_costs
from twisted_kv.replica.handlers.base import HandlerContext
from twisted_kv.replica.handlers.group_base import with_locked
from twisted_kv.replica.handlers.lock_queue import limit_poll
from twisted_kv.replica.handlers.request_costs import UNIT_BYTES
from twisted_kv.replica.log.fair_queue import RETRY_SECONDS, WAIT_SECONDS
from twisted_kv.replica.stats import Throttling
from twisted_kv.state_machine.commands import GROUP_COMMANDS, READS, SCANS, Operation, Write, decode_write
from twisted_kv.state_machine.commit_commands import WAIT_REQUESTS, WaitRequest
from twisted_kv.state_machine.outcomes import THROTTLED, TOO_MANY_THROTTLED, Done, Outcome, WrongGroup
from twisted_kv.state_machine.transactions import TRANSACTION_VERBS
from twisted_kv.state_machine.users import USER_PREFIX, Users
from twisted_kv.transport.protocol import ANSWERS, KV_READ, KV_SCAN, KV_WAIT, KV_WRITE, Busy, NotLeading, Outcomes

BURST_SECONDS: Final = 1.0
"""An idle user accumulates the allowance of this many seconds."""
REQUEST_BYTES_MIN: Final = 8 * KIB
"""A waiting request counts as at least this many bytes."""
TICK_SECONDS: Final = 0.001
"""The shortest wait. It is also the backoff of an older client after a throttled read, which delays all its calls."""


class _Addressed(msgspec.Struct, array_like=True, gc=False):
    """The first fields of a Write or a Read."""

    tag: str
    calls: msgspec.Raw
    caller: str = ""


_CODECS: Final[Mapping[str, Codec[Any]]] = {
    **dict.fromkeys((KV_WRITE, KV_READ), Codec(_Addressed, COMMAND_BYTES_MAX)),
    KV_SCAN: SCANS,
    KV_WAIT: WAIT_REQUESTS,
}
_KINDS: Final = {KV_WRITE: "write", KV_READ: "read", KV_SCAN: "scan"}


class IHasUsers(Protocol):
    """A group's state machine."""

    @property
    def users(self) -> Users: ...

    @property
    def level(self) -> int: ...


class Allowance:
    """One user's balance, and the requests that wait for it. The user's callers take turns.

    Attributes:
        rate: the keys per second.
    """

    def __init__(self, clock: IReactorTime, rate: int, waiting_bytes_max: int) -> None:
        self.rate = rate
        self._waiting_bytes_max = waiting_bytes_max
        self._clock = clock
        self._pace = Pace(clock, BURST_SECONDS)
        self._order: FairOrder[Deferred[bool]] = FairOrder()
        self._waiting: dict[Deferred[bool], tuple[int, IDelayedCall]] = {}
        self._waiting_bytes = 0
        self._timer = Timer(clock)

    @property
    def is_available(self) -> bool:
        """Whether a new request may start now."""
        return not self._waiting and self._pace.balance() > 0

    @property
    def is_full(self) -> bool:
        """Whether no more requests may wait."""
        return self._waiting_bytes >= self._waiting_bytes_max

    def set_rate(self, rate: int) -> None:
        """Change the rate, which also applies to the current debt."""
        self._pace.charge(self._pace.balance() * (1 - self.rate / rate))
        self.rate = rate
        self._schedule()

    def charge(self, cost: int) -> None:
        """Subtract a cost from the balance. A negative cost is a refund."""
        self._pace.charge(cost / self.rate)
        if cost < 0:
            self._schedule()

    def wait(self, caller: Caller, size: int, seconds: float) -> Deferred[bool]:
        """Fire with True when a request is admitted, or with False after ``seconds``.

        An admitted request must be charged before its callback returns.
        """
        waiting: Deferred[bool] = Deferred(self._remove)
        size = max(size, REQUEST_BYTES_MIN)
        self._waiting[waiting] = size, self._clock.callLater(seconds, self._end, waiting, False)
        self._waiting_bytes += size
        self._order.add(caller.allowance, waiting)
        if len(self._waiting) == 1:
            self._schedule()
        return waiting

    def release_all(self) -> None:
        """Admit all waiting requests."""
        while self._waiting:
            self._end(next(iter(self._waiting)), True)

    def _schedule(self) -> None:
        self._timer.stop()
        if self._waiting:
            self._timer.start(max(0.0, -self._pace.balance()) + TICK_SECONDS, self._admit)

    def _admit(self) -> None:
        while self._waiting and self._pace.balance() > 0:
            self._order.take(waiting := self._order.first())
            self._end(waiting, True)
        self._schedule()

    def _end(self, waiting: Deferred[bool], is_admitted: bool) -> None:
        self._remove(waiting)
        waiting.callback(is_admitted)

    def _remove(self, waiting: Deferred[bool]) -> None:
        size, timeout = self._waiting.pop(waiting)
        self._waiting_bytes -= size
        self._order.discard(waiting)
        if timeout.active():
            timeout.cancel()
        if not self._waiting:
            self._timer.stop()


class _LimitedRequest:
    """A request of a limited user, whose body may be inside a long poll."""

    def __init__(self, handler: Handler, caller: Caller, user: str, body: bytes, poll: WaitRequest | None) -> None:
        self.caller = caller
        self.user = user
        self.body = body if poll is None else poll.body
        self.poll = poll
        self._handler = handler

    def execute(self, body: bytes, waited: float = 0.0) -> Deferred[bytes]:
        """Call the handler with this body. A long poll has ``waited`` seconds less."""
        if (poll := self.poll) is not None:
            seconds_left = poll.seconds_left and max(TICK_SECONDS, poll.seconds_left - waited)
            seconds = max(0.0, limit_poll(poll.seconds) - waited)
            body = WAIT_REQUESTS.encode(replace(poll, body=body, seconds=seconds, seconds_left=seconds_left))
        return self.caller.call(self._handler, body)


class RateLimits:
    """The users of one member of a group, as its scheduler sees them."""

    def __init__(self, context: HandlerContext, machine: IHasUsers) -> None:
        self._node = context.node
        self._clock = context.long_polls.clock
        self._is_leader: Callable[[], bool] = context.is_leader
        self._stats = context.stats
        self._waiting_bytes_max = context.settings.throttled_bytes_max
        self._machine = machine
        self._users = Users()
        self._is_active = False
        self._usages: dict[str, Caller] = {}
        self._allowances: dict[str, Allowance] = {}
        context.long_polls.on_close(partial(self._adopt, Users()))

    def wrap(self, handlers: Mapping[str, Handler]) -> dict[str, Handler]:
        """Return replacements for the handlers that read and write keys."""
        return {verb: self._wrap(verb, handlers[verb]) for verb in _CODECS}

    def _wrap(self, verb: str, handler: Handler) -> Handler:
        machine, codec = self._machine, _CODECS[verb]

        def handle(body: bytes) -> Deferred[bytes]:
            if machine.users is not self._users:
                self._adopt(machine.users)
            if not self._is_active:
                return handler(body)
            try:
                decoded = codec.decode(body)
            except Malformed:
                return handler(body)  # the handler's answer explains the problem
            user, connection = decoded.caller, CALLER.get() or Caller()
            if (usage := self._usages.get(user)) is None:
                return handler(body)
            if (caller := connection.by_user.get(user)) is None or caller.user is not usage:
                caller = self._add_caller(connection, user)
            if user not in self._allowances:
                return caller.call(handler, body)
            poll = decoded if verb == KV_WAIT else None
            limited = self._limit(
                _KINDS[verb] if poll is None else poll.kind, _LimitedRequest(handler, caller, user, body, poll)
            )
            return limited or caller.call(handler, body)

        return handle

    def _adopt(self, users: Users) -> None:
        """Follow a new user table, and forget the users that it does not have."""
        self._users, self._is_active = users, len(users.users) > 1 or bool(users.rates)
        names = [USER_PREFIX + user.name for user in users.users]
        self._usages = {name: self._usages.get(name) or Caller() for name in names}
        before, self._allowances = self._allowances, {}
        for user, rate in users.rate_by_caller.items():
            self._allowances[user] = (
                before.pop(user) if user in before else Allowance(self._clock, rate, self._waiting_bytes_max)
            )
            self._allowances[user].set_rate(rate)
        self._stats.throttled = {name: self._stats.throttled.get(name, Throttling()) for name, _ in users.rates}
        for allowance in before.values():
            allowance.release_all()

    def _add_caller(self, connection: Caller, user: str) -> Caller:
        if len(connection.by_user) >= len(self._usages):
            connection.by_user = {name: each for name, each in connection.by_user.items() if name in self._usages}
        connection.by_user[user] = Caller(self._usages[user])
        return connection.by_user[user]

    def _limit(self, kind: str, request: _LimitedRequest) -> Deferred[bytes] | None:
        """Answer a request within its user's allowance. Return None if it is not limited, or is invalid."""
        allowance = self._allowances[request.user]
        try:
            if kind == "scan":
                query = request_costs.with_small_pages(SCANS.decode(request.body), allowance.rate)
                request.body = SCANS.encode(query)
                costs = partial(request_costs.cost_of_scan, query), partial(request_costs.cost_of_page, query)
                return ensureDeferred(self._read(request, allowance, *costs))
            if kind == "read":
                keys = max(1, len(READS.decode(request.body).keys))
                return ensureDeferred(self._read(request, allowance, lambda: keys, lambda _: 0))
            if kind == "write" and self._is_leader():
                return ensureDeferred(self._write(request, allowance, decode_write(request.body)))
        except Malformed:
            pass
        return None

    async def _read(
        self, request: _LimitedRequest, allowance: Allowance, named: Callable[[], int], returned: Callable[[Any], int]
    ) -> bytes:
        """Execute a read or a scan. The two functions count the keys in the request and in the answer."""
        if not self._is_leader():
            return await request.execute(request.body)
        began = self._clock.seconds()
        if is_throttled := not allowance.is_available:
            self._count_throttled(request.user, allowance)
            seconds = WAIT_SECONDS if request.poll is None else limit_poll(request.poll.seconds)
            if is_full := allowance.is_full:  # pause here, because a client's backoff would also delay its renewals
                await deferLater(self._clock, RETRY_SECONDS)
            if is_full or not await allowance.wait(request.caller, len(request.body), seconds):
                return ANSWERS.encode(Busy(self._node, TICK_SECONDS, leads=True, is_throttled=True))
        cost = named()
        allowance.charge(cost + len(request.body) // UNIT_BYTES)
        encoded = await request.execute(request.body, self._clock.seconds() - began)
        answer = ANSWERS.decode(encoded)
        if type(answer) is Outcomes:  # a long answer is truncated, and the client asks again for the rest
            unused = cost - sum([type(outcome) is not WrongGroup for outcome in answer.outcomes])
        else:
            unused = cost if isinstance(answer, Busy | NotLeading | WrongGroup) else 0
        allowance.charge(returned(answer) + len(encoded) // UNIT_BYTES - unused)
        if is_throttled and type(answer) is Outcomes:
            return ANSWERS.encode(replace(answer, was_throttled=True))
        return encoded

    async def _write(self, request: _LimitedRequest, allowance: Allowance, write: Write) -> bytes:
        began, operations = self._clock.seconds(), write.operations
        are_free = [*map(request_costs.is_free, operations)]
        if all(are_free):
            return await request.execute(request.body)
        if not allowance.is_available:
            self._count_throttled(request.user, allowance)
            refusal = TOO_MANY_THROTTLED if allowance.is_full else THROTTLED
            if any(are_free):
                free = replace(write, operations=tuple(compress(operations, are_free)))
                return _with_refusals(await request.execute(GROUP_COMMANDS.encode(free)), are_free, refusal)
            if (
                request.poll is None
                or allowance.is_full
                or not await allowance.wait(request.caller, len(request.body), limit_poll(request.poll.seconds))
            ):
                return ANSWERS.encode(Outcomes(self._node, (refusal,) * len(operations), 0, 0, self._machine.level))
        costs = [
            0 if free else request_costs.cost_of_write(each) for each, free in zip(operations, are_free, strict=True)
        ]
        allowance.charge(sum(costs) + len(request.body) // UNIT_BYTES)
        encoded = await request.execute(request.body, self._clock.seconds() - began)
        allowance.charge(
            len(encoded) // UNIT_BYTES + _correction(operations, costs, len(request.body), ANSWERS.decode(encoded))
        )
        return encoded

    def _count_throttled(self, user: str, allowance: Allowance) -> None:
        name, throttled = user.removeprefix(USER_PREFIX), self._stats.throttled
        throttled[name] = Throttling(throttled[name].requests + 1, self._clock.seconds(), allowance.rate)


def _correction(operations: Sequence[Operation], costs: Sequence[int], size: int, answer: Any) -> int:
    """Return what to add to the charge for a batch of ``size`` bytes, given its answer.

    Range reads cost more. The client resends an operation that was not executed, and must not pay for it twice.
    """
    if type(answer) is not Outcomes:
        return -sum(costs) - size // UNIT_BYTES if isinstance(answer, Busy | NotLeading) else 0
    correction = unused_bytes = 0
    for operation, cost, outcome in zip(operations, costs, answer.outcomes, strict=False):
        if type(outcome) is WrongGroup:
            correction -= cost
            unused_bytes += len(operation.key) + len(operation.value or "")
        elif type(outcome) is Done and operation.verb in TRANSACTION_VERBS:
            correction += request_costs.count_returned(operation.value, outcome.value)
    return correction - unused_bytes // UNIT_BYTES


def _with_refusals(encoded: bytes, are_executed: Sequence[bool], refusal: Outcome) -> bytes:
    """Insert ``refusal`` into an answer, for each operation of the batch that was left out of the request."""
    if type(answer := ANSWERS.decode(encoded)) is not Outcomes:
        return encoded
    return ANSWERS.encode(replace(answer, outcomes=with_locked(answer.outcomes, are_executed, refusal)))
