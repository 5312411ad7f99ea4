"""Handles etcd's calls: one function for each path of the JSON API. gRPC uses the same ones."""

import hashlib
import secrets
import zlib
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from functools import lru_cache, partial
from math import ceil
from typing import Any, Final, NamedTuple

from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater
from twisted.logger import Logger

from twisted_kv.client.controller_clerk import ControllerClerk
from twisted_kv.common.entry import Entry
from twisted_kv.common.scheduling.waiting import gather
from twisted_kv.errors import BadRequest, KVError, NotAuthorized, Overloaded, Reason, Unavailable, WrongType, reason_of
from twisted_kv.listeners.access.control import Login
from twisted_kv.listeners.access.etcd_tokens import EtcdTokens
from twisted_kv.listeners.access.revocations import InvalidLogin
from twisted_kv.listeners.etcd import large_results, operations
from twisted_kv.listeners.etcd.errors import (
    COMPACTED,
    CORRUPT,
    FUTURE_REVISION,
    INVALID,
    INVALID_TOKEN,
    LEASE_EXISTS,
    LOGIN_FAILED,
    NO_AUTHENTICATION,
    NO_LEADER,
    NO_LEASE,
    NO_OPERATION,
    NO_USER,
    PERMISSION_DENIED,
    TOO_MANY_OPERATIONS,
    TOO_MANY_REQUESTS,
    TTL_TOO_LARGE,
    EtcdError,
    unsupported,
)
from twisted_kv.listeners.etcd.key_reads import KeyReads
from twisted_kv.listeners.etcd.leader_probe import PROBE_SECONDS
from twisted_kv.listeners.etcd.lock_calls import WAITING_CALLS, LockCalls
from twisted_kv.listeners.etcd.members import ClientRoute, MemberList
from twisted_kv.listeners.etcd.messages import Fields, Receive, Send, key_value, many, message, to_json
from twisted_kv.listeners.etcd.operations import (
    NOTHING_KEPT,
    OPERATIONS_MAX,
    EtcdOperation,
    Present,
    RangeRequest,
    if_unchanged,
)
from twisted_kv.listeners.etcd.ranges import read_pages, read_request
from twisted_kv.listeners.etcd.space import Space
from twisted_kv.listeners.etcd.store import EtcdStore
from twisted_kv.listeners.etcd.user_calls import UserCalls
from twisted_kv.listeners.etcd.watch import WatchStream, serve_watch
from twisted_kv.replica.log.work_queue import run_in_slices
from twisted_kv.state_machine.commands import ReadAt
from twisted_kv.state_machine.keys.leases import TTL_MS_MAX, LeaseChange
from twisted_kv.state_machine.quotas import MEMORY_MAX
from twisted_kv.state_machine.transactions import (
    READ_LEASE,
    READ_STEP,
    LeaseFacts,
    Step,
    TransactionResult,
)
from twisted_kv.state_machine.users import ANONYMOUS, Users

VERSION: Final = "3.6.14"
"""The etcd version that this listener reports. Kubernetes sends progress requests from 3.5.13 on, kubeadm 1.34 requires
3.5.24, and the Go client 3.7 with RejectOldCluster requires 3.6. Version 3.7 would promise the RangeStream call.
"""
CLUSTER_VERSION: Final = "3.6.0"
"""etcd reports its cluster and storage versions without the patch number."""
TTL_SECONDS_MIN: Final = 2
TTL_SECONDS_MAX: Final = 9_000_000_000
"""The largest TTL that can be requested. The granted TTL can be lower."""
NAME: Final = "twisted-kv"
RANGE: Final = "/v3/kv/range"
KEEP_ALIVE: Final = "/v3/lease/keepalive"
WATCH_HEALTH: Final = "/v3/maintenance/health/watch"
"""The path of the health watch, a stream that needs no authentication."""
HASHED_KEYS: Final = 100
"""The number of keys read at a time for a checksum."""
NO_LOGIN: Final = Login(ANONYMOUS)
"""The login of a call that needs no authentication."""

_log: Final = Logger(__name__)


class Asked(NamedTuple):
    """A client's request, with its login and connection details.

    Attributes:
        fields: the fields of its message.
        login: the authenticated client.
        route: how the client has reached this server.
        place: the client's network address, for rate limits.
    """

    fields: Fields
    login: Login = NO_LOGIN
    route: ClientRoute = ClientRoute()
    place: str = ""

    @property
    def caller(self) -> str:
        """The user (state_machine/users)."""
        return self.login.caller


Call = Callable[[Asked], Coroutine[Any, Any, dict[str, Any]]]
Stream = Callable[[Asked, Send], Coroutine[Any, Any, None]]
TwoWayStream = Callable[[Asked, Receive, Send], Coroutine[Any, Any, None]]


class Gateway:
    """Handles etcd's calls for one space (the keys that one etcd endpoint serves).

    Args:
        members: the listeners of the space, including this one.
        admin_of: returns the ControllerClerk for a caller. It is None if this server may not change users.

    Attributes:
        calls: the handlers of unary calls that need authentication, by path.
        streams: the handlers of calls that respond with a stream of messages.
        two_way_streams: the handlers of calls that are bidirectional streams in gRPC.
        public_calls: the handlers of calls that need no authentication.
        leader: the probe used for calls whose clients require a leader.
    """

    def __init__(
        self,
        store: EtcdStore,
        tokens: EtcdTokens,
        members: MemberList,
        admin_of: Callable[[str], ControllerClerk] | None = None,
    ) -> None:
        self._store = store
        self._tokens = tokens
        self._access = tokens.access
        self._members = members
        self._key_reads = KeyReads(store)
        self.leader = store.leader
        self.calls: dict[str, Call] = {
            RANGE: self._range,
            "/v3/kv/put": partial(self._execute_keeping, operations.put),
            "/v3/kv/deleterange": self._delete_range,
            "/v3/kv/txn": partial(self._execute_keeping, operations.transact),
            "/v3/kv/compaction": self._compact,
            "/v3/lease/grant": self._grant,
            KEEP_ALIVE: self._keep_alive,
            **dict.fromkeys(("/v3/lease/revoke", "/v3/kv/lease/revoke"), self._revoke),
            **dict.fromkeys(("/v3/lease/timetolive", "/v3/kv/lease/timetolive"), self._time_to_live),
            **dict.fromkeys(("/v3/lease/leases", "/v3/kv/lease/leases"), self._leases),
            "/v3/maintenance/alarm": self._alarm,
            "/v3/maintenance/defragment": self._defragment,
            "/v3/maintenance/hash": partial(self._hash, names_revision=False),
            "/v3/maintenance/hashkv": partial(self._hash, names_revision=True),
        }
        self._locks = LockCalls(store, self._header)
        for path, call in self._locks.calls.items():
            self.calls[path] = partial(self._wait_in_queue if path in WAITING_CALLS else _call_as, call)
        for path, user_call in UserCalls(store.space, self._access, admin_of).calls.items():
            self.calls[path] = partial(self._call_with_header, user_call)
        self.two_way_streams: Mapping[str, TwoWayStream] = {
            "/v3/watch": self._watch_many,
            KEEP_ALIVE: self._keep_all_alive,
        }
        self.streams: Mapping[str, Stream] = {
            "/v3/watch": self._watch_one,
            "/v3/election/observe": self._observe,
            WATCH_HEALTH: self._watch_health,
        }
        self.public_calls: Mapping[str, Call] = {
            "/v3/auth/authenticate": self._authenticate,
            "/v3/auth/status": self._authentication,
            "/v3/cluster/member/list": self._list_members,
            "/v3/maintenance/status": self._status,
            "/v3/maintenance/health": self._health,
        }

    async def check_health(self) -> None:
        """Raise an error if the space cannot be read."""
        self.leader.check()
        await self._store.read_revision()

    def close(self) -> None:
        """Stop watching the space."""
        self._store.close()

    def _header(self, revision: int) -> dict[str, int]:
        """Return a response header.

        It has no Raft term, because clients reject a server whose term is lower than one they have seen, and the terms
        of different groups are unrelated.
        """
        return message(cluster_id=self._id_of(), member_id=self._id_of(self._members.name), revision=revision)

    def _id_of(self, *member: str) -> int:
        """Return the ID of a member, or of the space if none is given."""
        return _number_of("/".join((self._store.cluster, self._store.space.prefix, *member)))

    # ── calls that wait ────────────────────────────────────────────────────────────────────────────

    async def _guard[T](
        self, asked: Asked, call: Coroutine[Any, Any, T], is_permitted: Callable[[Users], bool] = lambda users: True
    ) -> T:
        """Run a call, and abort it if its client loses access meanwhile. Read permissions are checked by the group."""
        try:
            return await self._access.revocations.guard(asked.login, Deferred.fromCoroutine(call), is_permitted)
        except InvalidLogin:
            raise EtcdError(*INVALID_TOKEN) from None

    def _guard_messages(self, asked: Asked, send: Send) -> Send:
        """Return a function that sends messages only while the login is valid."""

        async def guarded(answer: dict[str, Any]) -> None:
            if not self._access.is_valid(asked.login):
                raise EtcdError(*INVALID_TOKEN)
            await send(answer)

        return guarded

    async def _watch_one(self, asked: Asked, send: Send) -> None:
        send = self._guard_messages(asked, send)
        await self._guard(asked, serve_watch(self._store, asked.caller, asked.fields, self._header, send))

    async def _watch_many(self, asked: Asked, receive: Receive, send: Send) -> None:
        stream = WatchStream(self._store, asked.caller, self._header, self._guard_messages(asked, send))
        await self._guard(asked, stream.serve(receive))

    async def _observe(self, asked: Asked, send: Send) -> None:
        await self._guard(asked, self._locks.observe(asked.caller, asked.fields, self._guard_messages(asked, send)))

    async def _wait_in_queue(
        self, call: Callable[[str, Fields], Awaitable[dict[str, Any]]], asked: Asked
    ) -> dict[str, Any]:
        may_wait = partial(self._locks.may_wait, caller=asked.caller, asked=asked.fields)
        return await self._guard(asked, _call_as(call, asked), may_wait)

    async def _keep_all_alive(self, asked: Asked, receive: Receive, send: Send) -> None:
        renewing = self._renew_all(asked, receive, self._guard_messages(asked, send))
        await self._guard(asked, renewing, partial(self._store.may_change_leases, caller=asked.caller))

    # ── keys ───────────────────────────────────────────────────────────────────────────────────────

    async def _execute(self, caller: str, operation: EtcdOperation) -> dict[str, Any]:
        done = await large_results.execute(self._store, caller, operation)
        result = done if operation.step.steps else done.results[0]
        return await run_in_slices(operation.answer(self._header(done.revision), result), self._store.clock)

    async def _execute_keeping(
        self, translate: Callable[[Space, Fields, Present], EtcdOperation], asked: Asked
    ) -> dict[str, Any]:
        """Execute a put or a transaction that may use ``ignore_value`` or ``ignore_lease``.

        The values and leases to keep are read first, and the write is conditional on their being unchanged.
        """
        kept = operations.kept_keys(self._store.space, asked.fields)
        if not kept:
            return await self._execute(asked.caller, translate(self._store.space, asked.fields, NOTHING_KEPT))
        if len(kept) > OPERATIONS_MAX:
            raise EtcdError(*TOO_MANY_OPERATIONS)
        while True:
            read = await self._store.read(asked.caller, *[Step(READ_STEP, key) for key in sorted(kept)])
            found = [None if stored is None else Entry(*stored) for stored in read.results]
            present = dict(zip(sorted(kept), found, strict=True))
            operation = translate(self._store.space, asked.fields, present)
            try:
                done = await large_results.execute(self._store, asked.caller, if_unchanged(operation, present))
            except WrongType:
                raise EtcdError(*NO_OPERATION) from None
            if done.succeeded:
                result = TransactionResult(*done.results[0]) if operation.step.steps else done.results[0]
                return await run_in_slices(operation.answer(self._header(done.revision), result), self._store.clock)

    async def _delete_range(self, asked: Asked) -> dict[str, Any]:
        return await self._execute(asked.caller, operations.delete_range(self._store.space, asked.fields))

    async def _range(self, asked: Asked) -> dict[str, Any]:
        request = RangeRequest(self._store.space, asked.fields)
        if request.single_key and (found := await self._key_reads.read(asked.caller, request.single_key)):
            chosen, more = found.entries, False
        else:
            chosen, more, found = await read_request(self._store, asked.caller, request)
        kvs = many(chosen, request.key_value)
        return {"header": self._header(found.present)} | message(kvs=kvs, more=more, count=found.total)

    async def _compact(self, asked: Asked) -> dict[str, Any]:
        """Compact the history that this listener serves. The caller needs write permission for the whole space."""
        revision, space = asked.fields.number("revision"), self._store.space
        if not self._access.users().may_write(asked.caller, space.prefix):
            raise EtcdError(*PERMISSION_DENIED)
        present = await self._store.read_revision()
        if not self._store.compacted < revision <= present:
            raise EtcdError(*(FUTURE_REVISION if revision > present else COMPACTED))
        self._store.compact(revision)
        return {"header": self._header(present)}

    # ── leases ─────────────────────────────────────────────────────────────────────────────────────

    async def _grant(self, asked: Asked) -> dict[str, Any]:
        wanted, lease = asked.fields.number("TTL"), asked.fields.number("ID") or secrets.randbits(62) + 1
        if wanted > TTL_SECONDS_MAX:
            raise EtcdError(*TTL_TOO_LARGE)
        ttl = min(max(TTL_SECONDS_MIN, wanted), TTL_MS_MAX // 1000)
        if lease < 0:
            raise EtcdError(INVALID, "etcdserver: the ID of a lease must not be negative")
        try:
            await self._store.change_lease(asked.caller, LeaseChange("grant", lease, 1000 * ttl))
        except (BadRequest, NotAuthorized) as error:
            if reason_of(error) in (Reason.NUMBER_IN_USE, Reason.ANOTHER_OWNER):
                raise EtcdError(*LEASE_EXISTS) from None
            raise
        return {"header": await self._known_header()} | message(ID=lease, TTL=ttl)

    async def _keep_alive(self, asked: Asked) -> dict[str, Any]:
        lease = asked.fields.number("ID")
        ttl_ms = await self._store.change_lease(asked.caller, LeaseChange("renew", lease)) if lease > 0 else None
        return {"header": await self._known_header()} | message(ID=lease, TTL=ceil((ttl_ms or 0) / 1000))

    async def _renew_all(self, asked: Asked, receive: Receive, send: Send) -> None:
        """Renew a client's leases. Queued renewals run concurrently, because each needs a log entry."""
        while requests := await receive():
            renewals = [Deferred.fromCoroutine(self._keep_alive(Asked(fields, asked.login))) for fields in requests]
            for answer in await gather(renewals):
                await send(answer)

    async def _revoke(self, asked: Asked) -> dict[str, Any]:
        lease = asked.fields.number("ID")
        if lease <= 0 or not await self._store.change_lease(asked.caller, LeaseChange("revoke", lease)):
            raise EtcdError(*NO_LEASE)
        return {"header": self._header(await self._store.read_revision())}

    async def _time_to_live(self, asked: Asked) -> dict[str, Any]:
        lease, space = asked.fields.number("ID"), self._store.space
        if lease <= 0:
            return {"header": await self._known_header()} | message(ID=lease, TTL=-1)
        done = await self._store.read(asked.caller, Step(READ_LEASE, space.prefix, lease=lease))
        header = {"header": self._header(done.revision)}
        if done.results[0] is None:
            return header | message(ID=lease, TTL=-1)
        held = LeaseFacts(*done.results[0])
        keys = [space.key_of(key) for key in held.keys if key.startswith(space.prefix)]
        found = message(ID=lease, TTL=held.left_ms // 1000, grantedTTL=held.ttl_ms // 1000)
        return header | found | message(keys=keys if asked.fields.flag("keys") else None)

    async def _leases(self, asked: Asked) -> dict[str, Any]:
        done = await self._store.read(asked.caller, Step(READ_LEASE, self._store.space.prefix))
        leases = many([*done.results[0]], lambda lease: message(ID=lease))
        return {"header": self._header(done.revision)} | message(leases=leases)

    async def _known_header(self) -> dict[str, int]:
        """Return a header with the last known revision, for a call whose result has no revision."""
        return self._header(self._store.known_revision or await self._store.read_revision())

    # ── servers and users ──────────────────────────────────────────────────────────────────────────

    async def _authenticate(self, asked: Asked) -> dict[str, Any]:
        name, secret = asked.fields.text("name"), asked.fields.text("password")
        if not (self._access.is_enabled and name):
            raise EtcdError(*(NO_USER if self._access.is_enabled else NO_AUTHENTICATION))
        try:
            token = await self._tokens.log_in(asked.place, name, secret)
        except NotAuthorized:
            raise EtcdError(*LOGIN_FAILED) from None
        except (Overloaded, Unavailable) as error:
            raise EtcdError(*(TOO_MANY_REQUESTS if isinstance(error, Overloaded) else NO_LEADER)) from None
        return {"header": await self._known_header()} | message(token=token)

    async def _authentication(self, _: Asked) -> dict[str, Any]:
        enabled, revision = self._access.is_enabled, max(1, self._access.users().version)
        return {"header": await self._known_header()} | message(enabled=enabled, authRevision=revision)

    async def _list_members(self, asked: Asked) -> dict[str, Any]:
        reads: list[Coroutine[Any, Any, Any]] = [self._members.urls_for(asked.route), self._store.describe()]
        listed, _ = await gather([*map(Deferred.fromCoroutine, reads)])
        members = []
        for name, urls in sorted(listed.items()):
            number = self._id_of(name)
            title = NAME if len(listed) == 1 else f"{NAME}-{number:x}"
            members.append(message(ID=number, name=title, peerURLs=urls, clientURLs=urls))
        return {"header": self._header(self._store.known_revision), "members": members}

    async def _status(self, asked: Asked) -> dict[str, Any]:
        reads: list[Coroutine[Any, Any, Any]] = [self._store.describe(), self._store.read_limit(self._access.users())]
        space, limit = await gather([*map(Deferred.fromCoroutine, reads)])
        revision = self._store.known_revision
        header = self._header(revision)
        size = max(1, 0 if space is None else space.bytes)  # etcdctl divides by it
        state = {"errors": [NO_LEADER[1]]} if space is None else {"leader": header["member_id"]}
        versions = {"version": VERSION, "storageVersion": CLUSTER_VERSION}
        sizes = {"dbSize": size, "dbSizeInUse": size, "dbSizeQuota": limit or MEMORY_MAX}
        return message(header=header, **sizes, raftIndex=revision, **versions, **state)

    async def _health(self, _: Asked) -> dict[str, Any]:
        try:
            await self.check_health()
        except KVError, EtcdError:
            return {"status": "NOT_SERVING"}
        return {"status": "SERVING"}

    async def _watch_health(self, asked: Asked, send: Send) -> None:
        """Send the health status, and again whenever it changes."""
        sent = None
        while True:
            health = (
                {"status": "NOT_SERVING" if self.leader.is_lost else "SERVING"} if sent else await self._health(asked)
            )
            if health != sent:
                await send(sent := health)
            await deferLater(self._store.clock, PROBE_SECONDS)

    async def _alarm(self, asked: Asked) -> dict[str, Any]:
        """Report no alarms, since servers with a full disk resume automatically when there is space."""
        if asked.fields.choice("action", ("GET", "ACTIVATE", "DEACTIVATE")) == "ACTIVATE":
            raise unsupported("raising an alarm")
        return {"header": await self._known_header()}

    async def _defragment(self, _: Asked) -> dict[str, Any]:
        """Do nothing, since the servers reuse free space automatically."""
        return {"header": await self._known_header()}

    async def _hash(self, asked: Asked, names_revision: bool) -> dict[str, Any]:
        """Return a checksum of all keys at a revision. Fail if a replica has other data."""
        space, wanted = self._store.space, max(0, asked.fields.number("revision"))
        start, revision, checksum = space.prefix, wanted, 0
        replicas = self._store.check_replicas()
        while True:
            try:
                found = await read_pages(self._store, asked.caller, ReadAt(start, space.end, revision, HASHED_KEYS))
            except EtcdError:
                if revision == wanted:
                    raise
                # The revision has left the history while the keys were being read, so start again.
                start, revision, checksum = space.prefix, wanted, 0
                continue
            for entry in found.entries:
                checksum = zlib.crc32(to_json(key_value(space.key_of(entry.key), entry)), checksum)
            is_last = len(found.entries) < HASHED_KEYS
            end = space.end if is_last else f"{found.entries[-1].key}\0"
            if endpoint := await replicas.find_differing((start, end), found.entries, found.revision):
                text = (
                    "The server {endpoint} and its leader have different etcd keys; compare them with twisted-kv hash"
                )
                _log.error(text, event="etcd_replicas_differ", endpoint=endpoint)
                raise EtcdError(*CORRUPT)
            if is_last:
                hashed = message(hash=checksum, hash_revision=found.revision if names_revision else 0)
                return {"header": self._header(found.present)} | hashed
            start, revision = end, found.revision

    async def _call_with_header(
        self, call: Callable[[str, Fields], Awaitable[dict[str, Any]]], asked: Asked
    ) -> dict[str, Any]:
        # Do not read the revision: a new cluster can have users before it has a group, and so before it has a revision.
        return await call(asked.caller, asked.fields) | {"header": self._header(self._store.known_revision)}


async def _call_as(call: Callable[[str, Fields], Awaitable[dict[str, Any]]], asked: Asked) -> dict[str, Any]:
    return await call(asked.caller, asked.fields)


@lru_cache(maxsize=1024)
def _number_of(text: str) -> int:
    """Hash a string to a positive 63-bit number.

    >>> _number_of("a") == _number_of("a") != _number_of("b")
    True
    """
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:8], "big") % (2**63 - 1) + 1
