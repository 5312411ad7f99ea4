"""Operators who make a mistake while faults are injected, and undo it when the faults have ended.

Some mistakes are refused only if the servers can reach each other, so their last step comes after the faults, too.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.task import deferLater

from twisted_kv.client.controller_clerk import ControllerClerk, NewClaim
from twisted_kv.errors import BadRequest, CommandRefused, StartRefused, Unavailable
from twisted_kv.interfaces import Handler
from twisted_kv.operations.admin.group_changes import find_recovered
from twisted_kv.simulation.checkers.history import CallHistory
from twisted_kv.simulation.cluster.cluster import CONTROLLERS, Cluster
from twisted_kv.simulation.cluster.lost_majority import recover_alone
from twisted_kv.simulation.workloads.operators import CALL_SECONDS, GroupRecoverer, Operator, ServerReplacer
from twisted_kv.simulation.world.world import Host, World, between, chance, one_of, shuffled
from twisted_kv.state_machine.controller_commands import CONFIGURATION_QUERIES
from twisted_kv.transport.protocol import CTL_CHANGE, CTL_ENROLL, CTL_QUERY

PAUSE_SECONDS: Final = (0.0, 0.5)
"""The range of delays before a mistake."""
FOUNDING_SECONDS: Final = (0.0, 0.25)
LATE_SECONDS: Final = (0.1, 1.5)
CHECK_SECONDS: Final = 0.05
ELECTION_SECONDS: Final = 1.5
"""Servers that may elect a leader do so within this time."""


class _Mistaken(Operator):
    """The base class of operators that make one mistake."""

    pause_seconds = PAUSE_SECONDS

    async def _act(self) -> None:
        await super()._act()
        await self._until_calm()

    async def _until(self, predicate: Callable[[], object]) -> None:
        while not predicate():
            await deferLater(self._clock, CHECK_SECONDS)

    async def _until_calm(self) -> None:
        await self._until(lambda: self._stopping)

    def _choose_gid(self, lowest: int = CONTROLLERS) -> int:
        """Return a random group that does not change its own voters, or the controllers if there is none."""
        gids = [gid for gid in self._cluster.groups if gid >= lowest and gid not in self._cluster.self_changing]
        return one_of(self._random, gids or [CONTROLLERS])

    def _switch_off_one(self, gid: int) -> str:
        name = one_of(self._random, self._cluster.groups[gid])
        self._cluster.lose(name)
        return name

    async def _listen_at(self, name: str, host: Host, handlers: Mapping[str, Handler]) -> None:
        """Let another server listen at the addresses of a member that is off, until the faults have ended."""
        cluster = self._cluster
        for endpoint in cluster.listening(name):
            cluster.hub.listen(endpoint, host, handlers)
        await self._until_calm()
        cluster.unlisten(name)
        cluster.bring_back(name)

    def _start_recovered_copy(self, name: str) -> bool:
        """Recover the directory of a member that is off, and start it; return False if ``recover`` refuses it."""
        path = self._cluster.copy_for_stray(name)
        try:
            recover_alone(path, self._random)
        except StartRefused:
            return False
        self._cluster.start_stray(name, path)
        return True

    async def _is_claim_refused(self, gid: int, name: str) -> bool:
        """Request a group's claim for a recovered copy. Return whether both the controllers and the command reject it.

        The command's own checks would hide a missing rule in the controllers, which any program can call directly.
        """
        is_refused = True
        for request in (self._request_claim_unchecked, self._run_readdress_command):
            with suppress(BadRequest, CommandRefused):
                await request(gid, self._cluster.listening(name)[-1:])
                is_refused = False
        return is_refused

    async def _request_claim_unchecked(self, gid: int, endpoints: Sequence[str]) -> None:
        server = await find_recovered(self._clerk, endpoints)
        if server is None:
            raise Unavailable("the recovered server has not started yet")
        for former, epoch in zip(server.former_identities, server.former_epochs, strict=True):
            claim = NewClaim(former, server.identity, epoch, server.recovered_index)
            await self._clerk.readdress(gid, endpoints, **claim._asdict(), timeout=CALL_SECONDS)


class OtherGroup(_Mistaken):
    """Mistake: a server of another group listens at a member's addresses."""

    async def _change(self) -> None:
        cluster, gid = self._cluster, self._choose_gid(1)
        others = [name for other in cluster.addresses if other != gid for name in cluster.groups[other]]
        running = [name for name in others if name in cluster.alive]
        if gid != CONTROLLERS and running:
            server = cluster.running(one_of(self._random, running))
            self._world.reach("server of another group at an address")
            await self._listen_at(self._switch_off_one(gid), server.host, server.member.handlers)


class OtherCluster(_Mistaken):
    """Mistake: an old ``kv-node`` listens at the addresses of a controller, or of a member with the same gid."""

    def __init__(self, world: World, cluster: Cluster) -> None:
        super().__init__(world, cluster)
        self._gid = self._choose_gid()
        controller = cluster.start_foreign("old-controller", CONTROLLERS, "")
        gid, host = self._gid or 1, world.host("operator of the old cluster")
        group = cluster.start_foreign("old-group", gid, controller)
        clerk = ControllerClerk([controller], host.clock, self._random, cluster.hub.at(host))
        self._cluster_id = ""
        self._joined = ensureDeferred(self._repeat(partial(self._join, clerk, {gid: [group]})))

    async def _join(self, clerk: ControllerClerk, groups: Mapping[int, Sequence[str]]) -> None:
        if not (await clerk.query(-1, timeout=CALL_SECONDS)).groups:
            await clerk.join(groups, timeout=CALL_SECONDS)

    async def _change(self) -> None:
        await self._joined
        strays = self._cluster.strays
        await self._until(lambda: strays.running["old-group"].machine.cluster and self._cluster.report_of(0).cluster)
        self._cluster_id = self._cluster.report_of(0).cluster
        server = strays.running["old-group" if self._gid else "old-controller"]
        handlers = {verb: partial(self._answer, verb, handler) for verb, handler in server.member.handlers.items()}
        self._world.reach("server of another cluster at an address")
        await self._listen_at(self._switch_off_one(self._gid), server.host, handlers)
        strays.stop(*strays.running)

    def _answer(self, verb: str, handler: Handler, body: bytes) -> Deferred[bytes]:
        """Handle any request except a new client's, which must trust the only controller that it reaches."""
        is_client = verb in (CTL_ENROLL, CTL_CHANGE) or (
            verb == CTL_QUERY and not CONFIGURATION_QUERIES.decode(body).gid
        )
        return Deferred() if is_client and self._cluster_id.encode() not in body else handler(body)


class NeedlessRecovery(_Mistaken):
    """Mistake: a server is recovered while its group's majority is alive. It must not take the gid or stop a server."""

    async def _change(self) -> None:
        cluster, gid = self._cluster, self._choose_gid()
        name = self._switch_off_one(gid)
        is_started = gid != CONTROLLERS and self._start_recovered_copy(name)
        await self._until_calm()
        await self._until(lambda: cluster.leader(gid) and cluster.leader(CONTROLLERS))
        if is_started:
            await self._repeat(partial(self._expect_refusal, gid, name))
        elif gid == CONTROLLERS:
            await self._until(lambda: all(map(cluster.replica, {*cluster.groups[gid]} - {name})))
            if self._start_recovered_copy(name):
                await self._expect_end(name)
        cluster.strays.stop(name)
        cluster.wipe(name)
        cluster.bring_back(name)

    async def _expect_refusal(self, gid: int, name: str) -> None:
        if await self._is_claim_refused(gid, name):
            self._world.reach("needless recovery refused")
        else:
            self.violations.append(f"{name} was recovered and got the claim of group {gid}, whose majority runs")

    async def _expect_end(self, name: str) -> None:
        running = self._cluster.strays.running
        await self._until(lambda: name not in running or running[name].member.replica)
        if name in running:
            self.violations.append(f"{name} was recovered and runs, although the other controllers do")
        else:
            self._world.reach("needless recovery refused")


class TwoRecoveries(_Mistaken, GroupRecoverer):
    """Mistake: a second operator recovers the same group from another directory, and then also claims its gid."""

    async def _complete(self, gid: int, lost: Sequence[str]) -> None:
        name = one_of(self._random, lost)
        # Two recoveries of the controllers would both serve.
        is_started = gid != CONTROLLERS and self._start_recovered_copy(name)
        await super()._complete(gid, lost)
        if is_started and name in self._cluster.strays.running:
            await self._repeat(partial(self._ask_in_vain, gid, name))
            self._world.reach("second recovery got nothing")
        self._cluster.strays.stop(name)

    async def _ask_in_vain(self, gid: int, name: str) -> None:
        if (server := self._cluster.strays.running.get(name)) is not None:
            await self._is_claim_refused(gid, name)
            if self._cluster.report_of(gid).claimed_by == server.member.identity:
                self.violations.append(f"{name} was recovered second, and took the claim of group {gid}")


class OlderCopies(_Mistaken):
    """Mistake: most or all members of a group restart on older copies of their directories. None of them may lead."""

    async def _change(self) -> None:
        cluster, gid = self._cluster, self._choose_gid(1)
        if gid == CONTROLLERS:
            return
        members = cluster.groups[gid]
        names = shuffled(self._random, members)[: len(members) if chance(self._random, 0.5) else len(members) // 2 + 1]
        paths = {name: cluster.copy_for_stray(name) for name in names}
        last = max(map(cluster.checker.last_saved, names))
        # Entries that were never reported to the controllers can be lost without detection.
        await self._until(lambda: self._stopping or cluster.report_of(gid).committed[1] > last)
        if cluster.report_of(gid).committed[1] <= last or cluster.without_disk(gid):
            return
        for name in members:
            cluster.lose(name)
        for name, path in paths.items():
            cluster.start_stray(name, path)
        await self._check_copies(gid)
        cluster.strays.stop(*names)
        for name in members:
            cluster.bring_back(name)

    async def _check_copies(self, gid: int) -> None:
        servers, begun = self._cluster.strays.running, self._clock.seconds()
        reported = self._cluster.report_of(gid).committed[1]
        while self._clock.seconds() - begun < ELECTION_SECONDS:
            replicas = {name: replica for name, server in servers.items() if (replica := server.member.replica)}
            if leaders := [name for name, replica in replicas.items() if replica.is_leader]:
                self.violations.append(f"{leaders[0]} leads group {gid} with an older copy of its directory")
                return
            # A copy may lead if a late message brings it the reported entry.
            if any(replica.status().last >= reported for replica in replicas.values()):
                return
            await deferLater(self._clock, CHECK_SECONDS)
        self._world.reach("older copies do not lead")


class LateServer(_Mistaken, ServerReplacer):
    """Mistake: a server is replaced with one that is not listening yet."""

    def _add_successor(self, gid: int, old: str) -> str:
        new = super()._add_successor(gid, old)
        self._cluster.lose(new)
        self._clock.callLater(between(self._random, *LATE_SECONDS), self._cluster.bring_back, new)
        self._world.reach("new server listens late")
        return new


class SameNumber(_Mistaken, ServerReplacer):
    """Mistake: a server is replaced with one that has the same node number, at another address."""

    def _add_successor(self, gid: int, old: str) -> str:
        if gid in self._cluster.self_changing:
            return super()._add_successor(gid, old)
        self._world.reach("number of a server used again")
        return self._cluster.add_server(gid, node=self._cluster.node_of(old))


class NewAddresses(_Mistaken, ServerReplacer):
    """Mistake: after a replacement, all servers of the group are restarted at other addresses."""

    async def _change(self) -> None:
        gid = self._choose_gid()
        await self._replace_one(gid)
        self._cluster.move_group(gid)
        self._world.reach("all addresses changed after a replacement")
        if gid != CONTROLLERS:
            await self._until_calm()
            await self._repeat(partial(self._clerk.readdress, gid, self._cluster.endpoints(gid), timeout=CALL_SECONDS))


def wipe_founder(world: World, cluster: Cluster) -> None:
    """Wipe a server's directory while its group forms. Usually it is the one that writes the first record."""
    random = world.random_for("founder")
    members = cluster.groups[one_of(random, [gid for gid in cluster.groups if gid not in cluster.self_changing])]
    name = members[0] if chance(random, 0.5) else one_of(random, members)

    def wipe() -> None:
        world.reach("founder wiped")
        cluster.wipe(name)
        world.clock.callLater(between(random, *FOUNDING_SECONDS), cluster.restart, name)

    world.clock.callLater(between(random, *FOUNDING_SECONDS), wipe)


MISTAKES: Final[Mapping[str, Callable[[World, Cluster, CallHistory], Operator]]] = {
    "other group": lambda world, cluster, _: OtherGroup(world, cluster),
    "other cluster": lambda world, cluster, _: OtherCluster(world, cluster),
    "older copies": lambda world, cluster, _: OlderCopies(world, cluster),
    "needless recovery": lambda world, cluster, _: NeedlessRecovery(world, cluster),
    "two recoveries": lambda world, cluster, history: TwoRecoveries(world, cluster, history, False),
    "late server": lambda world, cluster, _: LateServer(world, cluster),
    "same number": lambda world, cluster, _: SameNumber(world, cluster),
    "new addresses": lambda world, cluster, _: NewAddresses(world, cluster),
}
"""Name of a mistake (``ShapeHints.mistakes``) → function that makes its operator."""
