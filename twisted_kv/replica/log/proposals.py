"""Decides when a leader proposes a command, so that no caller delays the others for long.

Three rules apply to a command on its way into the log (docs/internals/design.md, "Fair shares" and "Long work"):

1. It waits for its caller's turn (fair_queue).
2. A large command is logged in fragments, between which the commands of others pass (state_machine/fragments).
3. A command whose execution takes long *holds* its shards. The leader applies it beside the later commands, and until
   then proposes none that uses these shards. Commands on different shards commute, so the followers reach the same
   state although they apply all of them in order.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from twisted.internet.defer import Deferred, ensureDeferred, fail, succeed
from twisted.python.failure import Failure

from twisted_kv.codec import Codec, Malformed
from twisted_kv.consensus.types import NotLeader, Ticket
from twisted_kv.constants import KIB
from twisted_kv.replica.log.fair_queue import SMALL_BYTES, FairQueue
from twisted_kv.replica.log.pending import LeadershipLost, Overwritten, PendingCommands
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.scheduling.callers import Caller
from twisted_kv.scheduling.tasks import Occurrence
from twisted_kv.scheduling.waiting import wait_for_all
from twisted_kv.state_machine.commands import GROUP_COMMANDS, SetMembers, Write
from twisted_kv.state_machine.feature_level import PIECES_LEVEL
from twisted_kv.state_machine.fragments import INCOMPLETE, Fragment
from twisted_kv.state_machine.slices import Work, returning

LARGE_BYTES = 640 * KIB
"""A longer command is logged in fragments. A Clerk's batch of several calls is shorter."""
FRAGMENT_BYTES = 128 * KIB
"""Neither is a constant: in some simulated runs they are small."""
_SET_MEMBERS: Codec[SetMembers] = Codec(SetMembers)


class Hold:
    """The shards of a command that takes long.

    Args:
        then: returns further work on these shards from the reply to the command. Its result replaces the reply.

    Attributes:
        ticket: of the command, once it is proposed.
        has_begun: whether the command is being applied.
        result: fires when the work has ended.
    """

    def __init__(self, shards: frozenset[int], then: Callable[[Any], Work[Any]] = returning) -> None:
        self.shards = shards
        self._then = then
        self.ticket: Ticket | None = None
        self.has_begun = False
        self.result: Deferred[Any] = Deferred()

    def complete(self, applying: Work[Any]) -> Work[Any]:
        """Apply the command, and do the further work."""
        reply = yield from applying
        return (yield from self._then(reply))


class Proposals:
    """The commands of one replica that are not in its log yet.

    Args:
        propose: passes a command to the core; raises NotLeader.
        on_released: called when shards are no longer held.

    Attributes:
        hold: of the one long command that is in the log.
    """

    def __init__(
        self,
        parts: MemberParts,
        propose: Callable[[bytes], Ticket],
        pending: PendingCommands,
        on_released: Callable[[], None],
    ) -> None:
        self._machine: Any = parts.machine  # only that of a group gets holds and fragments
        self._is_group = parts.kind == "group"
        self._random = parts.random
        self._propose = propose
        self._pending = pending
        self._on_released = on_released
        self._queue = FairQueue(parts.clock)
        # The state machine collects the fragments of one command at a time.
        self._large_queue = FairQueue(parts.clock, window_bytes_max=1)
        self._own = Caller()  # the fragments use its share, so that their caller's small commands pass them
        self._released = Occurrence()
        self.hold: Hold | None = None

    def submit(self, command: bytes, caller: Caller | None, hold: Hold | None) -> Deferred[Any]:
        """As ``Replica.submit``."""
        if len(command) > LARGE_BYTES and self._may_fragment(command):
            share, start = (caller or self._own).large_writes, partial(self._start_fragments, command, hold)
            return self._large_queue.run(share, SMALL_BYTES + len(command), start, caller is not None)
        return self._submit(command, command, caller, hold)

    def release(self, hold: Hold) -> None:
        """End a hold, and continue with the commands that have waited for it."""
        if hold is self.hold:
            self.hold = None
            self._machine.hold(frozenset())
            # Commands that begin to wait during the next call wait for another hold.
            released, self._released = self._released, Occurrence()
            self._on_released()
            released.happen()

    def stop(self) -> None:
        """Let all waiting commands fail. The shards stay held, since their command may be applied only in part."""
        self.hold = None
        self._released.happen()

    def _may_fragment(self, command: bytes) -> bool:
        """A SetMembers stays whole, since recovery looks for it in the entries of a log."""
        if not self._is_group or self._machine.level < PIECES_LEVEL:
            return False
        try:
            _SET_MEMBERS.decode(command)
        except Malformed:
            return True
        return False

    def _start_fragments(self, command: bytes, hold: Hold | None) -> Deferred[Any]:
        return ensureDeferred(self._submit_fragments(command, hold))

    async def _submit_fragments(self, command: bytes, hold: Hold | None) -> Any:
        """Log all fragments. The last one executes the command, so the rules for the command apply to that one."""
        id_, starts = self._random.getrandbits(63), range(0, len(command), FRAGMENT_BYTES)

        def encode(number: int) -> bytes:
            data = command[starts[number] : starts[number] + FRAGMENT_BYTES]
            return GROUP_COMMANDS.encode(Fragment(id_, number, len(starts), data))

        def log(number: int) -> Deferred[Any]:
            return self._append(encode(number))

        last = len(starts) - 1
        try:
            run = partial(self._queue.run, self._own.writes, FRAGMENT_BYTES, may_refuse=False)
            await wait_for_all([run(partial(log, number)) for number in range(last)])
        except (LeadershipLost, Overwritten):
            raise Overwritten from None  # without its last fragment the command has no effect
        reply = await self._submit(encode(last), command, None, hold)
        if reply is INCOMPLETE:
            raise Overwritten
        return reply

    def _submit(self, logged: bytes, command: bytes, caller: Caller | None, hold: Hold | None) -> Deferred[Any]:
        """Log a command, or its last fragment. What waits for a hold takes no room in the queue meanwhile."""
        if self.hold is not None and (hold is not None or self._machine.uses_held(GROUP_COMMANDS.decode(command))):
            return self._released.wait().addCallback(lambda _: self._continue(logged, command, caller, hold))
        if hold is not None:
            return self._append_held(logged, hold)
        if caller is None:
            return self._append(logged)
        # A hold may begin while the command is in the queue.
        has_waited = False

        def start() -> Deferred[Any]:
            return (self._continue if has_waited else self._submit)(logged, command, None, None)

        done = self._queue.run(caller.writes, len(logged), start)
        has_waited = True
        return done

    def _continue(self, logged: bytes, command: bytes, caller: Caller | None, hold: Hold | None) -> Deferred[Any]:
        """Go on with a command that has waited. A write is not logged if all its shards have left meanwhile."""
        write = GROUP_COMMANDS.decode(command) if self._is_group and logged is command else None
        if type(write) is Write and (turned_away := self._machine.wrong_group_outcomes(write)) is not None:
            return succeed(turned_away)
        return self._submit(logged, command, caller, hold)

    def _append(self, logged: bytes, hold: Hold | None = None) -> Deferred[Any]:
        try:
            ticket = self._propose(logged)
        except NotLeader:
            return fail(Overwritten())
        if hold is not None:
            self.hold, hold.ticket = hold, ticket
            self._machine.hold(hold.shards)
        return self._pending.add(ticket)

    def _append_held(self, logged: bytes, hold: Hold) -> Deferred[Any]:
        def on_applied(reply: Any) -> Any:
            if hold.has_begun and not isinstance(reply, Failure):
                return hold.result
            hold.result.callback(None)  # nobody waits for it
            if not hold.has_begun:  # the leadership has changed, so it is applied in order, if at all
                self.release(hold)
            return reply if isinstance(reply, Failure) else Failure(LeadershipLost())

        return self._append(logged, hold).addBoth(on_applied)
