"""The leader's view of the members' progress, and whether the group could serve after a change of voters."""

from twisted_kv.consensus.quorum import is_quorum
from twisted_kv.consensus.types import CoreStatus, NodeID
from twisted_kv.replica.recent_commits import RecentCommits
from twisted_kv.state_machine.commands import ErrorOutcome
from twisted_kv.state_machine.members import Members, ServerProgress


class MemberProgress:
    """The progress of the members at one moment.

    Args:
        leader: the leader's node number.
        status: the status of the leader's core.
        start: the index of the entry that began the current epoch. With Paxos, most current voters may lack entries up
            to this index, which a majority of the previous epoch committed.
    """

    def __init__(
        self, leader: NodeID, status: CoreStatus, members: Members, start: int, commits: RecentCommits
    ) -> None:
        self._leader = leader
        self._members = members
        self._commit = status.commit
        self._start = start
        self._recent = commits.needed(status.commit)
        self._applied_by = commits.applied_by
        self._needed = max(1, start, self._recent)
        self._matched = {abs(peer.node): peer.matched for peer in status.peers if peer.active}

    def of(self, node: NodeID) -> ServerProgress:
        """Return another member's progress, according to its last response."""
        member, matched = self._members.find(node), self._matched.get(node)
        # Until its first answer it counts as active, but has no entry.
        behind = max(0, self._commit - matched) if matched else None
        is_copy = member is not None and member.returns and member in self._members.learners
        is_late = 0 < (matched or 0) < self._recent
        is_applying = (applied := self._applied_by.get(node)) is not None and applied < self._recent
        return ServerProgress(
            node, matched is not None, behind, is_copy=is_copy, is_late=is_late, is_applying=is_applying
        )

    @property
    def are_voters_known(self) -> bool:
        """Whether each voter is known to be either unresponsive or caught up.

        This is false just after an election, because a new leader assumes at first that all voters are responsive.
        """
        return all(self._matched.get(node, self._needed) >= self._needed for node in self._members.incarnations)

    def refuse_promotion(self, following: Members) -> ErrorOutcome | None:
        """Return an error if, after a promotion, no majority of the voters would have the epoch's first entry."""
        return self._refuse(self._leader, following, self._start)

    def refuse_removal(self, node: NodeID, following: Members) -> ErrorOutcome | None:
        """Return an error if, after a change, fewer than a majority of the voters would be responsive and caught up."""
        return None if following.epoch == self._members.epoch else self._refuse(node, following, self._needed)

    def _refuse(self, node: NodeID, following: Members, index: int) -> ErrorOutcome | None:
        voters = frozenset(following.incarnations)
        complete = {each for each, matched in self._matched.items() if matched >= index} | {self._leader}
        if is_quorum(complete, voters):
            return None
        reasons = "; ".join(f"node {each}: {self.of(each).text}" for each in sorted(voters - complete))
        return ErrorOutcome("Unavailable", f"the group could not serve without node {node}: {reasons}")
