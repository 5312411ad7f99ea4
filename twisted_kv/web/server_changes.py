"""Adds, removes and replaces a group's servers on behalf of console administrators.

A new server may have many gigabytes to copy, so a request returns once the group has accepted the new server, and the
change continues in the background. If this server stops meanwhile, repeating the request resumes it.
"""

from collections.abc import Callable, Mapping, Sequence
from random import Random
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred, succeed
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger
from twisted.python.failure import Failure

from twisted_kv.client.controller_clerk import ControllerClerk
from twisted_kv.client.routing.leader_pool import LeaderPool
from twisted_kv.common.scheduling.tasks import RunningTasks
from twisted_kv.interfaces import INetwork, LeaderCall
from twisted_kv.operations.admin.group_servers import GroupServers, open_group
from twisted_kv.state_machine.members import MembersReport, ServerChange

TIMEOUT_SECONDS: Final = 5.0

_log: Final = Logger(__name__)


class ServerChanges:
    """The changes that were requested at this server.

    Args:
        controllers: returns the endpoints of the controllers.
        call_leader: a host's LeaderCall, which respects host maintenance.
    """

    def __init__(
        self,
        controllers: Callable[[], Sequence[str]],
        clock: IReactorTime,
        network: INetwork,
        call_leader: LeaderCall | None = None,
    ) -> None:
        self._controllers = controllers
        self._clock = clock
        self._call_leader = call_leader or LeaderPool(clock, Random(), network)
        self._running = RunningTasks()

    def functions(self, clerk: ControllerClerk) -> Mapping[str, Callable[..., Deferred[Any]]]:
        """Return the functions ``servers`` and ``change_servers`` for the user of a ControllerClerk."""
        return {
            "servers": lambda gid: ensureDeferred(self._servers(clerk, gid)),
            "change_servers": lambda change: ensureDeferred(self._change(clerk, change)),
        }

    def close(self) -> Deferred[None]:
        """Cancel all running changes, without undoing them."""
        self._running.cancel()
        return succeed(None)

    async def _open(self, clerk: ControllerClerk, gid: int) -> GroupServers:
        reached = (self._controllers(), self._call_leader, self._clock, TIMEOUT_SECONDS)
        return await open_group(clerk, gid, *reached, lambda line: self._report(gid, line))

    async def _servers(self, clerk: ControllerClerk, gid: int) -> MembersReport:
        return await (await self._open(clerk, gid)).admin.members()

    async def _change(self, clerk: ControllerClerk, change: ServerChange) -> None:
        """Make a change. If it adds a server, only start it, and complete it in the background."""
        servers = await self._open(clerk, change.gid)
        await servers.begin(change)
        if change.added is None:
            await servers.complete(change)
            return
        self._running.add(ensureDeferred(servers.complete(change))).addBoth(self._on_completed, change)

    def _on_completed(self, result: MembersReport | Failure, change: ServerChange) -> None:
        if not isinstance(result, Failure):
            voters = ", ".join(map(str, result.incarnations))
            _log.info(
                "The change of the servers is complete: the voters are {voters}",
                event="servers_changed",
                gid=change.gid,
                voters=voters,
            )
        elif not result.check(CancelledError):
            self._report(change.gid, f"the change of the servers has ended early: {result.getErrorMessage()}")

    def _report(self, gid: int, line: str) -> None:
        _log.warn("{line}", event="servers_changing", gid=gid, line=line)
