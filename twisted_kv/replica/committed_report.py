"""What the controllers know of the entries that a group has committed.

The leader of a group reports its last committed entry. A server reads the report when it starts, since its directory
may have been set back to an older copy: without that entry it does not lead (consensus/types.Restored).
While the controllers are away, it takes the report from a member that runs. If none runs, it waits.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.defer import Deferred
from twisted.logger import Logger

from twisted_kv.consensus.types import Position, Restored
from twisted_kv.errors import KVError
from twisted_kv.replica.ready_loop import Replica
from twisted_kv.state_machine.commands import Read
from twisted_kv.state_machine.controller_commands import CONFIGURATION_QUERIES, ConfigurationAnswer, QueryConfiguration
from twisted_kv.transport.protocol import CTL_QUERY

if TYPE_CHECKING:
    from twisted_kv.replica.greetings import Greetings
    from twisted_kv.replica.member_parts import MemberParts
    from twisted_kv.replica.member_record import MemberRecord

log: Final = Logger()
READ_SECONDS: Final = 2.0
"""Long enough for an election of the controllers: all machines may have started at once."""
REPORT_SECONDS: Final = 10.0

AskControllers = Callable[[str, bytes, float], Deferred[Any]]
"""(verb, body, timeout) → answer of the leading controller."""


async def read_report(
    parts: MemberParts, record: MemberRecord, greetings: Greetings, restored: Restored
) -> Position | None:
    """Return the last entry that a group has reported, and warn if a directory lacks it.

    Position(): it has reported none. None: neither the controllers nor a running member have answered.
    """
    if parts.ask_controllers is None or not restored.hard_state.term:  # nothing can be missing in a new directory
        return Position()
    identity = record.members.identity
    query = CONFIGURATION_QUERIES.encode(QueryConfiguration(-1, parts.gid, identity=identity))
    try:
        answer = await parts.ask_controllers(CTL_QUERY, query, READ_SECONDS)
    except KVError:
        hellos = await greetings.ask_all(sorted({*parts.peers.values(), *record.listed.values()}))
        own = [each for each in hellos if each and each.membership and each.membership.members.identity == identity]
        reports = [each.reported for each in own if each.reported is not None]
        if not reports:
            return None
        committed, term = max(reports)
    else:
        if not isinstance(answer, ConfigurationAnswer) or answer.claimed_by not in ("", identity):
            return Position()
        term, committed = answer.committed
    last = restored.entries[-1].index if restored.entries else restored.boundary.index
    if last < committed:
        log.warn(
            "The log ends at entry {last}, but the group had committed entry {committed}: this server does not lead "
            "until it has copied that",
            event="entries_missing",
            **parts.log_fields,
            last=last,
            committed=committed,
        )
    return Position(committed, term)


async def find_committed(replica: Replica) -> tuple[int, int]:
    """Return (term, index) of an entry that this leader has just committed; (0, 0) if it leads no longer."""
    term = replica.standing.term
    await replica.read(Read(()))  # it has committed an entry of its own term, and applied all before it
    return (term, replica.applied) if replica.is_leader and replica.standing.term == term else (0, 0)
