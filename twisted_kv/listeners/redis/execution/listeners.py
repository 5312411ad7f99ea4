"""The registry of a cluster's listeners, from which clients learn where to connect.

Each listener stores its address in a leased key, which disappears soon after the listener dies or is partitioned. The
listener with the oldest key is *preferred*. All listeners therefore name the same one, and a returning listener does
not separate new clients from connected ones. A listener that loses this role because it stalled closes its connections
so that its clients join the others, because the clients of two listeners would keep conflicting.

While the registry's group is down, a listener that can reach another group reports itself as the master.

A listener that cannot read the registry for 2 s names no master, so that its client asks the next one. Only after
another 2 s does it name itself. If it is not preferred once it can read the registry again, it closes its connections.
"""

import secrets
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec
from twisted.internet.defer import DeferredList, TimeoutError

from twisted_kv.client.calls.key_scans import KeyScan
from twisted_kv.client.calls.leases import Lease
from twisted_kv.client.calls.prefix_deletion import key_of_each_shard
from twisted_kv.common.constants import CALL_TIMEOUT_SECONDS, REDIS_LISTENERS
from twisted_kv.common.entry import Entry
from twisted_kv.common.scheduling.waiting import wait_for_all
from twisted_kv.errors import KVError, Unavailable
from twisted_kv.listeners.redis.execution.background import ListenerTasks
from twisted_kv.listeners.redis.execution.commits import Commit
from twisted_kv.state_machine.operations import PUT
from twisted_kv.state_machine.transactions import Step

PREFIX: Final = REDIS_LISTENERS
LEASE_SECONDS: Final = 3.0
LEAVE_SECONDS: Final = 1.0
READ_SECONDS: Final = 2.0
"""A listener that cannot read the registry for this long reports no master, so its client asks another one."""
_PROBED_PREFIX: Final = "redis-listeners/"


class ListenerAddress(NamedTuple):
    """Where clients reach a listener."""

    host: str
    port: int


_ADDRESSES: Final = msgspec.json.Decoder(ListenerAddress)


class Listeners:
    """The listener registry, and this listener's entry in it.

    Attributes:
        own: this listener's address, or None if it is not registered.
        is_followed: whether a task is polling the registry for subscribers (redis/commands/discovery_commands).
        on_replaced: called when this listener may have clients although another has been preferred for some time.
    """

    def __init__(self, background: ListenerTasks) -> None:
        self._background = background
        self._key = PREFIX + secrets.token_hex(8)
        self._lease: Lease | None = None
        self._created = 0
        # The entries from the last scan, up to and including this listener's.
        self._elders: list[Entry] = []
        self._is_unreadable = self._names_itself = self._has_named_itself = False
        self.own: ListenerAddress | None = None
        self.is_followed = False
        self.on_replaced: Callable[[], None] = lambda: None

    def enter(self, address: ListenerAddress) -> None:
        """Keep this listener registered until ``leave`` is called."""
        self.own = address
        self._background.start(self._stay)

    async def leave(self) -> None:
        """Remove this listener from the registry."""
        self.own = None
        if self._lease is not None:
            with suppress(KVError, TimeoutError):  # the lease expires
                await self._lease.revoke().addTimeout(LEAVE_SECONDS, self._background.clock)

    async def read(self, needs_newer: bool = True) -> list[ListenerAddress]:
        """Return the live listeners, the preferred one first. Raises the errors of a Clerk.

        Args:
            needs_newer: whether listeners that registered after this one are needed. If not, it can usually avoid a
                scan, which would make the group keep its keys sorted.
        """
        if self._names_itself and self.own is not None:
            return [self.own]
        try:
            entries = (
                self._elders if not needs_newer and await self._have_elders_stayed() else await self._read_entries()
            )
        except Unavailable:
            if not self._is_unreadable:
                self._is_unreadable = True
                self._background.start(self._bridge_outage)
            raise
        addresses: dict[ListenerAddress, None] = {}
        for entry in entries:
            with suppress(msgspec.DecodeError):  # a Clerk wrote this key
                addresses[_ADDRESSES.decode(entry.value)] = None
        return [*addresses]

    async def _read_entries(self) -> list[Entry]:
        scan, entries = KeyScan("entries", PREFIX, None, None, False, None), list[Entry]()
        while scan.request is not None:
            page = await self._background.clerk().router.read_page(scan.request, timeout=READ_SECONDS)
            entries += [Entry(*fields) for _, fields in scan.take(page)]
        entries.sort(key=lambda entry: entry.created)
        keys = [entry.key for entry in entries]
        self._elders = entries[: keys.index(self._key) + 1] if self._key in keys else []
        return entries

    async def _have_elders_stayed(self) -> bool:
        elders, clerk = self._elders, self._background.clerk()
        found = await wait_for_all([clerk.entry(entry.key, timeout=READ_SECONDS) for entry in elders])
        is_same = all(new and new.created == old.created for old, new in zip(elders, found, strict=True))
        return is_same and bool(self._elders)

    async def _bridge_outage(self) -> None:
        """Retry reading the registry. Until that works, report this listener as the master if it reaches another group.

        This task restarts until the read succeeds. Together with the read that started it, its first read outlasts an
        election.
        """
        try:
            entries = await self._read_entries()
        except Unavailable:
            self._names_itself = await self._reaches_another_group()
            self._has_named_itself |= self._names_itself
            raise
        is_replaced = self._has_named_itself and [entry.key for entry in entries[:1]] != [self._key]
        self._is_unreadable = self._names_itself = self._has_named_itself = False
        if is_replaced:
            self.on_replaced()

    async def _reaches_another_group(self) -> bool:
        clerk = self._background.clerk()
        shard_count = await clerk.router.count_shards(self._background.clock.seconds() + READ_SECONDS)
        keys = {clerk.router.gid_of(key): key for key in key_of_each_shard(_PROBED_PREFIX, shard_count)}
        reads = [clerk.get(key, timeout=READ_SECONDS) for key in keys.values()]
        first = await DeferredList(reads, fireOnOneCallback=True, consumeErrors=True)
        return type(first) is tuple  # a list if all have failed

    async def _check_age(self) -> None:
        for place, entry in enumerate(await self._read_entries()):
            if entry.key == self._key:
                before, self._created = self._created, entry.created
                if place and before not in (0, entry.created):
                    self.on_replaced()

    async def _stay(self) -> None:
        clerk, clock = self._background.clerk(), self._background.clock
        while (address := self.own) is not None:
            self._lease = lease = await clerk.lease(LEASE_SECONDS)
            try:
                await lease.include(self._key, clock.seconds() + CALL_TIMEOUT_SECONDS)
                # Register even in a full group, because clients must connect to free memory.
                step = Step(PUT, self._key, msgspec.json.encode(address).decode(), lease=lease.number)
                await Commit({}, [step], shard_count=1, uses_reserve=True).send(clerk)
                await self._check_age()
                await lease.lost
            finally:
                lease.close()  # without a revocation: if the next lease comes in time, the key keeps its age
