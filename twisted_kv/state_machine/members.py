"""The membership of a group or of the controllers.

Commands in the log change it. Each member keeps the result in one record (replica/membership/member_record), and the
state machine has no copy.

The log consists of *epochs*, each with fixed voters. The command that changes the voters is the last one of its epoch
that takes effect; then every member starts a new consensus core with the new voters (replica/membership/epochs). So the
cores need no rules for changes, and Raft and Paxos change their voters in the same way.

Voters change one at a time: every majority of one epoch then overlaps every majority of the next. A server is added as
a learner, which has no vote, and becomes a voter when it has caught up.
"""

from collections.abc import Iterable, Mapping
from enum import Enum
from typing import Any, Final, NamedTuple

import msgspec

from twisted_kv.common.codec import Malformed
from twisted_kv.errors import Reason

RECOVERIES_SPACE: Final = "members"
RECOVERIES_ROW: Final = "current"
MEMBERSHIP_FACT: Final = "membership"
REMOVED_FACT: Final = "removed"
"""The names of two facts in the log file: the membership record, and a mark that the directory was removed."""
CONTROLLERS: Final = 0
"""The number that stands for the controllers wherever a gid is expected."""
PAIR: Final = 2
"""The value of ``Members.replicas`` for a group in which either server may continue alone (replica/membership/pair)."""
RECOVERY_EPOCHS: Final = 1_000_000
"""After a recovery, the epoch number jumps to the next multiple of this value."""


class GroupMember(msgspec.Struct, frozen=True):
    """A server of a group.

    Attributes:
        node: the server's node number. A new data directory can take over the number, but the number is never reused
            after the server is removed.
        incarnation: the random ID of the server's data directory.
        endpoint: the Twisted client endpoint at which the others reach it.
        returns: whether the server is entitled to a vote, and is therefore promoted automatically once it has caught
            up.
        is_spare: whether the server is a learner that stands by to replace an unresponsive voter.
    """

    node: int
    incarnation: str
    endpoint: str
    returns: bool = False
    is_spare: bool = False


class Relation(Enum):
    """How another group is related to this one."""

    SAME = "same"
    SUCCESSOR = "recovered from the same group, and later"
    FORMER = "of the same origin, and not later"
    OTHER = "founded separately"


class Members(msgspec.Struct, frozen=True):
    """All servers of a group. Stored as JSON.

    Attributes:
        num: the number of changes since the group formed.
        epoch: number of changes of the voters so far.
        voters, learners: the servers, in ascending order of node number.
        last_node: the highest number that was ever used.
        identity: random id of the group, made when it was founded or recovered (replica/membership/recovery).
        former_identities: its earlier identities. Each recovery adds one.
        former_epochs: for each earlier identity, the last epoch whose first entry was in the recovered directory's log.
        promoted: the server that the last change made a voter; 0 if that change was not a promotion.
        replicas: the intended number of voters, or 0 if it is not set. Spares are promoted to reach this number.
        recovered_index: the last log index in the data directories used for the last recovery. None if it is unknown,
            or if the group was never recovered.
    """

    num: int = 0
    epoch: int = 0
    voters: tuple[GroupMember, ...] = ()
    learners: tuple[GroupMember, ...] = ()
    last_node: int = 0
    identity: str = ""
    former_identities: tuple[str, ...] = ()
    former_epochs: tuple[int, ...] = ()
    promoted: int = 0
    replicas: int = 0
    recovered_index: int | None = None

    def find(self, node: int) -> GroupMember | None:
        """Return the server with this number, or None."""
        return next((member for member in (*self.voters, *self.learners) if member.node == node), None)

    def has_directory(self, node: int, incarnation: str) -> bool:
        """Return whether the member with this node number has this incarnation."""
        found = self.find(node)
        return found is not None and found.incarnation == incarnation

    def relation_of(self, other: Members) -> Relation:
        """Return how another group is related to this one.

        >>> first = formed_members({1: "x"}, {}, "a")
        >>> second = first.recovered(GroupMember(1, "y", ""), "b")
        >>> first.relation_of(second).name, second.relation_of(first).name, first.relation_of(Members()).name
        ('SUCCESSOR', 'FORMER', 'OTHER')
        """
        if other.identity == self.identity:
            return Relation.SAME
        if (*other.former_identities, other.identity)[0] != (*self.former_identities, self.identity)[0]:
            return Relation.OTHER
        return Relation.SUCCESSOR if other.epoch > self.epoch else Relation.FORMER

    def is_other_recovery(self, other: Members) -> bool:
        """Return whether this group and ``other`` were recovered independently from the same original group.

        >>> first = formed_members({1: "x"}, {}, "a")
        >>> second, third = (first.recovered(GroupMember(1, "y", ""), name) for name in "bc")
        >>> fourth = second.recovered(GroupMember(1, "z", ""), "d")
        >>> [second.is_other_recovery(each) for each in (first, second, third, fourth)]
        [False, False, True, False]
        """
        own, its = ((*each.former_identities, each.identity) for each in (self, other))
        return own[0] == its[0] and self.identity not in its and other.identity not in own

    def followed_by(self, proposed: Members) -> Members | None:
        """Return the new membership, or None if the proposal was based on an outdated one."""
        # Keep the identity. No command changes it, and the commands in converted logs do not contain it.
        return msgspec.structs.replace(proposed, identity=self.identity) if proposed.num == self.num + 1 else None

    @property
    def endpoints(self) -> Mapping[int, str]:
        """The endpoints of all voters and learners, by node number."""
        return {member.node: member.endpoint for member in (*self.voters, *self.learners)}

    @property
    def incarnations(self) -> Mapping[int, str]:
        """The IDs of the voters' data directories, by node number."""
        return {member.node: member.incarnation for member in self.voters}

    @property
    def slots(self) -> tuple[GroupMember, ...]:
        """The servers that are entitled to a vote: the voters, and the learners that are promoted automatically."""
        return (*self.voters, *(learner for learner in self.learners if learner.returns))

    @property
    def spares(self) -> tuple[GroupMember, ...]:
        """The learners that stand by to replace an unresponsive voter."""
        return tuple([learner for learner in self.learners if learner.is_spare])

    def with_endpoints(self, known: Mapping[int, str]) -> Members:
        """Return the members with the voters' missing endpoints filled in from ``known``."""
        voters = [
            voter if voter.endpoint else msgspec.structs.replace(voter, endpoint=known.get(voter.node, ""))
            for voter in self.voters
        ]
        return msgspec.structs.replace(self, voters=tuple(voters))

    def moved_to(self, present: Mapping[int, str]) -> Members:
        """Return the members with these addresses, or this object if none has changed."""
        if all(present.get(node, endpoint) == endpoint for node, endpoint in self.endpoints.items()):
            return self
        voters, learners = (
            tuple([msgspec.structs.replace(each, endpoint=present.get(each.node, each.endpoint)) for each in some])
            for some in (self.voters, self.learners)
        )
        return msgspec.structs.replace(self, num=self.num + 1, voters=voters, learners=learners, promoted=0)

    def with_learner(self, learner: GroupMember) -> Members:
        """Return the members after a server was added as a learner.

        Raises:
            ValueError: its number or its endpoint is not available.
        """
        self.check_number(learner.node)
        if learner.endpoint in self.endpoints.values():
            raise ValueError(f"{learner.endpoint} {Reason.ADDRESS_IN_USE.value}")
        return msgspec.structs.replace(
            self, num=self.num + 1, learners=(*self.learners, learner), last_node=learner.node, promoted=0
        )

    def check_number(self, node: int) -> None:
        """Raise ValueError if no new server can have this number."""
        if node <= self.last_node:
            raise ValueError(f"node {node} may have been used before: numbers begin at {self.last_node + 1} now")

    def with_voter(self, node: int) -> Members:
        """Return the members after a learner has become a voter. Raise ValueError if it is not a learner."""
        promoted = [msgspec.structs.replace(each, is_spare=False) for each in self.learners if each.node == node]
        if not promoted:
            raise ValueError(f"node {node} is no learner")
        return self._with_voters([*self.voters, *promoted], node)

    def without(self, node: int) -> Members:
        """Return the members after a server was removed. Raise ValueError if it is unknown or the only voter."""
        if any(learner.node == node for learner in self.learners):
            learners = tuple([learner for learner in self.learners if learner.node != node])
            return msgspec.structs.replace(self, num=self.num + 1, learners=learners, promoted=0)
        remaining = [voter for voter in self.voters if voter.node != node]
        if len(remaining) == len(self.voters):
            raise ValueError(f"there is no node {node}")
        if not remaining:
            raise ValueError(f"node {node} is the only voter: add another server first")
        return self._with_voters(remaining)

    def with_new_directory(self, node: int, incarnation: str) -> Members:
        """Return the members after a server has replaced its lost data directory with a new one.

        If the server was a voter, it becomes a learner until it has caught up.
        """
        return self._with_learners({node: {"incarnation": incarnation}})

    def with_successor(self, learner: GroupMember) -> Members:
        """Return the members after a learner at another address takes over a server's number. Raises ValueError."""
        if learner.endpoint in self.endpoints.values():
            raise ValueError(f"{learner.endpoint} {Reason.ADDRESS_IN_USE.value}")
        fields = {"incarnation": learner.incarnation, "endpoint": learner.endpoint, "returns": False}
        return self._with_learners({learner.node: fields})

    def without_vote_of(self, node: int) -> Members:
        """Return the members after a voter has become a learner, which votes again when it has caught up."""
        return self._with_learners({node: {}})

    def with_spare_for(self, node: int, spare: int) -> Members:
        """Return the members after ``spare`` takes over the right to vote from ``node``, which becomes a spare.

        >>> spare = GroupMember(3, "z", "c", is_spare=True)
        >>> after = formed_members({1: "x", 2: "y"}, {}).with_learner(spare).with_spare_for(2, 3)
        >>> [[each.node for each in some] for some in (after.voters, after.slots, after.spares)]
        [[1], [1, 3], [2]]
        """
        waits, returns = {"returns": False, "is_spare": True}, {"returns": True, "is_spare": False}
        return self._with_learners({node: waits, spare: returns})

    def with_missing_voter(self, spare: int) -> Members | None:
        """Return the members after ``spare`` is chosen to become a voter, or None if no voter's place is vacant."""
        is_missing = len(self.slots) < self.replicas and {*self.learners} <= {*self.slots, *self.spares}
        return self._with_learners({spare: {"returns": True, "is_spare": False}}) if is_missing else None

    def with_replicas(self, replicas: int) -> Members:
        """Return the members with this number of replicas, or this object if it is unchanged."""
        if replicas == self.replicas:
            return self
        return msgspec.structs.replace(self, num=self.num + 1, promoted=0, replicas=replicas)

    def _with_learners(self, changes: Mapping[int, Mapping[str, Any]]) -> Members:
        """Return the members with some servers turned into learners.

        ``changes`` maps each server's node number to the GroupMember fields to set. Only the first of these servers may
        currently be a voter.
        """
        others = self.without(next(iter(changes)))
        learners = {learner.node: learner for learner in others.learners}
        for node, fields in changes.items():
            present = self.find(node)
            assert present is not None
            learners[node] = msgspec.structs.replace(present, **{"returns": present in self.slots, **fields})
        return msgspec.structs.replace(others, learners=tuple([learners[node] for node in sorted(learners)]))

    def check_replacement(self, old: int, new: int) -> None:
        """Raise ValueError if node ``new`` cannot replace node ``old``. An interrupted replacement may be resumed."""
        if self.find(old) is None and self.find(new) is None:
            raise ValueError(f"there is no node {old} to replace; if it was removed, use member add")
        if old != new and self.find(old) is not None and new in self.incarnations and new != self.promoted:
            raise ValueError(
                f"node {new} is a member already: start a new server with --join, whose numbers begin at "
                f"{self.last_node + 1} now"
            )

    def _with_voters(self, voters: Iterable[GroupMember], promoted: int = 0) -> Members:
        ascending = tuple(sorted(voters, key=lambda voter: voter.node))
        learners = tuple([learner for learner in self.learners if learner.node != promoted])
        return msgspec.structs.replace(
            self, num=self.num + 1, epoch=self.epoch + 1, voters=ascending, learners=learners, promoted=promoted
        )

    @property
    def told_num(self) -> int:
        """The membership change count that is reported to other servers.

        It jumps with each recovery, so that it exceeds any count that the lost servers may have reported.
        """
        return self.num + RECOVERY_EPOCHS * len(self.former_identities)

    @property
    def recoveries(self) -> Recoveries:
        """The part of the membership that the state machine stores."""
        return Recoveries(self.identity, self.former_identities) if self.former_identities else Recoveries()

    def recovered(self, survivor: GroupMember, identity: str, index: int | None = None) -> Members:
        """Return the members after the group is recovered from one surviving server.

        The epoch number jumps ahead, past any epoch that the lost servers may have reached.

        Args:
            survivor: the only voter, with a new incarnation.
            identity: the group's new identity.
            index: the index of the last surviving entry.
        """
        epoch = (self.epoch // RECOVERY_EPOCHS + 1) * RECOVERY_EPOCHS
        former = (*self.former_identities, self.identity), (*self.former_epochs, self.epoch)
        last_node = max(self.last_node, survivor.node)
        return Members(self.num + 1, epoch, (survivor,), (), last_node, identity, *former, 0, self.replicas, index)


class Membership(msgspec.Struct, frozen=True):
    """A group's members, and where their epoch began. Stored as JSON in the log file, and sent to other servers.

    Attributes:
        start: the index and term of the log entry that began the current epoch.
        previous_start: the same for the previous epoch. It equals ``start`` if the server did not take part in that
            epoch, or if no majority committed its end.
        ended_by: the ID of the data directory whose server ended the previous epoch alone (replica/membership/pair), or
            "" if a majority ended it.
    """

    members: Members
    start: tuple[int, int] = (0, 0)
    previous_start: tuple[int, int] = (0, 0)
    ended_by: str = ""

    def entered_from(self, own: Membership | None) -> Membership:
        """Return this record with ``previous_start`` set for the server that is about to store it.

        ``own`` is that server's previous record, or None if it was not a member.
        """
        is_next = own is not None and self.members.epoch == own.members.epoch + 1 and not self.ended_by
        return msgspec.structs.replace(self, previous_start=own.start if own is not None and is_next else self.start)

    @property
    def facts(self) -> dict[str, str]:
        """The named values to store in the log file. Only users' programs read ``formed`` and ``voters``."""
        voters = ",".join(f"{voter.node}={voter.incarnation}" for voter in self.members.voters)
        return {MEMBERSHIP_FACT: msgspec.json.encode(self).decode(), "formed": "yes", "voters": voters}


class Recoveries(msgspec.Struct, frozen=True):
    """The recoveries of a group, as far as its state machine has applied them. Stored as JSON.

    Attributes:
        identity, former_identities: as in Members; "" and none if the group was never recovered.
    """

    identity: str = ""
    former_identities: tuple[str, ...] = ()

    @property
    def count(self) -> int:
        """How often the group was recovered."""
        return len(self.former_identities)


class ServerChange(NamedTuple):
    """A change of the servers of one group.

    Attributes:
        gid: the group, or CONTROLLERS.
        added: number and endpoint of the new server; None: none is added.
        removed: number of the server that is removed; 0: none is.
    """

    gid: int
    added: tuple[int, str] | None = None
    removed: int = 0

    @property
    def keeps_number(self) -> bool:
        """Whether the new server has the number of the removed one."""
        return self.added is not None and self.added[0] == self.removed


def formed_members(
    voters: Mapping[int, str], endpoints: Mapping[int, str], identity: str = "", replicas: int = 0
) -> Members:
    """Return the members of a group that has just formed.

    Args:
        voters: node → incarnation.
        endpoints: node → endpoint.
    """
    members = [GroupMember(node, voters[node], endpoints.get(node, "")) for node in sorted(voters)]
    return Members(0, 0, tuple(members), (), max(voters, default=0), identity, replicas=replicas)


def read_membership(facts: Mapping[str, str]) -> Membership | None:
    """Return the membership stored in a log file's ``facts``, or None if the directory never belonged to a group."""
    return parse_membership(facts[MEMBERSHIP_FACT]) if MEMBERSHIP_FACT in facts else None


def parse_membership(text: str | bytes) -> Membership:
    """Return the record from JSON. Raises Malformed."""
    return _parse(text, Membership)


def parse_members(text: str | bytes) -> Members:
    """Return the members from JSON. Raises Malformed."""
    return _parse(text, Members)


def parse_recoveries(text: str | bytes) -> Recoveries:
    """Return the recoveries from JSON. Raises Malformed."""
    return _parse(text, Recoveries)


def _parse[T](text: str | bytes, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(text, type=kind)
    except msgspec.DecodeError as error:
        raise Malformed(f"a list of members that cannot be read: {error}") from None


class ServerProgress(msgspec.Struct, frozen=True):
    """A server's progress, as its leader sees it.

    Attributes:
        answers: whether the server has responded recently.
        behind: the number of committed entries that the server lacks, or None if unknown.
        fetched_bytes: the bytes received so far of a snapshot that it is fetching.
        total_bytes: the size of all keys and values; set only with ``fetched_bytes``.
        is_copy: whether it is a learner that replaces a voter whose directory was lost.
        is_late: whether it lacks entries that were committed some seconds ago (replica/recent_commits).
        is_applying: whether it has yet to apply some of those entries, as after a restart. If so, it should not lead.
    """

    node: int
    answers: bool
    behind: int | None = None
    fetched_bytes: int = 0
    total_bytes: int = 0
    is_copy: bool = False
    is_late: bool = False
    is_applying: bool = False

    @property
    def has_caught_up(self) -> bool:
        """Whether the server could acknowledge a new entry soon. Only such a server counts as a replica of the data."""
        return self.answers and self.behind is not None and not self.is_late

    @property
    def text(self) -> str:
        """The progress in words.

        >>> ServerProgress(4, True, 12).text, ServerProgress(4, True, None, 2_000_000, 9_000_000).text
        ('12 entries behind', 'has copied 2.0 of about 9.0 MB')
        """
        if not self.answers:
            return "no answer"
        if self.fetched_bytes:
            return f"has copied {self.fetched_bytes / 1e6:.1f} of about {self.total_bytes / 1e6:.1f} MB"
        if self.behind is None:
            return "has just been reached"
        return f"{self.behind} entries behind" if self.behind else "up to date"


class MembersReport(Members, frozen=True):
    """The members, and the progress of all but the leader.

    Attributes:
        leader: the node that responded; 0 if the report contains no progress.
        chosen_seconds: how long ago an administrator chose that leader; None if it was not chosen.
        level: the feature level of the group.
    """

    leader: int = 0
    progress: tuple[ServerProgress, ...] = ()
    chosen_seconds: float | None = None
    level: int = 0


def report_of(members: Members, leader: int = 0, progress: tuple[ServerProgress, ...] = ()) -> MembersReport:
    """Return the members with their progress."""
    return MembersReport(**msgspec.structs.asdict(members), leader=leader, progress=progress)


def encode_report(report: MembersReport) -> str:
    """Return a report as JSON, which can also be parsed as Members."""
    return msgspec.json.encode(report).decode()


def parse_report(text: str) -> MembersReport:
    """Parse a report from JSON. If the text contains only Members, the report has no progress.

    Raises:
        Malformed: the text is neither a report nor Members.
    """
    try:
        return msgspec.json.decode(text, type=MembersReport)
    except msgspec.DecodeError as error:
        raise Malformed(f"a list of members that cannot be read: {error}") from None
