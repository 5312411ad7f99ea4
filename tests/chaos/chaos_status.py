"""Polls the status of all servers, without the proxies, and decides whether the cluster has settled."""

from collections.abc import Iterator
from typing import Any, Final

from twisted.internet.defer import DeferredList
from twisted.internet.task import LoopingCall

from tests.chaos.chaos_replica_files import digest_at
from tests.chaos.chaos_servers import Fleet, Server
from twisted_kv.transport.network import PBNetwork

POLL_SECONDS: Final = 0.7
STATUS_TIMEOUT_SECONDS: Final = 3.0


class StatusPoller:
    """Polls the status of all servers.

    Attributes:
        statuses: server name → last status; missing if the last request failed.
        violations_seen: terms with two leaders.
    """

    def __init__(self, reactor: Any, fleet: Fleet) -> None:
        self._fleet = fleet
        self._network = PBNetwork(reactor)
        self._loop = LoopingCall(self.poll)
        self._loop.clock = reactor
        self._led: dict[tuple[int, int], str] = {}
        self.statuses: dict[str, dict[str, Any]] = {}
        self.violations_seen: set[str] = set()

    def start(self) -> None:
        self._loop.start(POLL_SECONDS, now=False)

    async def close(self) -> None:
        if self._loop.running:
            self._loop.stop()
        await self._network.close()

    def leader(self, gid: int) -> Server | None:
        """Return the last known leader of a group."""
        leaders = [
            (status["term"], name)
            for name, status in self.statuses.items()
            if status["role"] == "leader" and self._fleet.servers[name].gid == gid
        ]
        return self._fleet.servers[max(leaders)[1]] if leaders else None

    def poll(self) -> Any:
        """Request the status of all servers once; fires when all requests have ended."""
        requests = []
        for server in self._fleet:
            if server.port is None:
                self.statuses.pop(server.name, None)
            else:
                endpoint = f"tcp:127.0.0.1:{server.port}"
                request = self._network.ask(endpoint, "status", timeout=STATUS_TIMEOUT_SECONDS)
                requests.append(request.addCallbacks(self._on_status, self._on_error, (server,), None, (server,)))
        return DeferredList(requests)

    def why_not_settled(self, num: int | None, quiet: bool) -> str:
        """Return why the cluster is not in its final state according to the last statuses; "" if it is.

        Args:
            num: number of the newest configuration.
            quiet: whether no client calls, so that all members of a group must have applied the same index.
        """
        unreachable = [server.name for server in self._fleet if server.name not in self.statuses]
        if unreachable:
            return f"no answer of {', '.join(unreachable)}"
        for gid, members in self._fleet.groups.items():
            statuses = {server.name: self.statuses[server.name] for server in members}
            leaders = {name: status["term"] for name, status in statuses.items() if status["role"] == "leader"}
            if len(leaders) != 1 or len({status["term"] for status in statuses.values()}) != 1:
                return f"group {gid} has no agreed leader: {_format_fields(statuses, 'role', 'term')}"
            if any(status["migrations"] for status in statuses.values()):
                return f"group {gid} has unfinished migrations: {_format_fields(statuses, 'migrations', 'copies')}"
            if gid and any(status["configuration"] != num for status in statuses.values()):
                return f"group {gid} is not at configuration {num}: {_format_fields(statuses, 'configuration')}"
            if quiet and len({status["applied"] for status in statuses.values()}) != 1:
                return f"group {gid} has applied different indices: {_format_fields(statuses, 'role', 'applied')}"
        return ""

    def replica_differences(self) -> Iterator[str]:
        """Compare the states in the files of all replicas; blocks for some tenths of a second."""
        for gid, members in self._fleet.groups.items():
            applied = self.statuses[members[0].name]["applied"]
            digests = {server.name: digest_at(server.directory, gid, applied) for server in members}
            if len(set(digests.values())) > 1:
                yield f"at index {applied} the files of group {gid} contain different states: {digests}"

    def _on_status(self, status: dict[str, Any], server: Server) -> None:
        self.statuses[server.name] = status
        if status["role"] == "leader":
            place = (server.gid, status["term"])
            other = self._led.setdefault(place, server.name)
            if other != server.name:
                self.violations_seen.add(
                    f"one leader per term: {other} and {server.name} both led in term {status['term']}"
                )

    def _on_error(self, failure: Any, server: Server) -> None:
        self.statuses.pop(server.name, None)


def _format_fields(statuses: dict[str, dict[str, Any]], *names: str) -> str:
    return "; ".join(
        f"{name} " + " ".join(f"{field} {status[field]}" for field in names) for name, status in statuses.items()
    )
