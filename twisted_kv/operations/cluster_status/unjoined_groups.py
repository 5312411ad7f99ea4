"""Finds groups that run but are in no configuration, so that ``status`` shows a group that was never joined.

Their servers announce themselves to the controllers. Each controller keeps this in memory only, for a short time and
for a limited number of servers.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from twisted.internet.defer import Deferred, fail, succeed

from twisted_kv.common.codec import Malformed
from twisted_kv.common.scheduling.tasks import Periodic
from twisted_kv.errors import BadRequest
from twisted_kv.interfaces import Handler, INetwork
from twisted_kv.operations.cluster_status.report import MemberStatus
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.transport.protocol import WAITS, WHO_WAITS, Waits

ANNOUNCE_SECONDS: Final = 2.0
EXPIRY_SECONDS: Final = 10.0
SERVERS_MAX: Final = 256
"""Beyond this limit, the server that has been silent longest is forgotten."""


class UnjoinedAnnouncer:
    """Announces a server to the controllers while its group is in no configuration.

    Args:
        gid, node: the server's group and node number.
        peers: the members' endpoints by node, including this one. It is empty while this server waits to be added.
        controllers: the controllers' endpoints, which can change.
        machine: state machine of the group, as applied by this server.
    """

    def __init__(
        self,
        gid: int,
        node: int,
        peers: Mapping[int, str],
        controllers: Sequence[str],
        machine: GroupMachine,
        network: INetwork,
        clock: Any,
    ) -> None:
        self._controllers = controllers
        self._gid = gid
        self._node = node
        self._peers = peers
        self._machine = machine
        self._network = network
        self._announcing = Periodic(clock, ANNOUNCE_SECONDS, self._announce)
        # Do not announce immediately, since the configuration has not been read yet after a restart.
        self._announcing.start()

    def close(self) -> Deferred[None]:
        """Stop announcing."""
        self._announcing.stop()
        return succeed(None)

    def _announce(self) -> None:
        own = self._peers.get(self._node)
        if own and self._gid not in self._machine.configuration.groups:
            body = WAITS.encode(Waits(self._gid, self._node, own))
            for endpoint in self._controllers:
                self._network.send(endpoint, WHO_WAITS, body)


class UnjoinedGroups:
    """The servers that have announced themselves to one controller.

    Args:
        seconds: returns the time.
    """

    def __init__(self, seconds: Callable[[], float]) -> None:
        self._seconds = seconds
        # The most recent ones are at the end: the first is deleted when there are too many.
        self._announced: dict[tuple[int, int], tuple[str, float]] = {}

    @property
    def handlers(self) -> Mapping[str, Handler]:
        """The request handlers, by verb."""
        return {WHO_WAITS: self._handle_announcement}

    def status(self) -> MemberStatus:
        """Return the endpoints of the servers that announced themselves recently, in the order of their nodes."""
        self._delete_expired()
        endpoints: dict[int, list[str]] = {}
        for (gid, _), (endpoint, _) in sorted(self._announced.items()):
            endpoints.setdefault(gid, []).append(endpoint)
        return MemberStatus(waiting=endpoints)

    def _handle_announcement(self, body: bytes) -> Deferred[bytes]:
        try:
            waits = WAITS.decode(body)
        except Malformed as error:
            return fail(BadRequest(str(error)))
        self._delete_expired()
        self._announced.pop((waits.gid, waits.node), None)
        while len(self._announced) >= SERVERS_MAX:
            del self._announced[next(iter(self._announced))]
        self._announced[waits.gid, waits.node] = (waits.endpoint, self._seconds())
        return succeed(b"")

    def _delete_expired(self) -> None:
        since = self._seconds() - EXPIRY_SECONDS
        self._announced = {server: announced for server, announced in self._announced.items() if announced[1] >= since}
