"""Sends the requests and steps of two-phase commit to the groups that serve their shards, this group included.

Steps of the same kind for the same group share a request if they are sent in the same reactor iteration.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall

from twisted_kv.common.constants import ENTRY_BYTES_MAX, LOCK_POLL_SECONDS
from twisted_kv.common.scheduling.tasks import RunningTasks
from twisted_kv.common.scheduling.twisted_internals import FastDeferred
from twisted_kv.errors import BadRequest, KVError
from twisted_kv.interfaces import LeaderCall
from twisted_kv.replica.handlers.transaction_handlers import verb_of
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.replica.tasks.reconciler import REPEATED_ERRORS
from twisted_kv.state_machine.batch_commands import GROUP_REQUESTS, GroupRequest
from twisted_kv.state_machine.commands import Done, ErrorOutcome, Outcome, WrongGroup
from twisted_kv.state_machine.commit_commands import (
    NO_WAIT,
    AskHome,
    CommitStep,
    CommitSteps,
    Decide,
    Forget,
    LockPart,
    LockWait,
)
from twisted_kv.state_machine.configuration import Configuration
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.shard_routes import Address, address_of, next_addresses, sources_to_ask
from twisted_kv.transport.protocol import ErrorAnswer, Outcomes

REQUEST_SECONDS: Final = LOCK_POLL_SECONDS + 1.0
REQUEST_STEPS_MAX: Final = 256
LARGE_SECONDS_MAX: Final = 20.0
FORGET_SECONDS: Final = 0.1
"""Nothing waits for a Forget, so it is delayed to let many share a log entry."""
REFRESH_SECONDS: Final = 0.2
"""The controllers are asked for the newest configuration at most this often."""
NO_ANSWER: Final = "it has not answered"
_TRUNCATED: Final = ErrorOutcome("Unavailable", NO_ANSWER)

_Steps = list[tuple[CommitStep, Deferred[Outcome]]]


class StepSender:
    """Locates shards by the rule in state_machine/shard_routes, and sends steps to their groups.

    Groups are identified by gid. A source whose gid has since rejoined at other addresses is identified by the negated
    gid.

    Args:
        take_steps: executes requests in this group (replica/handlers/transaction_handlers).
        ask: sends a request to the leader among the given endpoints.
        newest: fetches the newest configuration. The applied one can be out of date while a move blocks the next one.

    Attributes:
        silent: the groups that have given no usable response to their last request.
        stamp: the highest stamp of any answer, or of a client whose transaction waits here. A commit must have it.
    """

    def __init__(
        self,
        parts: MemberParts,
        machine: GroupMachine,
        take_steps: Callable[[GroupRequest], Deferred[Any]],
        ask: LeaderCall,
        newest: Callable[[], Awaitable[Configuration]],
    ) -> None:
        self._bytes_per_second = parts.settings.contention.coordinator.locked_bytes_per_second
        self._gid = parts.gid
        self._machine = machine
        self._take_steps = take_steps
        self._ask = ask
        self._newest = newest
        self._clock = parts.clock
        self._extra_seconds = parts.extra_seconds
        self._fetched = Configuration()
        self._fetched_at = -REFRESH_SECONDS
        # For each shard, the group that a redirect named, and the configuration number that was known at the time.
        self._hints: dict[int, tuple[int, int]] = {}
        self._former: dict[int, Address] = {}
        self._unsent: dict[tuple[int, type], tuple[_Steps, IDelayedCall]] = {}
        self._requests = RunningTasks()
        self._asked_sources: set[int] = set()
        self.silent: set[int] = set()
        self.stamp = 0

    def seconds_for(self, size: int) -> float:
        """Return the extra time to allow for a vote on ``size`` bytes, given that size and the network's latency."""
        return self._extra_seconds + min(size / self._bytes_per_second, LARGE_SECONDS_MAX)

    def gid_of(self, shard: int) -> int:
        """Return the group that probably serves a shard, or 0 if there is none."""
        if self._machine.serves(shard):
            return self._gid
        configuration = self._configuration
        gid, num = self._hints.get(shard, (0, -1))
        return gid if num == configuration.num else configuration.shards[shard]

    def send(self, gid: int, step: CommitStep, wait: LockWait = NO_WAIT) -> Deferred[Outcome]:
        """Send a step once. Fires with its outcome, or with an ErrorOutcome that says why there is none.

        Args:
            wait: how a LockPart waits in the leader's queue. A step that may wait gets its own request.
        """
        outcome: Deferred[Outcome] = FastDeferred()
        kind = type(step)
        if wait.seconds:
            self._requests.start(self._send_steps(gid, [(step, outcome)], wait))
        elif (gid, kind) in self._unsent:
            self._unsent[gid, kind][0].append((step, outcome))
        else:
            timer = self._clock.callLater(FORGET_SECONDS if kind is Forget else 0, self._flush, gid, kind)
            self._unsent[gid, kind] = ([(step, outcome)], timer)
        return outcome

    async def request(self, gid: int, request: GroupRequest) -> Sequence[Outcome] | ErrorOutcome:
        """Send a request once. Return its outcomes, or why there are none: BadRequest if the group has rejected it."""
        answer = await self._call(gid, request)
        outcomes = answer.outcomes if isinstance(answer, Outcomes) else ()
        if all(type(each) is WrongGroup and each.num == 0 for each in outcomes):
            # A group without a configuration does not even know the number of shards.
            is_rejected = isinstance(answer, ErrorAnswer | BadRequest)
            (self.silent.discard if is_rejected else self.silent.add)(gid)
            self._hints = {shard: hint for shard, hint in self._hints.items() if hint[0] != gid}
            self._refresh()
            text = answer.text if isinstance(answer, ErrorAnswer | KVError) else NO_ANSWER
            return ErrorOutcome("BadRequest" if is_rejected else "Unavailable", text)
        self.silent.discard(gid)
        self.stamp = max(self.stamp, answer.stamp)
        for outcome in outcomes:
            if type(outcome) is WrongGroup and not outcome.is_locked:
                self._follow(gid, outcome)
        return outcomes

    def cancel(self) -> None:
        """Cancel all steps. They get no outcome."""
        for _, timer in self._unsent.values():
            timer.cancel()
        self._unsent.clear()
        self._requests.cancel()

    @property
    def _configuration(self) -> Configuration:
        applied = self._machine.configuration
        return self._fetched if self._fetched.num > applied.num else applied

    def _flush(self, gid: int, kind: type) -> None:
        steps: _Steps = []
        size = 0
        for step, outcome in self._unsent.pop((gid, kind))[0]:
            more = len(step.part) if type(step) is LockPart else len(step.result) if type(step) is Decide else 0
            if steps and (size + more > ENTRY_BYTES_MAX or len(steps) == REQUEST_STEPS_MAX):
                self._requests.start(self._send_steps(gid, steps))
                steps, size = [], 0
            steps.append((step, outcome))
            size += more
        self._requests.start(self._send_steps(gid, steps))

    async def _send_steps(self, gid: int, steps: _Steps, wait: LockWait = NO_WAIT) -> None:
        cluster, sent = self._machine.cluster, tuple([step for step, _ in steps])
        answer = await self.request(
            gid, CommitSteps(sent, cluster, wait.seconds, False, True, wait.age, wait.seconds_left)
        )
        outcomes, missing = ((), answer) if isinstance(answer, ErrorOutcome) else (answer, _TRUNCATED)
        for index, (_, waiting) in enumerate(steps):
            if not waiting.called:
                waiting.callback(outcomes[index] if index < len(outcomes) else missing)

    async def _call(self, gid: int, request: GroupRequest) -> Any:
        if gid == self._gid:
            return await self._take_steps(request)
        address, verb, body = self._address_of(gid), verb_of(request), GROUP_REQUESTS.encode(request)
        try:
            return await self._ask(
                address[1] if address else (), verb, body, REQUEST_SECONDS + self.seconds_for(len(body))
            )
        except KVError as error:
            return error

    def _address_of(self, gid: int) -> Address | None:
        return self._former[gid] if gid < 0 else address_of(self._configuration, gid)

    def _name_of(self, address: Address) -> int:
        gid = address[0]
        if address == address_of(self._configuration, gid):
            return gid
        self._former[-gid] = address
        return -gid

    def _follow(self, gid: int, answer: WrongGroup) -> None:
        configuration = self._configuration
        self._hints.pop(answer.shard, None)
        if 0 <= answer.shard < len(configuration.shards):
            found = next_addresses(configuration, answer.shard, self._address_of(gid), answer)
            # Until this group reaches the controllers, only other groups can name a later holder.
            if answer.num > configuration.num and (named := address_of(configuration, answer.gid)):
                found = [named]
            if hinted := min(map(self._name_of, found), key=self.silent.__contains__, default=0):
                self._hints[answer.shard] = (hinted, configuration.num)
        if answer.num != self._configuration.num or not answer.gid:
            self._refresh()

    def _refresh(self) -> None:
        if self._clock.seconds() >= self._fetched_at + REFRESH_SECONDS:
            self._fetched_at = float("inf")
            self._requests.start(self._fetch())

    async def _fetch(self) -> None:
        try:
            with suppress(*REPEATED_ERRORS):
                self._fetched = await self._newest()
        finally:
            self._fetched_at = self._clock.seconds()
        waiting = [shard for shard, gid in enumerate(self._configuration.shards) if gid in self.silent]
        for address, shards in sources_to_ask(self._configuration, waiting).items():
            if (gid := self._name_of(address)) not in self._asked_sources:
                self._requests.start(self._ask_source(gid, shards))

    async def _ask_source(self, gid: int, shards: Sequence[int]) -> None:
        """Find out which of these shards the source ``gid`` still serves, because their new owner is unresponsive.

        The source is sent a dummy AskHome for each shard, and later steps are routed to it if it answers.
        """
        steps, num = tuple([AskHome((shard, 0, 0), shard, 0) for shard in shards]), self._configuration.num
        self._asked_sources.add(gid)
        try:
            answer = await self._call(gid, CommitSteps(steps, self._machine.cluster))
        finally:
            self._asked_sources.remove(gid)
        for shard, outcome in zip(shards, answer.outcomes if isinstance(answer, Outcomes) else (), strict=False):
            if type(outcome) is Done:
                self._hints[shard] = (gid, num)
