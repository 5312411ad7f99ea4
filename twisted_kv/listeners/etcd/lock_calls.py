"""etcd's locks and elections. Each is a queue of NAME/LEASE keys, whose oldest key is the holder's or leader's.

Each waiter watches the key before its own. Responses and errors match etcd 3.5, whose server uses the same keys.
Clients can therefore also read the keys, and a key disappears with its lease.
"""

import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from twisted.internet.defer import CancelledError, ensureDeferred

from twisted_kv.common.entry import Entry
from twisted_kv.errors import KVError
from twisted_kv.listeners.etcd.errors import (
    DENIED,
    INVALID,
    NO_ELECTED,
    NO_LEADER_FIELD,
    NOT_ELECTED,
    NOT_FOUND,
    SESSION_EXPIRED,
    UNKNOWN,
    EtcdError,
    translated,
)
from twisted_kv.listeners.etcd.messages import Fields, Send, key_value, message
from twisted_kv.listeners.etcd.operations import EtcdOperation, text_or_data
from twisted_kv.listeners.etcd.store import EtcdStore
from twisted_kv.state_machine.commands import KeyRange
from twisted_kv.state_machine.keys.growth import from_reserve
from twisted_kv.state_machine.keys.leases import LeaseChange
from twisted_kv.state_machine.operations import DELETE, PUT
from twisted_kv.state_machine.slices import returning
from twisted_kv.state_machine.transactions import (
    READ_STEP,
    TRANSACT,
    ByAge,
    Condition,
    Step,
    Transaction,
    TransactionResult,
)
from twisted_kv.state_machine.users import Users

LEASE_SECONDS: Final = 60
"""The TTL of the lease created for a request that has none. It is not renewed."""

WAITING_CALLS: Final = ("/v3/lock/lock", "/v3/election/campaign")

Header = Callable[[int], dict[str, int]]


class LockPlace(NamedTuple):
    """A client's position in a lock or election queue.

    Attributes:
        key: its stored key.
        created: the revision at which the key was created.
        revision: the space's revision when this request entered the queue.
        changed: the key's last modification revision. Each request that enters the queue with it changes it.
        is_new: whether this request created the key.
    """

    key: str
    created: int
    revision: int
    changed: int
    is_new: bool


class LockCalls:
    """The calls of both services.

    Args:
        header: returns the header for a revision.

    Attributes:
        calls: the handlers by path, each taking the caller and the request.
    """

    def __init__(self, store: EtcdStore, header: Header) -> None:
        self._store = store
        self._header = header
        calls: Mapping[str, Callable[[str, Fields], Awaitable[dict[str, Any]]]] = {
            "/v3/lock/lock": self._lock,
            "/v3/lock/unlock": self._unlock,
            "/v3/election/campaign": self._campaign,
            "/v3/election/proclaim": self._proclaim,
            "/v3/election/leader": self._leader,
            "/v3/election/resign": self._resign,
        }
        self.calls = {path: partial(_with_errors, call) for path, call in calls.items()}

    async def observe(self, caller: str, asked: Fields, send: Send) -> None:
        """Send the current leader's value, and then every new value and new leader."""
        await _with_errors(partial(self._observe, send=send), caller, asked)

    def may_wait(self, users: Users, caller: str, asked: Fields) -> bool:
        """Return whether the caller may read the queue of a request, and write its own key in it."""
        prefix, lease = self._bounds(asked)[0], asked.number("lease")
        return users.may_read(caller, prefix) and users.may_write(caller, f"{prefix}{lease:x}" if lease else prefix)

    # ── locks ──────────────────────────────────────────────────────────────────────────────────────

    async def _lock(self, caller: str, asked: Fields) -> dict[str, Any]:
        bounds = self._bounds(asked)
        place = await self._enter(caller, bounds, await self._lease(caller, asked), b"")
        revision = await self._wait(caller, bounds, place)
        return {"header": self._header(revision)} | message(key=self._store.space.key_of(place.key))

    async def _unlock(self, caller: str, asked: Fields) -> dict[str, Any]:
        key, _ = self._store.space.bounds(asked.octets("key"), b"")
        done = await self._transact(caller, (), (Step(DELETE, key),))
        return {"header": self._header(done.revision)}

    # ── elections ──────────────────────────────────────────────────────────────────────────────────

    async def _campaign(self, caller: str, asked: Fields) -> dict[str, Any]:
        bounds, lease = self._bounds(asked), await self._lease(caller, asked)
        place = await self._enter(caller, bounds, lease, asked.octets("value"))
        await self._wait(caller, bounds, place)
        name, key = asked.octets("name"), self._store.space.key_of(place.key)
        leader = message(name=name, key=key, rev=place.created, lease=lease)
        return {"header": self._header(place.revision), "leader": leader}

    async def _proclaim(self, caller: str, asked: Fields) -> dict[str, Any]:
        key, is_leader, lease = self._find_leader(asked)
        text, data = text_or_data(asked.octets("value"))
        done = await self._transact(caller, (is_leader,), (Step(PUT, key, text, data, lease=lease),))
        if not done.succeeded:
            raise EtcdError(*NOT_ELECTED)
        return {"header": self._header(done.revision)}

    async def _resign(self, caller: str, asked: Fields) -> dict[str, Any]:
        key, is_leader, _ = self._find_leader(asked)
        done = await self._transact(caller, (is_leader,), (Step(DELETE, key),))
        return {"header": self._header(done.revision)}

    async def _leader(self, caller: str, asked: Fields) -> dict[str, Any]:
        leader, revision = await self._read_first(caller, self._bounds(asked))
        if leader is None:
            raise EtcdError(*NO_ELECTED)
        return self._leader_message(leader, revision)

    async def _observe(self, caller: str, asked: Fields, send: Send) -> dict[str, Any]:
        bounds = self._bounds(asked)
        while True:
            leader, revision = await self._read_first(caller, bounds)
            if leader is not None:
                await send(self._leader_message(leader, revision))
            watched = bounds if leader is None else _only(leader.key)
            following, key, has_ended = revision + 1, "", False
            while not has_ended:
                page = await self._store.next_changes(caller, watched, following, key)
                # Without a leader, any change can elect one. After lost changes, read the current state again.
                has_ended = bool(page.lost) or (leader is None and bool(page.changes))
                for change in page.changes if leader is not None else ():
                    if change.new is None:
                        has_ended = True
                        break
                    await send(self._leader_message(change.new, change.revision))
                if page.positions:
                    following, key = page.positions[0].revision, page.positions[0].key

    def _find_leader(self, asked: Fields) -> tuple[str, Condition, int]:
        """Parse a request's ``leader`` field.

        Return the leader's key, a condition that it still leads, and its lease.
        """
        leader = asked.message("leader")
        if leader is None:
            raise EtcdError(*NO_LEADER_FIELD)
        key, _ = self._store.space.bounds(leader.octets("key"), b"")
        return key, Condition(key, "created", "=", leader.number("rev")), leader.number("lease")

    def _leader_message(self, leader: Entry, revision: int) -> dict[str, Any]:
        return {"header": self._header(revision), "kv": key_value(self._store.space.key_of(leader.key), leader)}

    # ── queues ─────────────────────────────────────────────────────────────────────────────────────

    def _bounds(self, asked: Fields) -> KeyRange:
        name = asked.octets("name")
        return self._store.space.bounds(name + b"/", name + b"0")

    async def _lease(self, caller: str, asked: Fields) -> int:
        """Return the lease ID in a request, or grant a new lease if it has none."""
        lease = asked.number("lease")
        if not lease:
            lease = secrets.randbits(62) + 1
            await self._store.change_lease(caller, LeaseChange("grant", lease, 1000 * LEASE_SECONDS))
        return lease

    async def _enter(self, caller: str, bounds: KeyRange, lease: int, value: bytes) -> LockPlace:
        """Enter a queue by creating the lease's key, or by rewriting its value if it exists."""
        if lease < 0:
            raise EtcdError(UNKNOWN, "etcdserver: requested lease not found")
        key = f"{bounds[0]}{lease:x}"
        text, data = text_or_data(value)
        put = from_reserve(Step(PUT, key, text, data, lease=lease))
        done = await self._transact(caller, (), (put, Step(READ_STEP, key)))
        entry = Entry(*done.results[1])
        return LockPlace(key, entry.created, done.revision, entry.revision, entry.version == 1)

    async def _wait(self, caller: str, bounds: KeyRange, place: LockPlace) -> int:
        """Wait until ``place`` is first in the queue, and return the revision at which that was observed.

        If the client disconnects or no server responds, its key is deleted, unless the client may hold the lock through
        another request. It may have reconnected and acquired the lock before this server noticed.
        """
        before: Entry | None = None
        try:
            while True:
                last_before = ByAge(keys_max=1, created_below=place.created)
                own = Step(READ_STEP, place.key, lacks_values=True)
                earlier = Step(READ_STEP, bounds[0], end=bounds[1], lacks_values=True, by_age=last_before)
                done = await self._transact(caller, (), (own, earlier))
                found, others = done.results
                if not others:
                    # A key that was deleted and created again is now behind other waiters, one of which may hold the
                    # lock.
                    if found is None or Entry(*found).created != place.created:
                        raise EtcdError(*SESSION_EXPIRED)
                    return done.revision
                before = Entry(*others[0])
                await self._wait_until_deleted(caller, before.key, done.revision)
        except CancelledError, KVError:
            is_free = [Condition(place.key, "revision", "=", place.changed)]
            if not place.is_new and before is not None:
                is_free.append(Condition(before.key, "created", "=", before.created))
            if place.is_new or before is not None:
                leaving = ensureDeferred(self._transact(caller, is_free, (Step(DELETE, place.key),)))
                # If this fails, the key disappears with its lease.
                leaving.addErrback(lambda failure: failure.trap(KVError, CancelledError))
            raise

    async def _wait_until_deleted(self, caller: str, key: str, revision: int) -> None:
        """Wait until a key that existed at ``revision`` is deleted. May return early if changes were lost."""
        following, after = revision + 1, ""
        while True:
            page = await self._store.next_changes(caller, _only(key), following, after)
            if page.lost or any(change.new is None for change in page.changes):
                return
            following, after = page.positions[0].revision, page.positions[0].key

    async def _read_first(self, caller: str, bounds: KeyRange) -> tuple[Entry | None, int]:
        """Return a queue's oldest entry, or None if it is empty, and the current revision."""
        read = await self._store.read(caller, Step(READ_STEP, bounds[0], end=bounds[1], by_age=ByAge(keys_max=1)))
        return (Entry(*read.results[0][0]) if read.results[0] else None), read.revision

    async def _transact(self, caller: str, when: Sequence[Condition], then: Sequence[Step]) -> TransactionResult:
        transaction = Transaction(tuple(when), tuple(then))
        step = Step(TRANSACT, self._store.space.prefix, steps=transaction)
        return await self._store.execute(caller, EtcdOperation("", step, lambda header, result: returning({})))


async def _with_errors(
    call: Callable[[str, Fields], Awaitable[dict[str, Any]]], caller: str, asked: Fields
) -> dict[str, Any]:
    """Make a call, converting most error codes to UNKNOWN as etcd's lock and election services do."""
    try:
        return await call(caller, asked)
    except (EtcdError, KVError) as raised:
        error = translated(raised) if isinstance(raised, KVError) else raised
        raise EtcdError(UNKNOWN if error.code in (INVALID, NOT_FOUND, DENIED) else error.code, error.text) from None


def _only(key: str) -> KeyRange:
    return key, f"{key}\0"
