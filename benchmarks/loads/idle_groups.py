"""Many idle groups in one process: ``python -m benchmarks.loads.idle_groups TASK``.

Each group has one replica with its own connections and files, like a real server; separate processes would need too
much memory. All join in one configuration. The process prints ``begin`` when all have applied it, ``end`` when the time
is over, and finally the number of their calls to the controllers, as JSON.
"""

import json
import sys
from collections import Counter
from dataclasses import dataclass
from math import inf
from pathlib import Path
from typing import Any, Final

from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from benchmarks.loads.closed_loop import run
from benchmarks.shared.load_task_and_outcome import TIMEOUT_SECONDS, Argument
from twisted_kv import ControllerClerk
from twisted_kv.operations.admin.local_cluster import free_ports
from twisted_kv.replica.member import Member
from twisted_kv.server.factory import make_group_member
from twisted_kv.server.group import Options
from twisted_kv.server.server import ListeningServer, ServerParts
from twisted_kv.settings.server_settings import Settings
from twisted_kv.state_machine.users import Users
from twisted_kv.transport.network import PBNetwork

POLL_SECONDS: Final = 0.1
SETTLED_SECONDS: Final = 3.0
"""Time between the last group's configuration and the measurement."""


@dataclass(frozen=True)
class IdleGroups(Argument):
    """The task of the process.

    Attributes:
        endpoints: of the controllers.
        directory: for the groups' files.
        seconds: duration of the measurement.
    """

    endpoints: tuple[str, ...]
    directory: str
    groups: int
    seconds: float


class CountedNetwork(PBNetwork):
    """The network of one group, which counts the calls of each verb."""

    def __init__(self, reactor: Any, calls: Counter[str]) -> None:
        super().__init__(reactor)
        self._calls = calls

    def call(self, endpoint: str, verb: str, body: bytes, timeout: float, seconds_max: float = inf) -> Deferred[bytes]:
        self._calls[verb] += 1
        return super().call(endpoint, verb, body, timeout, seconds_max)


async def run_task(reactor: Any, task: IdleGroups) -> str:
    """Start the groups, let them join, and wait; return the counts as JSON."""
    calls: Counter[str] = Counter()
    members: list[Member] = []
    servers: list[ListeningServer] = []
    ports = free_ports(task.groups)
    for gid, port in enumerate(ports, 1):
        network = CountedNetwork(reactor, calls)
        settings = settings_of(task, gid, port)

        def make_parts(_: Any, settings: Settings = settings, network: CountedNetwork = network) -> ServerParts:
            members.append(make_group_member(settings, reactor, network, fail))
            return ServerParts((members[-1],), (), lambda caller: {}, Users)

        servers.append(ListeningServer(settings.listen, network, make_parts, fail))
    administrator = ControllerClerk(list(task.endpoints), reactor)
    try:
        # All at once: ports must be bound before any server connects, or the kernel may use them.
        await gatherResults([server.start() for server in servers])
        await administrator.join(
            {gid: [f"tcp:127.0.0.1:{port}"] for gid, port in enumerate(ports, 1)}, timeout=TIMEOUT_SECONDS
        )
        while not all(member.status().configuration for member in members):
            await deferLater(reactor, POLL_SECONDS)
        await deferLater(reactor, SETTLED_SECONDS)
        calls.clear()
        print("begin", flush=True)
        await deferLater(reactor, task.seconds)
        print("end", flush=True)
        return json.dumps(calls)
    finally:
        await administrator.close()
        await gatherResults([server.stop() for server in servers])


def settings_of(task: IdleGroups, gid: int, port: int) -> Settings:
    """Return the settings of a group of one replica, from the arguments of its command."""
    options = Options()
    arguments = [f"--gid={gid}", "--node=1", f"--data={Path(task.directory) / f'group-{gid}'}"]
    arguments += [f"--listen=tcp:{port}:interface=127.0.0.1", f"--peer=1=tcp:127.0.0.1:{port}"]
    options.parseOptions([*arguments, *[f"--controller={endpoint}" for endpoint in task.endpoints]])
    return options.settings


def fail(failure: Failure) -> None:
    """Print the failure of a server."""
    failure.printBriefTraceback(sys.stderr)


if __name__ == "__main__":
    run(lambda reactor: run_task(reactor, IdleGroups.from_argument(sys.argv[1])))
