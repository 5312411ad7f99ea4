"""``twisted-kv recover --data``: recovers a running host's servers whose groups have lost their majority.

The controllers are recovered first. Restarted group members wait for them, and would look lost even if they are a
majority. A recovered group also needs the controllers to register it as the owner of its gid.
"""

from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Final

from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from twisted_kv.client.controller_clerk import ControllerClerk
from twisted_kv.consensus.quorum import is_quorum
from twisted_kv.errors import BadRequest, CommandRefused, Unavailable, UnusableDirectory
from twisted_kv.operations.admin import group_changes
from twisted_kv.operations.admin.recover import Report
from twisted_kv.operations.hosts.host_directory import HostDirectory
from twisted_kv.operations.hosts.processes import STOP_SECONDS
from twisted_kv.state_machine.configuration import is_other_cluster
from twisted_kv.state_machine.hosts import ServerRow
from twisted_kv.state_machine.members import CONTROLLERS
from twisted_kv.storage.read_only import process_with_lock
from twisted_kv.transport.protocol import Iam

POLL_SECONDS: Final = 0.2
START_SECONDS: Final = 60.0
"""The time for a recovered server to start, and for the controllers to verify that the lost ones do not respond."""
NO_COPY_HERE: Final = (
    "repeat the command on a host that has a sound copy. If none has, restore a backup into a new cluster"
)
UNACCEPTED: Final = (
    "was recovered on another host, but the controllers have not accepted that recovery. Rerun the command there, or, "
    "if it was rejected and this host's replica is newer, rerun it here with --again"
)


class HostRecovery:
    """The recovery of one host. Methods raise CommandRefused or a KVError.

    Args:
        seconds: a group counts as lost if no majority has responded for this long.
        report: called with each line for the user.

    Attributes:
        serving_again: the gids of the groups, including the controllers, that ``recover`` has brought back.
    """

    def __init__(
        self,
        directory: HostDirectory,
        clerk: ControllerClerk,
        clock: IReactorTime,
        seconds: float,
        report: Callable[[str], None],
    ) -> None:
        record = directory.load()
        if record is None or not directory.is_in_use:
            raise CommandRefused(f"no host runs on {directory.path}: start it first; nothing was changed")
        self._directory = directory
        self._assignment = record.assignment
        self._clerk = clerk
        self._clock = clock
        self._seconds = seconds
        self._report = report
        self.serving_again: set[int] = set()

    async def recover(
        self, recover_directory: Callable[[Path], Awaitable[Report]], newer_servers_lost: bool, again: bool = False
    ) -> list[Report]:
        """Recover the servers, and return a report for each. A group that the user declines is skipped.

        An empty, damaged or outdated directory of a group raises its error only after the other groups are recovered.

        Args:
            recover_directory: recovers a stopped server. Its result's ``recovered`` field says whether it did.
            newer_servers_lost: as for ``readdress``.
            again: replace recoveries on other hosts that the controllers have not accepted.
        """
        servers, reports = sorted(self._assignment.row.needed_servers, key=lambda server: server.id), []
        unusable: list[str] = []
        for are_controllers in (True, False):
            some = [server for server in servers if (server.gid == CONTROLLERS) == are_controllers]
            for server in await self._find_lost(some, again):
                with self._directory.pausing([server.name]):
                    await self._wait_until_stopped(server)
                    try:
                        reports.append(await recover_directory(self._directory.path / server.name))
                    except UnusableDirectory as refused:
                        unusable.append(refused.problem)
                        continue
                if reports[-1]["recovered"]:
                    self.serving_again.add(server.gid)
                elif are_controllers:  # no group can serve again without them
                    return reports
            if not are_controllers:
                await self._claim(some, reports, newer_servers_lost)
            elif not unusable:
                await self._wait_for_controllers(bool(reports))
            if unusable:
                raise CommandRefused(f"{'; '.join(unusable)}: {NO_COPY_HERE}")
        return reports

    async def _wait_until_stopped(self, server: ServerRow) -> None:
        deadline = self._clock.seconds() + self._seconds + STOP_SECONDS
        while (pid := process_with_lock(str(self._directory.path / server.name))) is not None:
            if self._clock.seconds() >= deadline:
                raise CommandRefused(f"{server.name} was not recovered: the host has not stopped its process {pid}")
            await deferLater(self._clock, POLL_SECONDS)

    async def _find_lost(self, servers: Sequence[ServerRow], again: bool) -> Sequence[ServerRow]:
        deadline = self._clock.seconds() + self._seconds
        while True:
            servers = [server for server in servers if await self._is_lost(server, again)]
            if not servers or self._clock.seconds() >= deadline:
                return servers
            await deferLater(self._clock, POLL_SECONDS)

    async def _is_lost(self, local: ServerRow, again: bool) -> bool:
        """Return whether a server's group has lost its majority, judged by every responding member's membership record.

        A server that was recovered on another host is a majority by itself. Only the user can know whether that
        server's data is older than the local data, so it is overridden only with ``again``, and only if the controllers
        have not accepted it.
        """
        gid = local.gid
        known = await self._clerk.probe(self._peers(gid))
        members = [server for server in known.values() if server is not None and server.gid == gid and server.identity]
        nodes = {
            member.identity: {each.node for each in members if each.identity == member.identity} for member in members
        }
        majorities = [each for each in members if is_quorum(nodes[each.identity], frozenset(dict(each.voters)))]
        for member in majorities:
            if local.node in nodes[member.identity] or not await self._is_unaccepted(member):
                return False
        if majorities and not again:
            self._report(f"group {gid} {UNACCEPTED}")
            return False
        return True

    async def _is_unaccepted(self, server: Iam) -> bool:
        """Return whether this is the only voter of a recovered group that is not yet the owner of its gid."""
        if server.gid == CONTROLLERS or not server.former_identities or len(server.voters) != 1:
            return False
        owner = await self._clerk.owner(server.gid, timeout=self._seconds)
        newest = await self._clerk.query(timeout=self._seconds)
        # Controllers that are behind the group may have lost the registration. This shows only until they catch up.
        return owner.identity in server.former_identities and server.configuration <= newest.num

    async def _wait_for_controllers(self, are_recovered: bool) -> None:
        try:
            await self._clerk.query(timeout=START_SECONDS if are_recovered else self._seconds)
        except Unavailable as error:
            advice = "see the log of this host" if are_recovered else "recover a host that runs a controller first"
            raise CommandRefused(f"the controllers do not answer ({error.text}): {advice}") from None

    async def _claim(self, servers: Sequence[ServerRow], reports: Sequence[Report], newer_servers_lost: bool) -> None:
        """Register each recovered group as the owner of its gid, so that it serves again.

        This includes groups whose earlier registration was rejected or interrupted.

        If the controllers reject groups, the others are still submitted, and the first error is raised at the end.
        """
        recovered = {report["group"] for report in reports if report["recovered"]}
        pending = [server for server in servers if await self._needs_claim(server, server.gid in recovered)]
        if pending and not newer_servers_lost:
            await self._check_none_is_ahead(servers, pending)
        errors: list[BadRequest] = []
        for server in pending:
            reached = self._clerk, self._clock, server.gid, [self._endpoint(server)], START_SECONDS
            try:
                await group_changes.readdress(
                    *reached, newer_servers_lost=newer_servers_lost, warn=self._report, on_wait=self._report
                )
            except BadRequest as error:
                errors.append(BadRequest(error.text.replace("repeat readdress with", "repeat recover with")))
                self._report(f"group {server.gid} was rejected: {errors[-1]}")
            else:
                self.serving_again.add(server.gid)
                self._report(f"group {server.gid} serves again")
        if errors:
            raise errors[0]

    async def _needs_claim(self, server: ServerRow, is_just_recovered: bool) -> bool:
        owner = await self._clerk.owner(server.gid, timeout=self._seconds)
        running = await group_changes.find_recovered(self._clerk, [self._endpoint(server)])
        return bool(owner.identity and (is_just_recovered or (running and running.identity != owner.identity)))

    async def _check_none_is_ahead(self, servers: Sequence[ServerRow], pending: Sequence[ServerRow]) -> None:
        """Check that no member has a newer configuration than the controllers.

        Otherwise registering a recovered group would reuse the number of a lost configuration.

        This cannot detect a configuration that is known only to servers that are silent or still replaying their logs.
        """
        for server in pending:
            reached = self._clerk, self._clock, server.gid, [self._endpoint(server)]
            await group_changes.wait_for_servers(*reached, (), START_SECONDS)
        peers = [endpoint for server in servers for endpoint in self._peers(server.gid)]
        known = await self._clerk.probe(dict.fromkeys([*map(self._endpoint, servers), *peers]))
        for member in filter(None, known.values()):
            if not is_other_cluster(self._assignment.cluster, member.cluster):  # a lost host's address can be reused
                await group_changes.check_not_ahead(self._clerk, member, self._seconds)

    def _endpoint(self, local: ServerRow) -> str:
        return self._assignment.row.address.endpoint(local.slot)

    def _peers(self, gid: int) -> list[str]:
        return [*filter(None, self._assignment.peers.get(gid, {}).values())]
