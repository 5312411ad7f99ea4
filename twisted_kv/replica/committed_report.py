"""What the controllers know of the entries that a group has committed.

The leader of a group reports its last committed entry. A server reads the report when it starts, since its directory
may have been set back to an older copy: without that entry it does not lead (consensus/types.Restored). If the
controllers answer only later, the leader compares the report then (replica/group_tasks).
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
    from twisted_kv.replica.member_parts import MemberParts

log: Final = Logger()
READ_SECONDS: Final = 2.0
"""Long enough for an election of the controllers: all machines may have started at once."""
REPORT_SECONDS: Final = 10.0
ENTRIES_LOST: Final = (
    "this server was elected with the entries up to {first}, but the group had committed entry {reported}: servers "
    "were started with older copies of their directories. Stop the group, and keep these: they may have acknowledged "
    "writes since. See docs/recovery.md"
)

AskControllers = Callable[[str, bytes, float], Deferred[Any]]
"""(verb, body, timeout) → answer of the leading controller."""


async def read_report(parts: MemberParts, identity: str, restored: Restored) -> Position:
    """Return the last entry that a group has reported, and warn if a directory lacks it. Position(): the controllers do
    not answer, or know none."""
    if parts.ask_controllers is None or not restored.hard_state.term:  # nothing can be missing in a new directory
        return Position()
    query = CONFIGURATION_QUERIES.encode(QueryConfiguration(-1, parts.gid, identity=identity))
    try:
        answer = await parts.ask_controllers(CTL_QUERY, query, READ_SECONDS)
    except KVError:
        return Position()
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
