"""Changes the servers of a group, or of the controllers, and then updates their endpoints in the configuration.

Clients and servers may use different endpoints for the same server, for example if clients connect through proxies. The
configuration's endpoints are therefore not rebuilt from the member list. Only the removed server's endpoint is deleted,
and only the new server's endpoint is added.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from twisted_kv.client.controller_clerk import ControllerClerk, Owner
from twisted_kv.common.scheduling.waiting import gather
from twisted_kv.errors import BadRequest, KVError, NoSuchGroup, Reason, Unavailable, reason_of
from twisted_kv.interfaces import LeaderCall
from twisted_kv.operations.admin.member_admin import MemberAdmin
from twisted_kv.state_machine.members import Members, MembersReport, ServerChange
from twisted_kv.transport.protocol import KV_CONTROLLERS, WHO_REQUEST, Who

PROBE_SECONDS: Final = 2.0
KNOWN_SECONDS: Final = 5.0
"""A group asks the controllers for changes every two seconds."""
RETRY_SECONDS: Final = 0.2
LISTING_ATTEMPTS: Final = 10
"""The number of attempts to change a group's endpoints, which concurrent commands may also change."""


class GroupServers:
    """Adds, removes and replaces the servers of one group, and keeps its endpoints in the configuration up to date.

    Args:
        gid: the group's gid, or 0 for the controllers.
        owner: the registered owner of this gid.
        controllers: endpoints of the controllers, as given to this program.
        call_leader, clock, seconds, report: as in MemberAdmin.

    Attributes:
        admin: changes the members.
    """

    def __init__(
        self,
        clerk: ControllerClerk,
        gid: int,
        owner: Owner,
        controllers: Sequence[str],
        call_leader: LeaderCall,
        clock: IReactorTime,
        seconds: float,
        report: Callable[[str], None],
    ) -> None:
        self._clerk = clerk
        self._gid = gid
        self._endpoints = owner.endpoints if gid else tuple(dict.fromkeys((*controllers, *clerk.controllers)))
        self._call_leader = call_leader
        self._clock = clock
        self._seconds = seconds
        self._report = report
        self.admin = MemberAdmin(
            gid,
            self._endpoints,
            call_leader,
            clock,
            seconds,
            report,
            owner.cluster,
            owner.identity,
            find_endpoints=self._newest_endpoints if gid else None,
            before_vote=self._list if gid else None,
            before_removal=None if gid else self._wait_until_known,
        )

    async def begin(self, change: ServerChange) -> None:
        """Add the new server, if any, as a learner, so that its group starts copying data to it.

        Raises:
            KVError: that is impossible.
        """
        if change.added is not None and change.keeps_number:
            await self.admin.check_replacement(change.removed, change.removed)
            await self.admin.replace_by_learner(*change.added)
            if self._gid:
                await self._readdress(change)
        elif change.added is not None:
            is_spare = False
            if change.removed:
                members = await self.admin.check_replacement(change.removed, change.added[0])
                is_spare = members.find(change.removed) in members.spares
            await self._free_address(change.removed, *change.added)
            await self.admin.add_learner(*change.added, is_spare)

    async def complete(self, change: ServerChange) -> MembersReport:
        """Carry out a change, and return the resulting members. It is safe to call this again after an interruption."""
        if change.added is not None:
            self.admin.ask_also(change.added[1])
        if change.added is None:
            members = await self.admin.remove(change.removed)
        elif not change.removed or change.keeps_number:
            if change.keeps_number:
                await self.begin(change)
            members = await self.admin.add(*change.added)
        else:
            members = await self.admin.check_replacement(change.removed, change.added[0])
            if await self._free_address(change.removed, *change.added):
                await self.admin.add_learner(*change.added, members.find(change.removed) in members.spares)
                members = await self.admin.add(*change.added)
            else:
                old = (await self.admin.members()).find(change.removed)
                is_dead = old is not None and change.removed not in (await self._numbers(old.endpoint)).values()
                members = await self.admin.replace(change.removed, *change.added, is_dead=is_dead)
        if self._gid:
            await self._readdress(change)
        return members

    async def _free_address(self, removed: int, node: int, endpoint: str) -> bool:
        """Remove the old server early if its replacement has the same address. Return whether it was removed.

        This is necessary because only one member can use an address.

        Raises:
            KVError: the new server does not answer, or cannot be added; nothing was changed.
        """
        old = (await self.admin.members()).find(removed)
        if old is None or old.endpoint != endpoint or removed in (await self._numbers(endpoint)).values():
            return False
        try:
            await self.admin.add_learner(node, endpoint)
        except BadRequest as error:
            if reason_of(error) is not Reason.ADDRESS_IN_USE:
                raise
        await self.admin.remove(removed)
        return True

    async def _numbers(self, *others: str) -> dict[str, int]:
        """Return the node number of each member that responds at the group's endpoints or at ``others``."""
        endpoints = list(dict.fromkeys((*self._endpoints, *others)))
        known = await self._clerk.probe(endpoints, timeout=PROBE_SECONDS)
        return {endpoint: server.node for endpoint, server in known.items() if server and server.gid == self._gid}

    async def _newest_endpoints(self) -> Sequence[str]:
        """Read the endpoints of the group in the configuration again."""
        self._endpoints = (await self._clerk.owner(self._gid, timeout=self._seconds)).endpoints or self._endpoints
        return self._endpoints

    async def _list(self, node: int, endpoint: str) -> None:
        """Add a new server's endpoint to the configuration.

        This is done before the server becomes a voter, so that clients can find it if it becomes the leader.
        """
        for _ in range(LISTING_ATTEMPTS):
            listed = await self._newest_endpoints()
            if endpoint in listed or node in (await self._numbers()).values():
                return
            await self._change_endpoints(listed, (*listed, endpoint))
        raise self._contention_error()

    async def _change_endpoints(self, before: Sequence[str], after: Sequence[str]) -> None:
        """Change the group's endpoints from ``before`` to ``after``, without losing a concurrent change.

        The controllers have no conditional update. This method therefore reads the configuration that it replaced, and
        makes another change if it overwrote something.
        """
        for _ in range(LISTING_ATTEMPTS):
            made = await self._clerk.readdress(self._gid, after, timeout=self._seconds)
            replaced = (await self._clerk.query(made.num - 1, timeout=self._seconds)).groups.get(self._gid, before)
            kept = [each for each in after if each in replaced or each not in before]
            merged = [*kept, *[each for each in replaced if each not in before and each not in after]]
            if {*merged} == {*after} or not merged:
                return
            before, after = after, merged
        raise self._contention_error()

    def _contention_error(self) -> KVError:
        return Unavailable(f"other commands keep changing the endpoints of group {self._gid}: run this one again")

    async def _wait_until_known(self, staying: Sequence[str]) -> None:
        """Wait until each group knows at least one of the controllers in ``staying``, or warn after a few seconds.

        Otherwise, the controller that is about to be removed could be the only one that a group knows.
        """
        waiting = dict((await self._clerk.query(timeout=self._seconds)).groups)
        deadline = self._clock.seconds() + KNOWN_SECONDS
        while waiting and self._clock.seconds() < deadline:
            knowing = await gather([self._knows_one(endpoints, staying) for endpoints in waiting.values()])
            waiting = {gid: waiting[gid] for gid, knows in zip(waiting, knowing, strict=True) if not knows}
            if waiting:
                await deferLater(self._clock, RETRY_SECONDS)
        if waiting:
            self._report(
                f"warning: group {', '.join(map(str, waiting))} may not know the new controllers: if it applies no "
                f"later configuration, restart its servers with --controller {staying[0]}"
            )

    def _knows_one(self, endpoints: Sequence[str], staying: Sequence[str]) -> Deferred[bool]:
        """Return whether a group has learned of one of these controllers."""
        known = self._call_leader(endpoints, KV_CONTROLLERS, WHO_REQUEST.encode(Who()), PROBE_SECONDS)
        known.addErrback(lambda failure: failure.trap(KVError))
        return known.addCallback(lambda answer: not {*staying}.isdisjoint(getattr(answer, "endpoints", ())))

    async def _readdress(self, change: ServerChange) -> None:
        """Update the group's endpoints in the configuration after a server was added or removed."""
        for _ in range(LISTING_ATTEMPTS):
            listed, members = tuple(await self._newest_endpoints()), await self.admin.members()
            after = endpoints_after(listed, await self._numbers(), members, change.added, change.removed)
            if after.endpoints == listed:
                break
            await self._change_endpoints(listed, after.endpoints)
        else:
            raise self._contention_error()
        if after.unclear:
            self._report(
                f"warning: node {change.removed} was removed, but its address is still in the configuration: one of "
                f"{', '.join(after.unclear)}, which do not answer. Correct it with readdress"
            )


async def open_group(
    clerk: ControllerClerk,
    gid: int,
    controllers: Sequence[str],
    call_leader: LeaderCall,
    clock: IReactorTime,
    seconds: float,
    report: Callable[[str], None],
) -> GroupServers:
    """Look up a group, and return a GroupServers object for it. The arguments are as for GroupServers.

    Raises:
        NoSuchGroup: there is none with this gid.
    """
    owner = await clerk.owner(gid, timeout=seconds)
    if gid and not owner.endpoints:
        raise NoSuchGroup(f"there is no group {gid}; twisted-kv query lists the groups")
    return GroupServers(clerk, gid, owner, controllers, call_leader, clock, seconds, report)


class ChangedEndpoints(NamedTuple):
    """Result of ``endpoints_after``.

    Attributes:
        endpoints: the endpoints for the configuration.
        unclear: the endpoints among them that may be the removed server's.
    """

    endpoints: tuple[str, ...]
    unclear: tuple[str, ...] = ()


def endpoints_after(
    listed: Sequence[str],
    nodes: Mapping[str, int],
    members: Members,
    added: tuple[int, str] | None = None,
    removed: int = 0,
) -> ChangedEndpoints:
    """Return the endpoints of a group after a change of its members.

    The result depends only on the current members, not on what the last command did, so an interrupted command can be
    repeated.

    Args:
        listed: endpoints in the configuration.
        nodes: the node number of the member that responds at each endpoint, omitting unresponsive ones.
        members: the members after the change.
        added: number and endpoint of the new server.
        removed: the removed server's node number, or 0 for none.

    >>> from twisted_kv.state_machine.members import formed_members
    >>> after = formed_members({1: "a", 4: "d"}, {1: "inner1", 4: "inner4"})
    >>> endpoints_after(["proxy1", "proxy2"], {"proxy1": 1}, after, (4, "inner4"), 2).endpoints
    ('proxy1', 'inner4')
    """
    inner = {each.endpoint: each.node for each in (*members.slots, *members.spares)}
    found = {endpoint: nodes.get(endpoint, inner.get(endpoint, 0)) for endpoint in listed}
    is_listed = added is not None and (added[1] in listed if added[0] == removed else added[0] in found.values())
    kept = [each for each in listed if not removed or found[each] != removed or (removed, each) == added]
    unclear: list[str] = []
    if removed and len(kept) == len(listed):
        # The removed server does not answer: its endpoint is the one that belongs to no other server.
        unclear = [endpoint for endpoint in listed if not found[endpoint]]
        missing = {*inner.values(), *members.incarnations} - {*found.values()} - ({added[0]} if added else set())
        if len(unclear) <= len(missing):
            unclear = []
        elif not missing:
            kept, unclear = [endpoint for endpoint in listed if found[endpoint]], []
    if added is not None and members.find(added[0]) is not None and not is_listed:
        kept.append(added[1])
    return ChangedEndpoints(tuple(kept), tuple(unclear))
