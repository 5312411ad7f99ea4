"""Checks at startup whether a data directory lacks entries that its group has committed.

A group's leader reports its last committed entry to the controllers (replica/tasks/reporter). A server reads that
report when it starts, because its directory may have been replaced by an older copy, and it does not lead until it has
that entry (consensus/types.Restored). If the controllers are unavailable, the server asks its group's leader. If there
is no leader either, the server waits.

That wait has no time limit. After a power failure, the machines start in any order, so a timeout would skip the check
just when it is needed. The check cannot be made later either, because each election adds an entry to the log, which
would hide the fact that entries are missing.
"""

from contextlib import suppress
from typing import Final

from twisted.internet.task import deferLater
from twisted.logger import Logger

from twisted_kv.common.codec import Malformed
from twisted_kv.common.constants import TICK_SECONDS
from twisted_kv.consensus.types import Position, Restored
from twisted_kv.errors import KVError, StartRefused
from twisted_kv.interfaces import LostAnswer, NotSent
from twisted_kv.replica.member_parts import AskControllers, MemberParts
from twisted_kv.replica.membership.fencing import ABANDONED
from twisted_kv.replica.membership.handshakes import Handshakes
from twisted_kv.replica.membership.member_record import MemberRecord
from twisted_kv.state_machine.commands import Done
from twisted_kv.state_machine.controller_commands import CONFIGURATION_QUERIES, ConfigurationAnswer, QueryConfiguration
from twisted_kv.transport.peer_messages import INDEX_REQUESTS, Hello, IndexRequest
from twisted_kv.transport.protocol import ANSWERS, CTL_QUERY, PEER_INDEX

log: Final = Logger(__name__)
READ_SECONDS: Final = 2.0
"""Long enough for an election of the controllers: all machines may have started together."""


class ReportCheck:
    """The phase before a member runs, in which it waits for its group's last reported entry.

    Args:
        restored: the log of its directory.
    """

    def __init__(self, parts: MemberParts, record: MemberRecord, handshakes: Handshakes, restored: Restored) -> None:
        self._parts = parts
        self._record = record
        self._handshakes = handshakes
        self._restored = restored
        self._attempts = 0
        self._stopped = False

    async def run(self) -> Position | None:
        """Return the last entry that the group has reported; Position() if there is none, None after ``stop``.

        Raises:
            StartRefused: the group was abandoned, or this is its only voter and a copy of its directory is running at
                the address that clients use.
        """
        parts, restored = self._parts, self._restored
        if parts.ask_controllers is None or not restored.hard_state.term:  # nothing can be missing in a new directory
            return Position()
        while (reported := await self._read(parts.ask_controllers)) is None and not self._stopped:
            if not self._attempts:
                log.warn(
                    "This server waits for the controllers: its group has no leader, and its directory may be an "
                    "older copy",
                    event="controllers_missing",
                    **parts.log_fields,
                )
            self._attempts += 1
            await deferLater(parts.clock, TICK_SECONDS)
        if reported is None or self._stopped:
            return None
        last = restored.entries[-1].index if restored.entries else restored.boundary.index
        if last < reported.index:
            log.warn(
                "The log ends at entry {last}, but the group had committed entry {committed}: this server does not "
                "lead until it has copied that",
                event="entries_missing",
                **parts.log_fields,
                last=last,
                committed=reported.index,
            )
        return reported

    def answer(self, hello: Hello) -> Hello:
        """Return the answer to a handshake."""
        return self._handshakes.own()

    @property
    def is_waiting(self) -> bool:
        """Whether the controllers have failed to answer."""
        return bool(self._attempts)

    def stop(self) -> None:
        """Stop asking."""
        self._stopped = True

    async def _read(self, ask_controllers: AskControllers) -> Position | None:
        parts, identity = self._parts, self._record.members.identity
        query = QueryConfiguration(-1, parts.gid, cluster=self._record.cluster, identity=identity)
        answer = None
        with suppress(KVError):
            answer = await ask_controllers(CTL_QUERY, CONFIGURATION_QUERIES.encode(query), READ_SECONDS)
        if isinstance(answer, ConfigurationAnswer):
            if answer.is_abandoned:
                raise StartRefused(ABANDONED)
            # A sole voter has no peers that know its address, so look for a copy where clients expect it.
            expected = answer.configuration.groups.get(parts.gid, ())
            if len(self._record.members.voters) == 1 and (stop_reason := await self._handshakes.find_copy(expected)):
                raise StartRefused(stop_reason.message)
            term, index = answer.committed
            return Position(index, term) if answer.claimed_by in ("", identity) else Position()
        for endpoint in sorted({*parts.peers.values(), *self._record.listed.values()}):
            hello = await self._handshakes.ask(endpoint) if await self._is_leader(endpoint) else None
            if hello is not None and hello.reported is not None:
                return Position(*hello.reported)
        return None

    async def _is_leader(self, endpoint: str) -> bool:
        """Return whether a majority confirms that the server at ``endpoint`` leads this group.

        A leader without that confirmation may be outdated.
        """
        body = INDEX_REQUESTS.encode(IndexRequest(self._parts.gid, self._record.members.identity))
        try:
            answer = await self._parts.network.call(endpoint, PEER_INDEX, body, READ_SECONDS)
            return isinstance(ANSWERS.decode(answer), Done)
        except NotSent, LostAnswer, KVError, Malformed:
            return False
