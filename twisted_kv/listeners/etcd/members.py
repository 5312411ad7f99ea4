"""The member list: the live listeners of a space, at addresses that the requesting client can use.

Each listener of a cluster keeps a key with its URL under a lease. Clients that synchronize their endpoints replace them
with this list, so omitting a usable URL costs them their failover, while an unusable one costs only a failed connection
attempt. Therefore the last list that was read is used during an outage, and ambiguous cases list more URLs.

These keys start with ``{etcd-listeners}``, and a ``kv-node`` has none. Reads of wider ranges omit them
(state_machine/keys/listener_keys), and so do dumps and backups, because they have a lease.
"""

from collections.abc import Callable
from contextlib import suppress
from ipaddress import ip_address
from typing import Final, NamedTuple
from urllib.parse import urlsplit

import msgspec
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from twisted_kv.client.calls.leases import Lease
from twisted_kv.client.clerk import Clerk
from twisted_kv.common.constants import CALL_TIMEOUT_SECONDS, ETCD_LISTENERS
from twisted_kv.common.entry import Entry
from twisted_kv.common.scheduling.tasks import RunningTasks
from twisted_kv.errors import KVError
from twisted_kv.state_machine.key_ranges import end_of_prefix
from twisted_kv.state_machine.keys.growth import from_reserve
from twisted_kv.state_machine.operations import PUT
from twisted_kv.state_machine.transactions import READ_STEP, TRANSACTIONS, Step, Transaction
from twisted_kv.transport.endpoints import is_loopback

LEASE_SECONDS: Final = 10.0
"""A dead listener stays in the list for this long. A live one must not drop out during an election."""
REFRESH_SECONDS: Final = 2.0
READ_SECONDS: Final = 1.0
"""Patroni waits about three seconds for the list."""


class Registration(msgspec.Struct, frozen=True):
    """A listener, as it is stored.

    Attributes:
        url: the address at which it serves clients.
        machine: the host name of its server, or "" if that is a loopback address.
    """

    url: str
    machine: str = ""


class ClientRoute(NamedTuple):
    """How a client has reached this listener.

    Attributes:
        url: the URL given in the client's request.
        host, port: the local address of the connection; "" and 0 for a Unix socket.
        is_exact: whether the client has certainly connected to ``url``. Some gRPC clients name their first endpoint on
            all their connections.
    """

    url: str = ""
    host: str = ""
    port: int = 0
    is_exact: bool = True

    @property
    def address(self) -> str:
        """The local address as the client sees it: a listener on ``::`` gets IPv4 addresses in their IPv6 form."""
        return self.host.removeprefix("::ffff:")

    @property
    def is_forwarded(self) -> bool:
        """Whether the client has certainly connected to another address, such as that of a proxy.

        >>> [ClientRoute(url, "10.0.0.1", 2379).is_forwarded for url in ("http://10.0.0.1:2379", "http://kv1:2379")]
        [False, False]
        >>> [ClientRoute(url, "10.0.0.1", 2379).is_forwarded for url in ("http://localhost:2379", "http://kv1")]
        [True, True]
        """
        try:
            named = urlsplit(self.url)
            host, port = named.hostname or "", named.port or (443 if named.scheme == "https" else 80)
        except ValueError:
            return self.is_exact
        is_other_host = host == "localhost" and not is_loopback(self.address)
        with suppress(ValueError):  # a DNS name may well be one of this machine
            is_other_host = ip_address(host) != ip_address(self.address)
        return self.is_exact and (is_other_host or port != self.port)


_MEMBERS: Final = msgspec.json.Decoder(Registration)


def make_url(is_secure: bool, host: str, port: int) -> str:
    """Return the URL of a listener.

    >>> make_url(True, "::1", 2379)
    'https://[::1]:2379'
    """
    return f"{'https' if is_secure else 'http'}://{f'[{host}]' if ':' in host else host}:{port}"


class MemberList:
    """The list of a space's etcd listeners. It also keeps this listener registered in the list.

    Args:
        space: the name of the space.
        name: identifies this listener among all others, also after a restart.
    """

    def __init__(self, clock: IReactorTime, space: str, name: str) -> None:
        self.name = name
        self._clock = clock
        self._prefix = f"{ETCD_LISTENERS}{space}/"
        self._tasks = RunningTasks()
        self._own: Registration | None = None
        self._clerk: Clerk | None = None
        self._lease: Lease | None = None
        self._known: dict[str, Registration] = {}

    def register(self, own: Registration, make_clerk: Callable[[], Clerk]) -> None:
        """Keep this listener in the list until ``close``. Without this call, it lists only itself."""
        self._own = own
        self._tasks.start(self._stay_registered(make_clerk))

    async def close(self) -> None:
        """Remove this listener from the list; closing the Clerk revokes its lease."""
        self._own = None
        self._tasks.cancel()
        if self._clerk is not None:
            await self._clerk.close()

    async def urls_for(self, route: ClientRoute) -> dict[str, list[str]]:
        """Return the name and the URLs of each member that a client can use. This listener is always included."""
        if (own := self._own) is None:
            return {self.name: [route.url]}
        if self._clerk is not None:
            with suppress(KVError):
                await self._read(self._clerk, READ_SECONDS)
        members = {**self._known, self.name: own}
        # A loopback address means another server to a client on another machine.
        is_local = is_loopback(route.address)
        urls = {
            name: [member.url]
            for name, member in members.items()
            if not _is_loopback_url(member.url) or (is_local and member.machine == own.machine)
        }
        if [route.url] in urls.values():
            return urls
        # With no other member, the client gains no failover from the list, and its DNS name may belong to a proxy.
        if route.is_forwarded or (route.is_exact and urls.keys() <= {self.name}):
            return {self.name: [route.url]}
        return urls | {self.name: [route.url, *urls.get(self.name, ())]}

    async def _stay_registered(self, make_clerk: Callable[[], Clerk]) -> None:
        # A Clerk can report a cancellation as another error, so the loop also checks whether it was closed.
        while (own := self._own) is not None:
            with suppress(KVError):
                self._clerk = clerk = self._clerk or make_clerk()
                await self._refresh(clerk, own)
            if self._own is not None:
                await deferLater(self._clock, REFRESH_SECONDS)

    async def _refresh(self, clerk: Clerk, own: Registration) -> None:
        """Read the list, and write this listener's key if it has expired, was deleted, or is from an earlier run."""
        key, entries = self._prefix + self.name, await self._read(clerk, CALL_TIMEOUT_SECONDS)
        if self._lease is None or self._lease.is_lost:
            self._lease = await clerk.lease(LEASE_SECONDS)
        lease = self._lease
        if not any(entry.key == key and entry.lease == lease.number for entry in entries):
            await lease.include(key, self._clock.seconds() + CALL_TIMEOUT_SECONDS)
            # A full group accepts this too, because its clients must connect to delete keys.
            put = Transaction(
                (), (from_reserve(Step(PUT, key, msgspec.json.encode(own).decode(), lease=lease.number)),)
            )
            await clerk.router.send_transaction(key, put, TRANSACTIONS.encode(put), None)

    async def _read(self, clerk: Clerk, timeout: float) -> list[Entry]:
        read = Transaction((), (Step(READ_STEP, self._prefix, end=end_of_prefix(self._prefix)),))
        entries = [Entry(*each) for each in (await clerk.router.read_steps(self._prefix, read, timeout)).results[0]]
        self._known = {}
        # A key without a lease is a copy, perhaps from a scan of another cluster, and would never expire.
        for entry in [each for each in entries if each.lease]:
            with suppress(ValueError, msgspec.DecodeError):  # a program has written this key
                member = _MEMBERS.decode(entry.value)
                urlsplit(member.url)
                self._known[entry.key.removeprefix(self._prefix)] = member
        return entries


def _is_loopback_url(url: str) -> bool:
    return is_loopback(urlsplit(url).hostname or "")
