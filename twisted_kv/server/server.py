"""A server with one listener: what all services have in common.

To start, it opens the existing directories, listens, creates the missing directories, and then lets the groups form. To
stop, it transfers leadership and then closes the listener, the helpers, the files and the connections.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from twisted.internet.defer import Deferred, ensureDeferred, succeed
from twisted.python.failure import Failure

from twisted_kv.interfaces import Handler
from twisted_kv.listeners.access.client_cache import IClosable
from twisted_kv.listeners.script_api import ScriptFunction
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.replica.status import ReplicaStatus
from twisted_kv.server.process.directories import Directories
from twisted_kv.state_machine.users import ANONYMOUS, OutdatedUsers, Users
from twisted_kv.transport.dispatcher import Authenticate
from twisted_kv.transport.listener import ListeningPort
from twisted_kv.transport.network import PBNetwork

MakeAuthenticator = Callable[
    [Mapping[str, Handler], Callable[[str], Mapping[str, ScriptFunction]], Callable[[], Users]], Authenticate | None
]


class IMember(Protocol):
    """A replica with its storage and handlers (replica/member); its directory is open."""

    @property
    def handlers(self) -> Mapping[str, Handler]: ...
    @property
    def replica(self) -> Replica | None: ...
    def start(self) -> Deferred[None]: ...
    def status(self) -> ReplicaStatus: ...
    def stop(self) -> Deferred[None]: ...
    def use_peers(self, peers: Mapping[int, str]) -> None: ...


class IRunnable(Protocol):
    """A server that ``ServerService`` can run: a ``ListeningServer`` or a host."""

    def start(self) -> Deferred[None]: ...
    def describe(self) -> str: ...
    def stop(self) -> Deferred[None]: ...


class IOptionalListeners(Protocol):
    """The listeners for the console, etcd and Redis (server/common_setup)."""

    def listen(self, port: Any) -> Deferred[None]: ...
    def drain(self) -> Deferred[None]: ...
    def close(self) -> Deferred[None]: ...


@dataclass(frozen=True)
class ServerParts:
    """Replicas and helpers served by one listener.

    Attributes:
        members: the replicas. If two handle the same verb, the later one takes precedence.
        helpers: closed before the members.
        plain_functions: returns the functions for scripts, for a caller.
        users: returns the table of users, as applied by the members.
        handlers: additional request handlers.
    """

    members: Sequence[IMember]
    helpers: Sequence[IClosable]
    plain_functions: Callable[[str], Mapping[str, ScriptFunction]]
    users: Callable[[], Users]
    handlers: Mapping[str, Handler] = field(default_factory=dict)


class PresentFunctions(Mapping[str, ScriptFunction]):
    """A live mapping of the functions that Perspective Broker scripts can call.

    A controller offers most of them only after it has been added to its group.

    Args:
        find: returns the current functions.
    """

    def __init__(self, find: Callable[[], Mapping[str, ScriptFunction]]) -> None:
        self._find = find

    def __getitem__(self, name: str) -> ScriptFunction:
        return self._find()[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._find())

    def __len__(self) -> int:
        return len(self._find())


class ListeningServer:
    """A server with one listener; ``ServerService`` runs it.

    Args:
        endpoint: the server endpoint to bind.
        make_parts: makes the members, given the bound address; raises StartRefused.
        failed: called when a member cannot continue.
        make_authenticator: returns the function that authenticates connections, given handlers, functions for scripts
            and users, which are filled in later. If it returns None, every client may make every call.
        listeners: the optional listeners, which start before any data is read.
        directories: the server's directories, or None if ``make_parts`` opens them.
    """

    def __init__(
        self,
        endpoint: str,
        network: PBNetwork,
        make_parts: Callable[[Any], ServerParts],
        failed: Callable[[Failure], None],
        make_authenticator: MakeAuthenticator = lambda handlers, plain, users: None,
        listeners: IOptionalListeners | None = None,
        directories: Directories | None = None,
    ) -> None:
        self._endpoint = endpoint
        self._network = network
        self._directories = directories
        self._make_parts = make_parts
        self._failed = failed
        self._make_authenticator = make_authenticator
        self._listeners = listeners
        self._listening: ListeningPort | None = None
        self._parts = ServerParts((), (), lambda caller: {}, OutdatedUsers)

    @property
    def address(self) -> Any:
        """The bound address, once started."""
        return None if self._listening is None else self._listening.getHost()

    def start(self) -> Deferred[None]:
        """Fires when the endpoint is bound and the directories are open; groups form afterwards."""
        return ensureDeferred(self._start())

    def describe(self) -> str:
        """Return the state of each member in a few words."""
        return "; ".join(describe_member(member.status()) for member in self._parts.members)

    def use_peers(self, peers: Mapping[int, str]) -> None:
        """Replace the members' ``--peer`` endpoints at run time."""
        for member in self._parts.members:
            member.use_peers(peers)

    def revoke(self, hosts: Collection[str]) -> None:
        """Refuse the certificates of the hosts with these IDs, on both incoming and outgoing connections."""
        if self._network.security is not None:
            self._network.security.revoke(hosts)

    def drain(self) -> Deferred[None]:
        """Drain the optional listeners. Fires when they no longer need the members. ``stop`` calls this first."""
        return succeed(None) if self._listeners is None else self._listeners.drain()

    def stop(self) -> Deferred[None]:
        """Fires when everything is closed; also works after a failed start."""
        parts = self._parts
        return close_in_order(
            self.drain,
            *[_leadership_transfer(member) for member in parts.members],
            self._stop_listening,
            *([self._listeners.close] if self._listeners is not None else []),
            *[helper.close for helper in parts.helpers],
            *[member.stop for member in parts.members],
            *([self._directories.close] if self._directories is not None else []),
            self._network.close,
        )

    async def _start(self) -> None:
        # A server with an unusable directory must not listen. New directories are created only after it listens,
        # because the port may be known only then, and so that a port conflict leaves no empty store behind.
        if self._directories is not None:
            self._directories.open_existing()
        handlers: dict[str, Handler] = {}
        plain = PresentFunctions(lambda: self._parts.plain_functions(ANONYMOUS))
        receive = self._make_authenticator(
            handlers, lambda caller: self._parts.plain_functions(caller), lambda: self._parts.users()
        )
        self._listening = await self._network.listen(self._endpoint, handlers, plain, receive)
        if self._listeners is not None:
            await self._listeners.listen(self._listening)
        self._parts = self._make_parts(self._listening.getHost())
        for member in self._parts.members:
            handlers |= member.handlers
        handlers |= self._parts.handlers
        for member in self._parts.members:
            member.start().addErrback(self._failed)

    def _stop_listening(self) -> Deferred[None]:
        return self._listening.stop() if self._listening is not None else succeed(None)


def close_in_order(*steps: Callable[[], Deferred[None]]) -> Deferred[None]:
    """Run all steps one after the other, even if some fail.

    Fails with the first error, after the last step.
    """

    async def close() -> None:
        failed: Exception | None = None
        for step in steps:
            try:
                await step()
            except Exception as error:
                failed = failed or error
        if failed is not None:
            raise failed

    return ensureDeferred(close())


def describe_member(status: ReplicaStatus) -> str:
    """Return the status of a member in a few words.

    >>> describe_member(ReplicaStatus(kind="group", gid=100, node=2, role="follower", term=3, leader=1))
    'group 100 node 2: follower of 1 in term 3'
    """
    name = f"{status.kind}{' ' + str(status.gid) if status.gid else ''} node {status.node}"
    role, leader = status.role, status.leader
    if role == "forming":
        return f"{name}: forming, waits for its peers"
    followed = "" if leader == status.node else f" of {leader}" if leader else ", knows no leader"
    return f"{name}: {role}{followed} in term {status.term}"


def _leadership_transfer(member: IMember) -> Callable[[], Deferred[None]]:
    """Return a step that transfers leadership to another replica."""

    def hand_over() -> Deferred[None]:
        return member.replica.transfer_leadership() if member.replica is not None else succeed(None)

    return hand_over
