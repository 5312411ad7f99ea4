"""Finds the members of a group at new addresses.

The log contains the address of each member. After a move, or when a network gets other numbers, the present ones are in
the options of the servers (``--peer``). A new address is used if the same directory answers there, and not at the old
one: otherwise somebody has copied it, and the server that is not at the address in the log stops.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

from twisted.logger import Logger

from twisted_kv.consensus.types import NodeID
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.replica.membership.member_record import MemberRecord
from twisted_kv.transport.protocol import Hello

_log: Final = Logger("twisted_kv.replica.addresses.Addresses")
CHECK_SECONDS: Final = 5.0


class Addresses:
    """The addresses in the options of one member.

    Args:
        ask: returns the greeting of the server at an endpoint; None if there is none.
    """

    def __init__(self, parts: MemberParts, record: MemberRecord, ask: Callable[[str], Awaitable[Hello | None]]) -> None:
        self._parts = parts
        self._record = record
        self._ask = ask
        self._checking: set[NodeID] = set()
        self._copies: dict[NodeID, str] = {}
        self._next_check = 0.0

    async def check_listed(self) -> None:
        """Check the listed addresses that the group does not know, but not too often."""
        now = self._parts.clock.seconds()
        if now >= self._next_check:
            self._next_check = now + CHECK_SECONDS
            for node, endpoint in self._record.listed.items():
                await self.check(node, endpoint)

    async def check(self, node: NodeID, endpoint: str) -> None:
        """Use this address of a member if its directory answers only there."""
        member, known = self._record.members.find(node), self._parts.peers.get(node, "")
        if member is None or endpoint in ("", known) or node in self._checking:
            return
        self._checking.add(node)
        found: dict[str, float] = {}
        for address in (known, endpoint):
            hello = await self._ask(address) if address else None
            if hello is not None and (hello.node, hello.incarnation) == (node, member.incarnation):
                found[address] = hello.started_at
        self._checking.discard(node)
        if len({*found.values()}) > 1 and self._copies.get(node) != endpoint:
            self._copies[node] = endpoint
            _log.error(
                "Node {other} runs at {before} and at {endpoint}, with copies of one directory: stop the older one",
                event="directory_copied",
                **self._parts.log_fields,
                other=node,
                before=known,
                endpoint=endpoint,
            )
        elif [*found] == [endpoint]:
            self._parts.peers[node] = endpoint
            _log.info(
                "Node {other} has moved from {before} to {endpoint}",
                event="address_changed",
                **self._parts.log_fields,
                other=node,
                before=known,
                endpoint=endpoint,
            )
