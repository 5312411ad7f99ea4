"""Decides whether a server must stop, based on the responses to its handshakes and on the facts in its directory.

Directories can be copied, and a group can be recovered while its old servers still exist. Two servers then both act as
the same member, and one of them must stop before it acknowledges writes.

``RULES`` lists which checks apply at which moment. The moment matters, because a check at another moment could stop the
wrong server. A check can store a *fact*, a named value in the directory. ``REFUSALS`` lists the facts that also prevent
every later start.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from enum import Enum, auto
from typing import Final, NamedTuple

from twisted_kv.consensus.quorum import is_quorum
from twisted_kv.state_machine.members import Members, Relation
from twisted_kv.transport.peer_messages import Hello

EXCLUDED_FACT: Final = "excluded"
"""The identity of a group that was recovered without this directory; empty if this directory was recovered since."""
REFUSED_FACT: Final = "refused"
"""The identity of a recovery that was refused, because the lost servers were running."""
GROWN_FACT: Final = "grown"
"""Stored by a kv-node's controller when a copy of it has become a cluster: the address of that cluster's controller."""
OUTDATED_FACT: Final = "outdated"
"""The index up to which this directory lacks entries that it had acknowledged, as detected by the consensus core."""

COPIED: Final = (
    "this member already runs at {}, with a copy of this directory. If the member was moved there, delete this "
    "directory. To move it here, stop that server, and copy its directory again"
)
ABANDONED: Final = (
    "this group was abandoned (twisted-kv abandon), so its servers cannot return with their directories. To use the "
    "machines again, start a new group with empty directories"
)
EXCLUDED: Final = (
    "this group was recovered without this server (twisted-kv recover), so the server cannot return with this "
    "directory. To add the server again, start it with an empty directory, --join and a new --node. If this directory "
    "has writes that the recovered group lacks, keep it for twisted-kv recover --again"
)
OTHER_GROUP: Final = (
    "most peers of this server belong to another group of the same gid. Keep this directory until twisted-kv status "
    "has shown which group has the data. If the peers were started with empty directories, stop them, and start this "
    "server again"
)
OTHER_RECOVERY: Final = (
    "the controllers were recovered twice, and a controller of the other recovery runs at {}. Only one recovery can "
    "remain. If this directory has the newer data, stop that server and delete its directory. Otherwise delete this "
    "directory"
)
NOT_LOST: Final = (
    "this directory was recovered, but a majority of the original controllers (node {}) still runs and has all data, "
    "so no recovery was needed. Move this directory away, and start this server with an empty one"
)
REFUSED_BEFORE: Final = (
    "this directory was recovered, but the other controllers have continued without it. Start the other controllers, "
    "and start this one with an empty directory. If their directories are lost permanently, run twisted-kv recover "
    "--again"
)
GROWN: Final = (
    "a copy of this directory has grown to a cluster, with a controller at {}. This kv-node has older data than that "
    "cluster and must not run: disable its service"
)
OUTDATED: Final = (
    "this directory is an older copy: it lacks log entries up to {} that this member had acknowledged. Move the "
    "directory away, and start the server with an empty one. It then receives the data from the other members"
)


class Moment(Enum):
    """The occasions on which a server exchanges handshakes."""

    RUNNING = auto()
    """A running member has contacted any other member."""
    PEERS = auto()
    """A member has contacted all its peers, because it has just started or has no leader."""
    OWN_ADDRESS = auto()
    """A member has contacted the address at which the others expect it, and which is not its own."""
    RECOVERED_FIRST_START = auto()
    """A recovered controller has contacted the lost servers before its first start."""
    RECOVERED_START = auto()
    """A recovered controller has contacted the lost servers before a later start."""
    NODE = auto()
    """A kv-node has contacted a controller that had contacted it."""


class StopReason(NamedTuple):
    """Why a server must stop, and any values to store in its directory so that later starts are refused too."""

    message: str
    facts: Mapping[str, str] = {}


class Evidence(NamedTuple):
    """What a server knows after its handshakes.

    Attributes:
        own: its own handshake.
        members: the members according to its own record.
        answers: the response from each endpoint.
    """

    own: Hello
    members: Members
    answers: Mapping[str, Hello]

    @property
    def records(self) -> list[tuple[str, int, Members]]:
        """The endpoint, node number and membership of each server whose response included its membership record."""
        return [(at, hello.node, hello.membership.members) for at, hello in self.answers.items() if hello.membership]


def _is_copied(seen: Evidence) -> StopReason | None:
    """Stop if another process runs a copy of this directory. A copy could help an outdated member become leader."""
    for endpoint, hello in seen.answers.items():
        if hello.incarnation == seen.own.incarnation and hello.started_at != seen.own.started_at:
            return StopReason(COPIED.format(endpoint))
    return None


def _is_excluded(seen: Evidence) -> StopReason | None:
    """Stop if the group was recovered without this server."""
    for _, _, found in seen.records:
        if seen.members.relation_of(found) is Relation.SUCCESSOR:
            return StopReason(EXCLUDED, {EXCLUDED_FACT: found.identity})
    return None


def _is_of_other_group(seen: Evidence) -> StopReason | None:
    """Stop if a majority of this group's voters respond as members of the same unrelated group."""
    voters = [found for _, node, found in seen.records if node in seen.members.incarnations]
    foreign = Counter(found.identity for found in voters if seen.members.relation_of(found) is Relation.OTHER)
    return StopReason(OTHER_GROUP) if 2 * max(foreign.values(), default=0) > len(seen.members.voters) else None


def _has_other_recovery(seen: Evidence) -> StopReason | None:
    """Stop if the group was also recovered from another directory.

    Later starts are not refused, because the administrator may give up the other recovery.
    """
    for endpoint, _, found in seen.records:
        if seen.members.is_other_recovery(found):
            return StopReason(OTHER_RECOVERY.format(endpoint))
    return None


def _was_not_lost(seen: Evidence) -> StopReason | None:
    """Stop if a majority of the original group is still running, because it has all writes."""
    former = {node: found for _, node, found in seen.records if found.identity == seen.members.former_identities[-1]}
    newest = max(former.values(), key=lambda found: found.epoch, default=None)
    if newest is None or not is_quorum(former.keys(), frozenset(newest.incarnations)):
        return None
    return StopReason(NOT_LOST.format(", ".join(map(str, sorted(former)))), {REFUSED_FACT: seen.members.identity})


def _has_grown(seen: Evidence) -> StopReason | None:
    """Return a reason to stop if a copy of this kv-node's data directory has been expanded into a cluster.

    The node and that cluster share a cluster ID, so clients could not tell them apart.
    """
    for endpoint, _, found in seen.records:
        if seen.members.relation_of(found) is not Relation.OTHER and found.epoch > seen.members.epoch:
            return StopReason(GROWN.format(endpoint), {GROWN_FACT: endpoint})
    return None


RULES: Final[Mapping[Moment, tuple[Callable[[Evidence], StopReason | None], ...]]] = {
    Moment.RUNNING: (_is_excluded,),
    Moment.PEERS: (_is_of_other_group,),
    Moment.OWN_ADDRESS: (_is_copied,),
    Moment.RECOVERED_FIRST_START: (_has_other_recovery, _was_not_lost),
    Moment.RECOVERED_START: (_has_other_recovery,),
    Moment.NODE: (_has_grown,),
}
REFUSALS: Final = {OUTDATED_FACT: OUTDATED, EXCLUDED_FACT: EXCLUDED, REFUSED_FACT: REFUSED_BEFORE, GROWN_FACT: GROWN}
"""Stored fact → the message with which a start is refused; it is formatted with the value of the fact."""


def must_stop(moment: Moment, seen: Evidence) -> StopReason | None:
    """Return why a server must stop; None if it may continue."""
    return next(filter(None, (rule(seen) for rule in RULES[moment])), None)


def refusal_of(facts: Mapping[str, str], identity: str = "", is_node: bool = False) -> str | None:
    """Return why a directory with these facts cannot be started; None if it can.

    Args:
        identity: the group's identity, if it was recovered. A recovery that was refused does not prevent a start after
            a later recovery.
        is_node: whether it is started as a part of a kv-node.
    """
    applies = {REFUSED_FACT: facts.get(REFUSED_FACT) == identity, GROWN_FACT: is_node}
    found = (text.format(facts[name]) for name, text in REFUSALS.items() if facts.get(name) and applies.get(name, True))
    return next(found, None)
