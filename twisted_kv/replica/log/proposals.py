"""Puts a leader's commands into its log, so that no command delays the others for long.

All commands wait in one queue (fair_queue). Two kinds of commands get special treatment:

- A large command is logged in *fragments*, and other commands can be logged between them (state_machine/fragments). The
  state machine collects the fragments of one command at a time, so other large commands must wait.
- A long-running command reserves its shards. This reservation is called a *hold*, and there is at most one at a time.
  The leader applies the command interleaved with later commands, and proposes no command that uses the reserved shards
  until it has finished. Commands on different shards commute, so the followers reach the same state although they apply
  everything in log order.

Once a command's first fragment is logged, the command must not wait for a hold, because all other large commands would
wait with it. It therefore starts only when no hold conflicts with it, and no conflicting hold starts before its last
fragment is logged.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from twisted.internet.defer import Deferred, ensureDeferred, fail, succeed
from twisted.python.failure import Failure

from twisted_kv.common.codec import Codec, Malformed
from twisted_kv.common.constants import ELECTION_TICKS, KIB
from twisted_kv.common.scheduling.callers import BEGUN_WORK, Caller
from twisted_kv.consensus.types import NotLeader, Ticket
from twisted_kv.replica.log.fair_queue import FairQueue
from twisted_kv.replica.log.pending import LeadershipLost, Overwritten, PendingCommands
from twisted_kv.replica.member_parts import IShardedMachine, MemberParts
from twisted_kv.state_machine.commands import GROUP_COMMANDS, SetMembers, Write
from twisted_kv.state_machine.fragments import INCOMPLETE, Fragment
from twisted_kv.state_machine.group.used_shards import used_shards
from twisted_kv.state_machine.slices import Work, returning

WINDOW_BYTES: Final = 512 * KIB
"""The most bytes of client commands that a group logs in one round trip. It grows with ``--round-trip-ms``."""
PIECE_BYTES: Final = 64 * KIB
"""Applying one piece of long work takes about as long as logging this many bytes."""
_SET_MEMBERS: Codec[SetMembers] = Codec(SetMembers)


class Hold:
    """A long-running command's exclusive reservation of its shards.

    Args:
        then: called with the command's reply. It returns further work to run while the shards are still reserved, and
            that work's result replaces the reply.

    Attributes:
        ticket: the command's position in the log, once it is proposed.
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
        """Apply the command, and then run the work that ``then`` returns."""
        reply = yield from applying
        return (yield from self._then(reply))


class _Proposal:
    """A command that is waiting to be logged.

    Attributes:
        is_large: whether it needs fragments.
        shards: the shards that the command uses, or None until they are first needed to check for a conflict.
    """

    __slots__ = ("command", "has_waited", "hold", "is_large", "shards")

    def __init__(self, command: bytes, is_large: bool, hold: Hold | None) -> None:
        self.command = command
        self.is_large = is_large
        self.hold = hold
        self.has_waited = False
        self.shards: frozenset[int] | None = None


class Proposals:
    """The commands of one replica that are not in its log yet.

    Args:
        propose: passes a command to the core; raises NotLeader.
        on_released: called when a long command releases its shards. It returns a Deferred that fires when the calls
            that waited for those shards have resumed.

    Attributes:
        hold: the shard reservation of the long command that is in the log, or None.
    """

    def __init__(
        self,
        parts: MemberParts,
        propose: Callable[[bytes], Ticket],
        pending: PendingCommands,
        on_released: Callable[[], Deferred[Any]],
    ) -> None:
        self._group = parts.group_machine
        self._random = parts.random
        self._settings = parts.settings
        self._propose = propose
        self._pending = pending
        self._on_released = on_released
        self._queue = FairQueue(parts.clock, WINDOW_BYTES * max(ELECTION_TICKS, parts.election_ticks) // ELECTION_TICKS)
        self._fragmenting: _Proposal | None = None
        self._is_releasing = False
        self.hold: Hold | None = None

    @property
    def _holding_group(self) -> IShardedMachine:
        assert self._group is not None, "only a group has shards to hold"
        return self._group

    def submit(self, command: bytes, caller: Caller | None, hold: Hold | None, keys: int) -> Deferred[Any]:
        """Queue a command for the log. See ``Replica.submit``."""
        is_large = len(command) > self._settings.large_bytes and self._may_fragment(command)
        size = len(command) + (keys and keys * PIECE_BYTES // self._settings.machine.piece_keys)
        return self._enqueue(_Proposal(command, is_large, hold), caller, size)

    def release(self, hold: Hold) -> None:
        """Release a long command's shards. The calls that waited for them resume before a client can reserve any."""
        if hold is self.hold:
            self.hold, self._is_releasing = None, True
            self._holding_group.hold(frozenset())
            self._queue.advance()
            self._on_released().addCallback(self._allow_holds)

    def _allow_holds(self, _: object) -> None:
        self._is_releasing = False
        self._queue.advance()

    def stop(self) -> None:
        """Fail all waiting commands. Reserved shards stay reserved, because their command may be partly applied."""
        self.hold = None
        self._queue.advance()

    def _enqueue(self, proposal: _Proposal, caller: Caller | None, size: int) -> Deferred[Any]:
        start, is_blocked = partial(self._start, proposal), partial(self._is_blocked, proposal, caller)
        if caller is None:
            done = self._queue.run_system_command(start, is_blocked)
        elif caller is not BEGUN_WORK and not proposal.is_large:
            done = self._queue.run(caller.writes, size, start, is_blocked)
        else:  # a hold lasts long, and a large command needs the window for its fragments
            is_plain = proposal.hold is None and not proposal.is_large
            done = self._queue.run_piece(size if is_plain else 0, start, is_blocked)
        proposal.has_waited = True
        return done

    def _is_blocked(self, proposal: _Proposal, caller: Caller | None) -> bool:
        fragmenting = self._fragmenting
        if fragmenting is not None and (proposal.is_large or self._conflicts(fragmenting, proposal.hold)):
            return True
        if proposal.hold is not None and self._is_releasing and caller is not None:
            return True
        return self._conflicts(proposal, self.hold)

    def _conflicts(self, proposal: _Proposal, hold: Hold | None) -> bool:
        """Return whether a command must wait for ``hold``: it uses a reserved shard, or needs its own reservation."""
        if hold is None or proposal.hold is not None:
            return hold is not None
        if proposal.shards is None:
            count = len(self._holding_group.configuration.shards)
            proposal.shards = frozenset(used_shards(GROUP_COMMANDS.decode(proposal.command), count))
        return not hold.shards.isdisjoint(proposal.shards)

    def _start(self, proposal: _Proposal) -> Deferred[Any]:
        """Log a command. An unfragmented write is rejected instead if all its shards moved away while it waited."""
        if proposal.is_large:
            return ensureDeferred(self._submit_fragments(proposal))
        if proposal.has_waited and self._group is not None:
            write = GROUP_COMMANDS.decode(proposal.command)
            if isinstance(write, Write) and (misrouted := self._group.wrong_group_outcomes(write)) is not None:
                return succeed(misrouted)
        if proposal.hold is not None:
            return self._append_held(proposal.command, proposal.hold)
        return self._append(proposal.command)

    def _may_fragment(self, command: bytes) -> bool:
        """Return whether a command may be fragmented. SetMembers may not, because recovery searches the log for it."""
        if self._group is None:
            return False
        try:
            _SET_MEMBERS.decode(command)
        except Malformed:
            return True
        return False

    async def _submit_fragments(self, proposal: _Proposal) -> Any:
        """Log all fragments. The last one executes the command, unless an earlier one was lost."""
        command, hold, size = proposal.command, proposal.hold, self._settings.fragment_bytes
        id_, starts = self._random.getrandbits(63), range(0, len(command), size)

        def encode(number: int) -> bytes:
            data = command[starts[number] : starts[number] + size]
            return GROUP_COMMANDS.encode(Fragment(id_, number, len(starts), data))

        def log(number: int, started: Deferred[None]) -> Deferred[Any]:
            try:
                return self._append(encode(number))
            finally:
                started.callback(None)

        failures: list[Failure] = []
        last, self._fragmenting = len(starts) - 1, proposal
        try:
            for number in range(last):  # queue one at a time, so that other pieces can interleave
                started: Deferred[None] = Deferred()
                self._queue.run_piece(size, partial(log, number, started)).addErrback(failures.append)
                await started
                if failures:
                    failures[0].trap(LeadershipLost, Overwritten)
                    raise Overwritten  # without its last fragment the command has no effect
            applied = self._append(encode(last)) if hold is None else self._append_held(encode(last), hold)
        finally:
            self._fragmenting = None
            self._queue.advance()
        reply = await applied
        if reply is INCOMPLETE:
            raise Overwritten
        return reply

    def _append(self, logged: bytes, hold: Hold | None = None) -> Deferred[Any]:
        try:
            ticket = self._propose(logged)
        except NotLeader:
            return fail(Overwritten())
        if hold is not None:
            self.hold, hold.ticket = hold, ticket
            self._holding_group.hold(hold.shards)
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
