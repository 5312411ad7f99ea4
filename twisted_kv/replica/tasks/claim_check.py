"""Checks whether the controllers have registered this group as the owner of its gid (state_machine/claims).

That registration is called the *claim*. A recovered group (replica/membership/recovery) may be missing writes that
other servers still have. It therefore serves neither clients nor other groups until an administrator has transferred
the previous group's claim to it. After that, any servers of the previous group that come back must stop, which they
detect here.
"""

from collections.abc import Awaitable, Callable
from typing import Final

from twisted.logger import Logger

from twisted_kv.errors import StartRefused
from twisted_kv.replica.membership.fencing import ABANDONED, EXCLUDED
from twisted_kv.replica.status import ReplicaStatus
from twisted_kv.replica.tasks.reconciler import ClaimState, NotReady
from twisted_kv.state_machine.claims import LOST
from twisted_kv.state_machine.configuration import NO_GROUP, GroupEntry
from twisted_kv.state_machine.controller_commands import ConfigurationAnswer
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.members import Members

_log: Final = Logger(__name__)


class ClaimCheck:
    """Compares the gid's owner, as registered at the controllers, with this group's identity.

    Args:
        members: the group's members according to this server's record, which shows a recovery before the log is
            applied.
        fetch: returns the configuration with the given number (-1 for the newest), and the identity of the gid's owner
            in it.
        claim: asks to register this group as the gid's owner, given its configuration entry and the cluster ID. It
            returns the identity of the actual owner.
        on_failed: called if the server must stop, because the group was recovered without it.
    """

    def __init__(
        self,
        gid: int,
        members: Members,
        machine: GroupMachine,
        fetch: Callable[[int], Awaitable[ConfigurationAnswer]],
        claim: Callable[[GroupEntry, str], Awaitable[str]],
        on_failed: Callable[[StartRefused], None],
    ) -> None:
        self._gid = gid
        self._identity = members.identity
        self._recovered_identity = members.recoveries.identity
        self._machine = machine
        self._fetch = fetch
        self._claim = claim
        self._on_failed = on_failed
        self._has_reported = False
        self._is_confirmed = False

    @property
    def state(self) -> ClaimState:
        """What this server knows about whether its group owns the gid."""
        if self._is_confirmed:
            return ClaimState.CONFIRMED
        identity = self._recovered_identity or self._machine.recoveries.identity
        return ClaimState.ASSUMED if identity == self._machine.claimed_identity else ClaimState.MISSING

    def status(self) -> ReplicaStatus:
        """Return the fields of ``twisted-kv status`` that explain why the group serves nothing."""
        applied, needs_claim = self._machine.applied, self._machine.needs_claim
        is_joined = self._gid in applied.configuration.groups
        if is_joined and (not applied.mine or (needs_claim and self.state is ClaimState.MISSING)):
            return ReplicaStatus(other_group_joined=True)
        return ReplicaStatus(recovering=needs_claim and self.state is not ClaimState.MISSING)

    async def is_mine(self, answer: ConfigurationAnswer) -> bool:
        """Return whether a configuration's entry for this gid refers to this group.

        If the gid has no owner yet, this group first tries to claim it.

        Raises:
            NotReady: as for ``confirm``.
        """
        member = answer.configuration.member(self._gid)
        if member is None or self._gid == NO_GROUP:
            return False
        claimed_by = answer.claimed_by or await self._claim(member, answer.cluster)
        self._compare(member, claimed_by)
        if claimed_by != self._identity:
            _log.warn(
                "Group {gid} of configuration {num} is another group",
                event="group_claimed",
                gid=self._gid,
                num=answer.configuration.num,
            )
        return claimed_by == self._identity

    async def confirm(self) -> None:
        """Check that this group still owns its gid in each configuration entry under which it has served.

        Raises:
            NotReady: this group was recovered and the previous group still owns the gid, or this server must stop.
        """
        known = [self._machine.applied.configuration, (await self._fetch(-1)).configuration]
        members = {each.joined: each for one in known for each in one.former + one.members if each.gid == self._gid}
        for joined, member in members.items():
            answer = await self._fetch(joined)
            if answer.configuration.num == joined:  # otherwise, the controllers have lost that configuration
                self._compare(member, answer.claimed_by)
        self._is_confirmed = True

    def _compare(self, member: GroupEntry, claimed_by: str) -> None:
        is_mine = claimed_by in ("", self._identity)
        has_served = not is_mine and self._has_served_as(member)
        # The claim can also belong to a group that was recovered from another directory of the same group.
        if claimed_by in self._machine.recoveries.former_identities or (has_served and self._machine.needs_claim):
            if not self._has_reported:
                self._has_reported = True
                _log.warn(
                    "Group {gid} was recovered, and serves nothing yet: complete this with twisted-kv readdress "
                    "{gid}=…",
                    event="claim_missing",
                    gid=self._gid,
                )
            raise NotReady
        if has_served:
            self._on_failed(StartRefused(ABANDONED if claimed_by == LOST else EXCLUDED))
            raise NotReady

    def _has_served_as(self, member: GroupEntry) -> bool:
        """Return whether this group was once the owner of the gid for this configuration entry."""
        applied = self._machine.applied
        present = applied.configuration.member(member.gid)
        is_present = applied.mine and present is not None and present.joined == member.joined
        return is_present or self._machine.has_shards_of(member)  # it may have left
