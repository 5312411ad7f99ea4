"""Decides whether one server of a pair may continue alone (replica/membership/pair).

Source: Liskov and Cowling, Viewstamped Replication Revisited (views); Lamport, Malkhi and Zhou, Vertical Paxos (another
service decides the next configuration). An epoch is a view, its leader the primary, its follower the backup.
"""

import msgspec

from twisted_kv.state_machine.claims import Claims
from twisted_kv.state_machine.commands import Done, ErrorOutcome
from twisted_kv.state_machine.controller_commands import EndEpoch


def end_epoch(request: EndEpoch, claims: Claims, recoveries: int) -> Done | ErrorOutcome:
    """Decide a server's request to continue without the other server of its pair, and store a new decision.

    The result is described in EndEpoch.

    Args:
        recoveries: how often the controllers were recovered.
    """
    identity, next_epoch = request.following.members.identity, request.following.members.epoch
    if not claims.has_claim(request.gid, identity):
        return ErrorOutcome("NoSuchGroup", f"these servers have not joined as group {request.gid}")
    decision = claims.decision(identity)
    if decision is None or decision.members.epoch < next_epoch:
        if reason := _refusal(request, claims, recoveries):
            return ErrorOutcome("Unavailable", reason)
        if request.is_query:
            return Done("")
        claims.decide(decision := request.following)
    return Done(msgspec.json.encode(decision).decode())


def _refusal(request: EndEpoch, claims: Claims, recoveries: int) -> str:
    """Return why a server must not continue alone; "" if it may."""
    members = request.following.members
    voters, (term, index) = claims.voters(members.identity), claims.committed(members.identity)
    if voters.recoveries < recoveries:
        return "the controllers were recovered, and may have forgotten that the other server has gone on alone"
    if voters.epoch >= members.epoch:
        return "the group has gone on with other voters"
    if request.last[0] < term or request.last[1] < index:
        return f"its directory is an older copy: it lacks entry {index}, which the group had committed"
    return ""
