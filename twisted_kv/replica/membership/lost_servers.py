"""Checks whether the servers that were lost before a recovery have come back."""

from collections.abc import Collection, Mapping
from functools import partial
from typing import Final

import msgspec

from twisted_kv.errors import StartRefused
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.replica.membership.fencing import Moment, refusal_of
from twisted_kv.replica.membership.handshakes import Handshakes
from twisted_kv.replica.membership.member_record import MemberRecord

LOST_FACT: Final = "lost"
"""Name of the fact with the endpoints of the servers without which a group was recovered, as far as they were known."""
CHECKED_FACT: Final = "checked"
"""Name of the fact with the identity of the recovery after which the servers in LOST_FACT did not answer."""


def lost_endpoints(parts: MemberParts, listed: Mapping[int, str]) -> Collection[str]:
    """Return the possible endpoints of the lost servers; empty if this directory was not recovered."""
    lost = parts.directory.log.identity().get(LOST_FACT)
    # The options (``listed``) have the endpoints with which the group has formed.
    return sorted({*listed.values(), *msgspec.json.decode(lost, type=list[str])} - {""}) if lost else []


async def check_recovery(parts: MemberParts, record: MemberRecord, handshakes: Handshakes) -> None:
    """Contact the lost servers before a start. They stop when they learn of the recovery.

    Raises:
        StartRefused: one of them was also recovered, or a majority of them is running at the first start.
    """
    log, members, lost = parts.directory.log, record.members, lost_endpoints(parts, record.listed)
    if not lost:
        return
    if refusal := refusal_of(log.identity(), members.identity):
        raise StartRefused(refusal)
    is_first = log.identity().get(CHECKED_FACT) != members.identity
    answers = dict(zip(lost, await handshakes.ask_all(lost), strict=True))
    if stop_reason := handshakes.judge(Moment.RECOVERED_FIRST_START if is_first else Moment.RECOVERED_START, answers):
        await record.stop_for_good(stop_reason)
    if is_first:
        await parts.log_disk.run(partial(log.bind, {CHECKED_FACT: members.identity}))
