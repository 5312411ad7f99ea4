"""The handshake (PEER_HELLO) by which the servers of a group exchange their membership records.

A server trusts only responses, because they come from an address that it chose. An incoming request merely prompts the
server to send its own handshake.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final

import msgspec
from twisted.internet.defer import Deferred, ensureDeferred
from twisted.logger import Logger

from twisted_kv.common.codec import Malformed
from twisted_kv.common.scheduling.waiting import gather
from twisted_kv.interfaces import LostAnswer, NotSent
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.replica.membership.fencing import Evidence, Moment, StopReason, must_stop
from twisted_kv.replica.membership.member_record import MemberRecord
from twisted_kv.state_machine.members import CONTROLLERS
from twisted_kv.transport.peer_messages import HELLO, Hello
from twisted_kv.transport.protocol import PEER_HELLO

_log: Final = Logger(__name__)
CALL_SECONDS: Final = 1.0
OTHER_VERSION: Final = "runs a version of twisted-kv that cannot be in a group with this one: upgrade it"


def group_name(gid: int) -> str:
    """Return the name of a group for messages.

    >>> group_name(7), group_name(0)
    ('group 7', 'the controllers')
    """
    return "the controllers" if gid == CONTROLLERS else f"group {gid}"


class Handshakes:
    """Sends and reads the handshakes of one server."""

    def __init__(self, parts: MemberParts, record: MemberRecord) -> None:
        self._parts = parts
        self._record = record
        self._started_at = parts.clock.seconds()
        self._has_logged_other_group = False
        self._other_versions: set[str] = set()

    def own(self, **fields: Any) -> Hello:
        """Return the handshake of this server, with these additional fields."""
        parts, record = self._parts, self._record
        sender = (parts.kind, parts.gid, parts.node, record.incarnation, parts.consensus)
        options = {"endpoint": record.listed.get(parts.node, ""), "is_spare": parts.is_spare}
        return msgspec.structs.replace(Hello(*sender, record.phase, started_at=self._started_at), **options, **fields)

    def read(self, body: bytes) -> Hello | None:
        """Return the handshake in a request; None if it is malformed or from a server of another group."""
        try:
            hello = HELLO.decode(body)
        except Malformed:
            return None
        if self._is_for_this_group(hello):
            return hello
        if not self._has_logged_other_group:  # only once: anybody can send such a handshake
            self._has_logged_other_group = True
            _log.error(
                "Node {node} is of {kind} {gid} with {consensus}, not of this group; its messages are ignored",
                event="stranger_heard",
                node=hello.node,
                kind=hello.kind,
                gid=hello.gid,
                consensus=hello.consensus,
            )
        return None

    async def answer_of(self, endpoint: str) -> Hello | str:
        """Return the handshake of the server at an endpoint, or a message that explains why it is unusable."""
        body = HELLO.encode(self.own(membership=self._record.membership))
        try:
            hello = HELLO.decode(await self._parts.network.call(endpoint, PEER_HELLO, body, CALL_SECONDS))
        except (NotSent, LostAnswer) as error:
            return str(error)
        except Malformed:
            problem = f"{endpoint} {OTHER_VERSION}"
            if endpoint not in self._other_versions:
                self._other_versions.add(endpoint)
                _log.error("{error}", event="hello_unreadable", error=problem)
            return problem
        if self._is_for_this_group(hello):
            return hello
        core = (
            f" with {hello.consensus}, not {self._parts.consensus}" if hello.consensus != self._parts.consensus else ""
        )
        return f"{endpoint} is node {hello.node} of {group_name(hello.gid)}{core}"

    async def ask(self, endpoint: str) -> Hello | None:
        """Return the handshake of the server at an endpoint, or None if no server of this group responds."""
        answer = await self.answer_of(endpoint) if endpoint else None
        return answer if isinstance(answer, Hello) else None

    def ask_all(self, endpoints: Iterable[str]) -> Deferred[list[Hello | None]]:
        """Ask several servers at the same time."""
        return gather([ensureDeferred(self.ask(endpoint)) for endpoint in endpoints])

    def judge(self, moment: Moment, answers: Mapping[str, Hello | None]) -> StopReason | None:
        """Return why this server must stop, given each endpoint's response; None if it may continue."""
        received = {endpoint: hello for endpoint, hello in answers.items() if hello is not None}
        return must_stop(moment, Evidence(self.own(), self._record.members, received))

    async def find_copy(self, endpoints: Collection[str]) -> StopReason | None:
        """Return a reason to stop if a copy of this directory is running at an address where this member is expected.

        Args:
            endpoints: the expected addresses. They are not contacted if one of them is this server's own.
        """
        others = () if self.own().endpoint in endpoints else endpoints
        return self.judge(Moment.OWN_ADDRESS, {endpoint: await self.ask(endpoint) for endpoint in others})

    def _is_for_this_group(self, hello: Hello) -> bool:
        parts = self._parts
        return (hello.kind, hello.gid, hello.consensus) == (parts.kind, parts.gid, parts.consensus)
