"""The controllers' records of which replica group owns each gid, with its voters and its progress.

A group reports its voters, so that a recovery from an outdated directory can be refused (replica/membership/recovery).
A replaced server's directory does not record its replacement, and lacks all later writes. A group also reports an entry
that it has committed, so that older copies of its directories are detected, even after a recovery
(replica/membership/committed_report).

For groups of two the controllers are the view service: they decide which server may end an epoch alone
(replica/membership/pair).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final, TypeVar, cast

import msgspec

from twisted_kv.codec import Malformed
from twisted_kv.state_machine.members import Members, Membership

T = TypeVar("T")

CLAIM_SPACE: Final = "claim"  # gid.joined → identity
VOTERS_SPACE: Final = "voters"  # identity → GroupVoters
COMMITTED_SPACE: Final = "committed"  # identity → term.index
DECISION_SPACE: Final = "decision"  # identity → Membership
SPACES: Final = (CLAIM_SPACE, COMMITTED_SPACE, DECISION_SPACE, VOTERS_SPACE)
LOST: Final = "lost"
"""The identity that takes over an abandoned group's claim.

That group's servers stop when they see that they have lost it.
"""
_ACCEPT_LOSS: Final = "If all of them are lost for good, repeat readdress with --newer-servers-lost"


class GroupVoters(msgspec.Struct, frozen=True, omit_defaults=True):
    """The voters of a group in one of its epochs (state_machine/members). Stored as JSON.

    Attributes:
        epoch: the epoch; 0 for the voters with which the group formed.
        servers: (number, endpoint at which the others reach it) of each voter.
        recoveries: how often the controllers had been recovered when this epoch's leader confirmed its leadership.
    """

    epoch: int = 0
    servers: tuple[tuple[int, str], ...] = ()
    recoveries: int = 0


def voters_of(members: Members, recoveries: int) -> GroupVoters:
    """Return the voters of these members, in the form that the controllers store."""
    return GroupVoters(members.epoch, tuple([(voter.node, voter.endpoint) for voter in members.voters]), recoveries)


class Claims:
    """The claims of all groups.

    Args:
        store: called with space, name and text of each changed row; None: it is deleted.
    """

    def __init__(self, store: Callable[[str, str, str | None], None]) -> None:
        self._store = store
        self._identities: dict[tuple[int, int], str] = {}
        self._voters: dict[str, GroupVoters] = {}
        self._committed: dict[str, tuple[int, int]] = {}
        self._decisions: dict[str, Membership] = {}

    def identity(self, gid: int, joined: int) -> str:
        """Return the identity of the group that claimed ``gid`` when it joined; "" if none did."""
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
        """Return the record with which one of the group's servers last ended an epoch alone, or None."""
        return self._decisions.get(identity)

    def has_claim(self, gid: int, identity: str) -> bool:
        """Return whether a group has a claim of this gid. It keeps the claim after it has left."""
        return any(key[0] == gid and claimed_by == identity for key, claimed_by in self._identities.items())

    def claim(self, gid: int, joined: int, identity: str) -> str:
        """Claim a gid for a group, unless it is claimed already. Returns the identity of the group that has it."""
        key = (gid, joined)
        if key not in self._identities:
            self._identities[key] = identity
            self._store(CLAIM_SPACE, _claim_name(key), identity)
        return self._identities[key]

    def report_voters(self, identity: str, voters: GroupVoters) -> None:
        """Store the voters of a group that has a claim, unless later ones are known."""
        known = self.voters(identity)
        if identity in self._identities.values() and (voters.recoveries, voters.epoch) > (
            known.recoveries,
            known.epoch,
        ):
            self._voters[identity] = voters
            self._store(VOTERS_SPACE, identity, msgspec.json.encode(voters).decode())

    def report_committed(self, identity: str, committed: tuple[int, int]) -> None:
        """Store an entry that a group with a claim has committed, unless a later one is known."""
        if committed > self.committed(identity):
            self._committed[identity] = committed
            self._store(COMMITTED_SPACE, identity, _committed_text(committed))

    def decide(self, following: Membership) -> None:
        """Store the record with which a server ends an epoch alone."""
        identity = following.members.identity
        self._decisions[identity] = following
        self._store(DECISION_SPACE, identity, msgspec.json.encode(following).decode())
        self.report_voters(identity, voters_of(following.members, self.voters(identity).recoveries))

    def forget_decisions(self) -> None:
        """Forget all decisions after a recovery of the controllers, because the lost ones may have replaced them."""
        for identity in self._decisions:
            self._store(DECISION_SPACE, identity, None)
        self._decisions.clear()

    def replace(self, gid: int, identity: str, claimant: str) -> bool:
        """Delete the claims of a group, or give them to another one; return whether there was any.

        Claims are deleted if a group of another cluster was joined by mistake. It never applied a configuration of this
        cluster, so it has none of its data. Claims are transferred to a group that was recovered from their owner.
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
        """Yield space, name and text of all rows."""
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


def _parse(text: str, kind: type[T]) -> T:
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
