"""Lets a group of two survive the loss of either server, with the controllers deciding which server continues.

A server cannot tell whether its peer has failed or is only unreachable. In primary/backup terms, the controllers act as
the view service. A voter that has not heard from the other voter for an election timeout takes three steps:

1. It asks the controllers whether it could continue alone. If they refuse or do not answer, it changes nothing.
2. It records on disk that it has left the epoch. It never again votes, acknowledges an entry or confirms a read in that
   epoch.
3. It asks the controllers to end the epoch, and retries until they answer. The first server that asks wins, and the
   other server becomes a learner.

Without step 2, the other server could still commit entries beyond the requested end of the epoch. Only a group whose
``replicas`` setting is 2 does this, because a group of three also has two voters while a server is being replaced.
"""

from collections.abc import Callable
from typing import Any, Final

from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from twisted_kv.common.constants import TICK_SECONDS
from twisted_kv.common.scheduling.tasks import RunningTasks
from twisted_kv.consensus.types import NOBODY
from twisted_kv.errors import KVError
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.replica.membership.epochs import Epochs
from twisted_kv.replica.membership.member_record import MemberRecord
from twisted_kv.state_machine.commands import Done, ErrorOutcome
from twisted_kv.state_machine.controller_commands import END_EPOCHS, EndEpoch
from twisted_kv.state_machine.members import PAIR, parse_membership
from twisted_kv.transport.protocol import CTL_END_EPOCH

_log: Final = Logger(__name__)
ASK_SECONDS: Final = 2.0
RETRY_SECONDS: Final = 0.5
TIMEOUTS_WITHOUT_LEADER: Final = 3
"""While there is no leader, a healthy server may send nothing for two election timeouts."""


class Pair:
    """Watches the other voter of a pair, and takes over if it fails.

    Args:
        on_failed: called after an unexpected error; the server must stop.
    """

    def __init__(
        self, parts: MemberParts, record: MemberRecord, epochs: Epochs, on_failed: Callable[[Failure], None]
    ) -> None:
        self._on_failed = on_failed
        self._parts = parts
        self._record = record
        self._epochs = epochs
        self._replica = epochs.replica
        self._watching = RunningTasks()
        self._is_watching = False
        self._stopped = False
        self._problem = ""

    def start(self) -> None:
        """Watch the other voter while there are two. Called again when the members have changed."""
        if self._is_voter_of_pair and not self._is_watching and not self._stopped:
            self._is_watching = True
            self._watching.start(self._watch()).addErrback(self._on_failed)

    def stop(self) -> None:
        """Stop watching."""
        self._stopped = True
        self._watching.cancel()

    @property
    def _is_voter_of_pair(self) -> bool:
        record = self._record
        is_pair = record.members.replicas == PAIR and len(record.members.voters) == PAIR
        return self._parts.ask_controllers is not None and (record.has_left or (is_pair and record.core_id > 0))

    async def _watch(self) -> None:
        parts, heard, ticks, has_leader = self._parts, None, 0, False
        # Count ticks instead of seconds: after this process was paused, the other server's messages may still be
        # unread.
        while self._is_voter_of_pair and not self._stopped:
            await deferLater(parts.clock, TICK_SECONDS)
            ticks -= 1
            # The leader's last message and the loss of its connection can fall into the same tick.
            had_leader, has_leader = has_leader, self._replica.soft_state.leader != NOBODY
            if heard != self._epochs.heard:
                heard, self._problem = self._epochs.heard, ""
                ticks = parts.election_ticks * (1 if has_leader or had_leader else TIMEOUTS_WITHOUT_LEADER)
            if (ticks <= 0 or self._record.has_left) and self._is_voter_of_pair and not await self._go_on_alone():
                await deferLater(parts.clock, RETRY_SECONDS)
        self._is_watching = False

    async def _go_on_alone(self) -> bool:
        """Take the remaining steps to continue alone.

        Return whether the controllers have decided how the epoch ends.
        """
        epochs, heard = self._epochs, self._epochs.heard
        if not self._record.has_left:
            answer = await self._ask(is_query=True)
            if answer != Done("") or heard != epochs.heard or self._replica.disk_stalled or self._stopped:
                return await self._use(answer)
            await epochs.leave()
        return self._record.has_left and await self._use(await self._ask(is_query=False))

    async def _ask(self, is_query: bool) -> Any:
        end = self._epochs.own_end()
        if end is None:
            return ErrorOutcome("Unavailable", "it has not caught up since it votes, or it is being removed")
        assert self._parts.ask_controllers is not None
        request = END_EPOCHS.encode(EndEpoch(self._parts.gid, end.following, end.last, is_query, self._record.cluster))
        try:
            return await self._parts.ask_controllers(CTL_END_EPOCH, request, ASK_SECONDS)
        except KVError:
            return ErrorOutcome("Unavailable", "the controllers do not answer")

    async def _use(self, answer: Any) -> bool:
        if isinstance(answer, ErrorOutcome) and answer.text != self._problem:
            self._problem = answer.text
            _log.warn(
                "The other server is silent, and this one cannot go on alone: {error}",
                event="alone_refused",
                **self._parts.log_fields,
                error=answer.text,
            )
        if not isinstance(answer, Done) or not answer.value or self._stopped:
            return False
        self._epochs.learn(parse_membership(answer.value))
        await self._epochs.wait_until_saved()
        return True
