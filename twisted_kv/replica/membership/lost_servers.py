"""What a recovered server does about the servers without which its group was recovered: they may come back."""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from typing import Final

import msgspec

from twisted_kv.consensus.quorum import is_quorum
from twisted_kv.errors import StartRefused
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.replica.membership.greetings import Greetings
from twisted_kv.replica.membership.member_record import MemberRecord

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
RIVAL: Final = (
    "the controllers were recovered twice, and the other recovery runs at {}: keep only one. If this is the better "
    "one, stop that server, and delete its directory; else delete this directory"
)


def lost_endpoints(parts: MemberParts, record: MemberRecord) -> Collection[str]:
    """Return where the lost servers may be; nowhere if this directory was not recovered."""
    lost = parts.directory.log.identity().get(LOST_FACT)
    # The options have the endpoints with which the group has formed.
    return sorted({*record.listed.values(), *msgspec.json.decode(lost, type=list[str])} - {""}) if lost else []


async def check_recovery(parts: MemberParts, record: MemberRecord, greetings: Greetings) -> None:
    """Ask the lost servers before a start: they stop when they learn of the recovery.

    Raises:
        StartRefused: one of them was recovered too. Or at the first start, a majority of them ran, with all writes.
    """
    log, members, lost = parts.directory.log, record.members, lost_endpoints(parts, record)
    if not lost:
        return
    if log.identity().get(REFUSED_FACT) == members.identity:
        raise StartRefused(REFUSED_BEFORE)
    former = {}
    for endpoint, answer in zip(lost, await greetings.ask_all(lost), strict=True):
        if answer is not None and answer.membership is not None:
            found = answer.membership.members
            if members.is_rival(found):
                raise StartRefused(RIVAL.format(endpoint))
            if found.identity == members.former_identities[-1]:
                former[answer.node] = found
    if log.identity().get(CHECKED_FACT) == members.identity:
        return
    newest = max(former.values(), key=lambda known: known.epoch, default=None)
    if newest is not None and is_quorum(former.keys(), frozenset(newest.incarnations)):
        await parts.log_disk.run(partial(log.bind, {REFUSED_FACT: members.identity}))
        raise StartRefused(NOT_LOST.format(", ".join(map(str, sorted(former)))))
    await parts.log_disk.run(partial(log.bind, {CHECKED_FACT: members.identity}))
