"""What a recovered server does about the servers without which its group was recovered: they may come back."""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from typing import Final

import msgspec

from twisted_kv.consensus.quorum import is_quorum
from twisted_kv.errors import StartRefused
from twisted_kv.replica.greetings import Greetings
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.replica.member_record import MemberRecord

LOST_FACT: Final = "lost"
"""Name of the fact with the endpoints of the servers without which a group was recovered, as far as they were known."""
CHECKED_FACT: Final = "checked"
"""Name of the fact with the identity of the recovery after which the servers in LOST_FACT did not answer."""
REFUSED_FACT: Final = "refused"
"""The same for one after which they did: they have gone on, even if they are down at a later start."""
NOT_LOST: Final = (
    "this directory was recovered, but node {} still run, with all data, and are a majority: move it away, and start "
    "with an empty one"
)
REFUSED_BEFORE: Final = (
    "this directory was recovered, but the other controllers have gone on without it: start them, and this one with an "
    "empty directory. If they are lost for good, recover --again"
)


def lost_endpoints(parts: MemberParts, record: MemberRecord) -> Collection[str]:
    """Return where the lost servers may be; nowhere if this directory was not recovered."""
    lost = parts.directory.log.identity().get(LOST_FACT)
    # The options have the endpoints with which the group has formed.
    return sorted({*record.listed.values(), *msgspec.json.decode(lost, type=list[str])} - {""}) if lost else []


async def check_recovery(parts: MemberParts, record: MemberRecord, greetings: Greetings) -> None:
    """Ask the lost servers before the first start after a recovery: they stop when they learn of it.

    Raises:
        StartRefused: a majority of them still runs, with all writes, or did so at an earlier start.
    """
    log, members, lost = parts.directory.log, record.members, lost_endpoints(parts, record)
    if not lost or log.identity().get(CHECKED_FACT) == members.identity:
        return
    if log.identity().get(REFUSED_FACT) == members.identity:
        raise StartRefused(REFUSED_BEFORE)
    former = {
        answer.node: answer.membership.members
        for answer in await greetings.ask_all(lost)
        if answer is not None and answer.membership is not None
        if answer.membership.members.identity == members.former_identities[-1]
    }
    newest = max(former.values(), key=lambda known: known.epoch, default=None)
    if newest is not None and is_quorum(former.keys(), frozenset(newest.incarnations)):
        await parts.log_disk.run(partial(log.bind, {REFUSED_FACT: members.identity}))
        raise StartRefused(NOT_LOST.format(", ".join(map(str, sorted(former)))))
    await parts.log_disk.run(partial(log.bind, {CHECKED_FACT: members.identity}))
