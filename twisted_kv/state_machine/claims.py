"""The controllers' records of which replica group owns each gid, and of that group's voters and progress.

Each group has a random *identity*. A *claim* registers that identity as the owner of a gid, so that two groups that
were started with the same gid cannot both serve its shards.

A group reports its voters, so that a recovery from an outdated data directory can be refused
(replica/membership/recovery). Such a directory belongs to a server that was replaced: it lacks all later writes, and
has no record of the replacement. A group also reports a log entry that it has committed, so that older copies of its
directories are detected, even after a recovery (replica/membership/committed_report).

For a group of two servers, the controllers also decide which server may end the epoch and continue without the other
(replica/membership/pair). The stored result is called a *decision*.
"""

from collections.abc import Callable, Iterator
from typing import Final, cast

import msgspec

from twisted_kv.common.codec import Malformed
from twisted_kv.state_machine.members import Members, Membership

CLAIM_SPACE: Final = "claim"  # gid.joined → identity
VOTERS_SPACE: Final = "voters"  # identity → GroupVoters
COMMITTED_SPACE: Final = "committed"  # identity → term.index
DECISION_SPACE: Final = "decision"  # identity → Membership
SPACES: Final = (CLAIM_SPACE, COMMITTED_SPACE, DECISION_SPACE, VOTERS_SPACE)
LOST: Final = "lost"
"""The identity that becomes the owner of an abandoned group's gid.

The abandoned group's servers stop when they see that they no longer own the gid.
"""
_ACCEPT_LOSS: Final = "If all of them are lost for good, repeat readdress with --newer-servers-lost"


class GroupVoters(msgspec.Struct, frozen=True, omit_defaults=True):
    """The voters of a group in one of its epochs (state_machine/members). Stored as JSON.

    Attributes:
        epoch: the epoch; 0 for the voters with which the group formed.
        servers: the node number of each voter, and the endpoint at which the other members reach it.
        recoveries: how often the controllers had been recovered when this epoch's leader confirmed its leadership.
    """

    epoch: int = 0
    servers: tuple[tuple[int, str], ...] = ()
    recoveries: int = 0


def voters_of(members: Members, recoveries: int) -> GroupVoters:
    """Return the voters of these members, in the form that the controllers store."""
    return GroupVoters(members.epoch, tuple([(voter.node, voter.endpoint) for voter in members.voters]), recoveries)


class Claims:
    """Stores which group identity owns each gid, and what each of these groups has reported.

    Args:
        store: called with the space, name and text of each changed row. The text is None if the row was deleted.
    """

    def __init__(self, store: Callable[[str, str, str | None], None]) -> None:
        self._store = store
        self._identities: dict[tuple[int, int], str] = {}
        self._voters: dict[str, GroupVoters] = {}
        self._committed: dict[str, tuple[int, int]] = {}
        self._decisions: dict[str, Membership] = {}

    def identity(self, gid: int, joined: int) -> str:
        """Return the identity of the group that owns ``gid`` as of the join in configuration ``joined``, or ""."""
        return self._identities.get((gid, joined), "")

    def voters(self, identity: str) -> GroupVoters:
        """Return the voters of a group, as last reported."""
        return self._voters.get(identity, GroupVoters())

    def committed(self, identity: str) -> tuple[int, int]:
        """Return (term, index) of the last entry that a group has reported as committed; (0, 0) if it never did."""
        return self._committed.get(identity, (0, 0))

    def find_loss(self, identity: str, epoch: int | None, index: int | None) -> str:
        """Return an error message if a recovered group is behind what the original group reported, and otherwise "".

        The text is stored in the audit log (config_changes).

        Args:
            identity: the identity of the original group.
            epoch, index: the recovered directory's last epoch and log index; None skips the comparison.
        """
        voters, (_, committed) = self.voters(identity), self.committed(identity)
        if epoch is not None and voters.epoch > epoch:
            servers = ", ".join([f"node {node} at {at}" if at else f"node {node}" for node, at in voters.servers])
            return (
                "this group was recovered from an old directory, which lacks later changes of the servers and all "
                f"writes since then. The group now consists of {servers}. Stop the recovered server and start these, "
                f"or recover the group from their directories. {_ACCEPT_LOSS}"
            )
        if index is not None and committed > index:
            return (
                f"the recovered directory lacks entries {index + 1} to {committed} of the log, which the group had "
                "committed, and perhaps later ones, with all their writes. Stop the recovered server and start the "
                f"other ones, or recover the group from their directories. {_ACCEPT_LOSS}"
            )
        return ""

    def decision(self, identity: str) -> Membership | None:
        """Return the membership with which one server of a pair last continued without the other, or None."""
        return self._decisions.get(identity)

    def has_claim(self, gid: int, identity: str) -> bool:
        """Return whether the group with this identity is registered as an owner of ``gid``, even if it has left."""
        return any(key[0] == gid and claimed_by == identity for key, claimed_by in self._identities.items())

    def claim(self, gid: int, joined: int, identity: str) -> str:
        """Register a group as the owner of a gid, unless the gid already has one. Return the owner's identity."""
        key = (gid, joined)
        if key not in self._identities:
            self._identities[key] = identity
            self._store(CLAIM_SPACE, _claim_name(key), identity)
        return self._identities[key]

    def report_voters(self, identity: str, voters: GroupVoters) -> None:
        """Store a group's voters. Ignore the report if the group owns no gid, or if newer voters are stored."""
        known = self.voters(identity)
        if identity in self._identities.values() and (voters.recoveries, voters.epoch) > (
            known.recoveries,
            known.epoch,
        ):
            self._voters[identity] = voters
            self._store(VOTERS_SPACE, identity, msgspec.json.encode(voters).decode())

    def report_committed(self, identity: str, committed: tuple[int, int]) -> None:
        """Store the (term, index) of an entry that a group has committed, unless a later entry is stored."""
        if committed > self.committed(identity):
            self._committed[identity] = committed
            self._store(COMMITTED_SPACE, identity, _committed_text(committed))

    def decide(self, following: Membership) -> None:
        """Record that one server of a pair continues without the other, with ``following`` as the new membership."""
        identity = following.members.identity
        self._decisions[identity] = following
        self._store(DECISION_SPACE, identity, msgspec.json.encode(following).decode())
        self.report_voters(identity, voters_of(following.members, self.voters(identity).recoveries))

    def forget_decisions(self) -> None:
        """Delete all stored decisions about which server of a pair may continue alone.

        This is called after the controllers are recovered, because the lost controllers may have made newer decisions.
        """
        for identity in self._decisions:
            self._store(DECISION_SPACE, identity, None)
        self._decisions.clear()

    def replace(self, gid: int, identity: str, claimant: str) -> bool:
        """Transfer the ownership of ``gid`` from the group ``identity`` to the group ``claimant``.

        Return whether ``identity`` owned the gid. Ownership is transferred when ``claimant`` was recovered from the
        owner. If ``claimant`` is "", the claims are deleted instead. That is done when a group of another cluster was
        joined by mistake: it never applied a configuration of this cluster, so it has none of this cluster's data.
        """
        claims = [key for key, claimed_by in self._identities.items() if key[0] == gid and claimed_by == identity]
        for key in claims:
            if claimant:
                self._identities[key] = claimant
            else:
                del self._identities[key]
            self._store(CLAIM_SPACE, _claim_name(key), claimant or None)
        reports = {VOTERS_SPACE: self._voters, COMMITTED_SPACE: self._committed, DECISION_SPACE: self._decisions}
        for space, stored in cast("dict[str, dict[str, object]]", reports).items():
            if claims and stored.pop(identity, None) is not None:
                self._store(space, identity, None)
        return bool(claims)

    def rows(self) -> Iterator[tuple[str, str, str]]:
        """Yield the space, name and text of each stored row."""
        for key in sorted(self._identities):
            yield CLAIM_SPACE, _claim_name(key), self._identities[key]
        for identity in sorted(self._committed):
            yield COMMITTED_SPACE, identity, _committed_text(self._committed[identity])
        for identity in sorted(self._decisions):
            yield DECISION_SPACE, identity, msgspec.json.encode(self._decisions[identity]).decode()
        for identity in sorted(self._voters):
            yield VOTERS_SPACE, identity, msgspec.json.encode(self._voters[identity]).decode()

    def load(self, space: str, name: str, text: str) -> None:
        """Restore a stored row.

        Raises:
            Malformed: it cannot be read.
        """
        if space == CLAIM_SPACE:
            gid, _, joined = name.partition(".")
            self._identities[int(gid), int(joined)] = text
        elif space == COMMITTED_SPACE:
            term, _, index = text.partition(".")
            self._committed[name] = int(term), int(index)
        elif space == DECISION_SPACE:
            self._decisions[name] = _parse(text, Membership)
        else:
            self._voters[name] = _parse(text, GroupVoters)


def _parse[T](text: str, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(text, type=kind)
    except msgspec.DecodeError as error:
        raise Malformed(f"voters that cannot be read: {error}") from None


def _committed_text(committed: tuple[int, int]) -> str:
    term, index = committed
    return f"{term}.{index}"


def _claim_name(key: tuple[int, int]) -> str:
    gid, joined = key
    return f"{gid:020d}.{joined:016d}"
