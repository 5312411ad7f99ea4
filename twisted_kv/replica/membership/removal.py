"""The last phase of a server that was removed from its group.

The server keeps answering handshakes with its membership record until a majority of the remaining voters has begun the
new epoch. Otherwise, if the first voter to begin that epoch were lost, no other server would know of it.
"""

from typing import Final

from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import deferLater
from twisted.logger import Logger

from twisted_kv.common.scheduling.tasks import RunningTasks
from twisted_kv.consensus.quorum import is_quorum
from twisted_kv.errors import StartRefused
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.replica.membership.handshakes import Handshakes
from twisted_kv.replica.membership.member_record import MemberRecord
from twisted_kv.state_machine.members import REMOVED_FACT, Relation
from twisted_kv.transport.peer_messages import Hello

_log: Final = Logger(__name__)
ASK_SECONDS: Final = 0.5
KNOWN: Final = "known"
"""Value of REMOVED_FACT when the others know of the removal."""
REMOVED: Final = (
    "this server was removed from its group, or has returned with a newer directory; this directory "
    "cannot be used again. To add the server again, start it with an empty directory and --join. If it was removed, "
    "also give it a new --node"
)


class MemberRemoved(StartRefused):
    """The server stops because it is no longer a member of its group."""


class Removal:
    """The phase of a server whose directory is no longer a member."""

    def __init__(self, parts: MemberParts, record: MemberRecord, handshakes: Handshakes) -> None:
        self._parts = parts
        self._record = record
        self._handshakes = handshakes
        self._telling = RunningTasks()
        self._stopped = False

    def run(self) -> Deferred[None]:
        """Fire when the server can stop, or was stopped."""
        if self._parts.directory.log.identity().get(REMOVED_FACT) != KNOWN:
            return self._telling.start(self._tell_remaining())
        return succeed(None)

    def answer(self, hello: Hello) -> Hello:
        """Return the answer to a handshake."""
        remains = self._record.members.find(hello.node) is not None
        return self._handshakes.own(membership=self._record.membership if remains else None)

    def stop(self) -> None:
        """Stop asking."""
        self._stopped = True
        self._telling.cancel()

    async def _tell_remaining(self) -> None:
        has_logged = False
        while not await self._is_known():
            if self._stopped:
                return
            if not has_logged:
                has_logged = True
                _log.info(
                    "Removed from the group: stops when most of nodes {voters} know that",
                    event="removal_waits",
                    **self._parts.log_fields,
                    voters=", ".join(map(str, self._record.members.incarnations)),
                )
            await deferLater(self._parts.clock, ASK_SECONDS)
        assert self._record.membership is not None
        await self._record.mark(self._record.membership.facts | {REMOVED_FACT: KNOWN})

    async def _is_known(self) -> bool:
        """Return whether a majority of the remaining voters has begun the epoch that excludes this server.

        The handshake that this sends also prompts each voter to fetch the new membership record.
        """
        members = self._record.members
        epochs = {
            answer.node: answer.membership.members.epoch
            for answer in await self._handshakes.ask_all(voter.endpoint for voter in members.voters)
            if answer is not None and answer.membership is not None
            if members.relation_of(answer.membership.members) is not Relation.OTHER
        }
        begun = {node for node, epoch in epochs.items() if epoch == members.epoch}
        # An epoch cannot end before a majority has begun it.
        return max(epochs.values(), default=0) > members.epoch or is_quorum(begun, frozenset(members.incarnations))
