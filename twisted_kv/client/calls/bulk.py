"""Reads and writes many keys, with as little work for each key as possible.

Keys are written in large batches called *rounds*. A round's keys are split by shard into *pieces*, and each piece is
written by one operation (state_machine/bulk_writes). Several pieces are in flight at once, but few enough that they
barely delay other clients. Reads send multi-key requests to each group's leader.

A piece's timeout starts when it is sent, so a piece must not wait long behind earlier pieces. The number of bytes in
flight is therefore limited by a *window*, which grows while pieces finish quickly and shrinks otherwise. Keys that are
rejected as Overloaded are retried as long as other keys succeed.

Special cases fall back to single-key calls, so that the rules for them are implemented only once. Writes fall back for
missing permissions and full groups. Reads also fall back for locked keys, moving shards and lost
leaders.
"""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice, pairwise
from math import inf
from typing import Any, Final, TypeVar

from twisted.internet.defer import Deferred, DeferredList, DeferredQueue, ensureDeferred
from twisted.python.failure import Failure

from twisted_kv.client.batching.pending_calls import ENTRY, READ, plain_text
from twisted_kv.client.calls.leases import Seconds, to_ms
from twisted_kv.client.calls.lock_blocks import is_fenced, transact
from twisted_kv.client.calls.router import BulkWindow, Router
from twisted_kv.client.calls.transactions import Delete, Put
from twisted_kv.client.routing.failed_attempts import RATE_LIMITED, RATE_LIMITED_SECONDS
from twisted_kv.client.routing.leader_client import LeaderClient
from twisted_kv.common.codec import Malformed
from twisted_kv.common.constants import CALL_TIMEOUT_SECONDS, KIB, MIB
from twisted_kv.common.scheduling.budget import poll_seconds
from twisted_kv.common.scheduling.waiting import wait_for_all
from twisted_kv.errors import (
    BadRequest,
    GroupFull,
    KVError,
    NotAuthorized,
    OutcomeUnknown,
    Overloaded,
    Unavailable,
    by_name,
)
from twisted_kv.state_machine.bulk_writes import BULK_WRITES, BulkWrite
from twisted_kv.state_machine.commands import READS, Done, Read
from twisted_kv.state_machine.key_shards import shard_of, shards_of
from twisted_kv.state_machine.operations import DELETE, PUT, check_key, validate_write
from twisted_kv.state_machine.quoting import quote
from twisted_kv.state_machine.rows import Batch, Value
from twisted_kv.transport.protocol import KV_READ, Outcomes

ROUND_BYTES: Final = 32 * MIB
PIECE_BYTES: Final = 256 * KIB
PIECE_KEYS_MIN: Final = 3
"""Fewer keys than this are cheaper to write with single-key calls."""
KEYS_IN_FLIGHT: Final = 2000
BYTES_IN_FLIGHT: Final = 1 * MIB
"""The initial window, which is twice the minimum.

A piece that fills the window is sent alone; a smaller one may be joined by a second piece of any size.
"""
GROWTH_MAX: Final = 8
"""A quick piece enlarges the window by at most this multiple of its size."""
WINDOW_KEPT_SECONDS: Final = 2.0
"""A write reuses the previous write's window, unless the link has been idle this long."""
CALL_BYTES: Final = 1 * KIB
"""The overhead that each call adds to the window, because a round trip carries a limited number of calls."""
QUICK_SHARE: Final = 0.15
"""A piece is quick if it takes less than this share of both its own timeout and the default timeout."""
DISTANT_QUICK_SHARE: Final = 0.5
"""Up to this share, twice the fastest piece's time is also quick, because a smaller window cannot cut latency."""
PERMISSIONS_SECONDS: Final = 2.0
"""A group that has not returned the permissions within this time may have left.

Probes then find its shards' new owners.
"""
PROBES_IN_FLIGHT: Final = 60
"""A longer queue would be subject to load shedding (batching/load_shedding)."""
READ_KEYS: Final = 250
READS_IN_FLIGHT: Final = 4

T = TypeVar("T")
Changes = dict[str, Value | None]
"""Maps each key to its new value, or to None to delete it."""
SingleCall = Callable[[str], Deferred[Any]]
Lane = Sequence[tuple[int | None, Changes]]
"""A sequence of (shard, piece) pairs that are sent in order.

A piece without a shard is written with single-key calls.
"""


class BulkWriter:
    """Writes many keys, each exactly once.

    Args:
        timeout: the timeout for each piece, in seconds.
        single: a function that writes one key. If it is given, it is used for every key.

    Attributes:
        written: the number of keys that were put or deleted so far.
        deleted: the number of deleted keys that existed.
        failed: the error for each key that was not written, or whose outcome is unknown. Later keys in the same round
            may still have been written.
    """

    def __init__(self, router: Router, timeout: float | None, single: SingleCall | None = None) -> None:
        self._router = router
        self._timeout = timeout
        self._single = single
        self._is_fenced = is_fenced(router)
        self._ttls: Mapping[str, Seconds] = {}
        self._outage: KVError | None = None
        self._window_bytes = BYTES_IN_FLIGHT
        self._peak_bytes = 0
        self._fastest_seconds = inf
        self._written_at = -inf
        self.written = self.deleted = 0
        self.failed: dict[str, KVError] = {}

    async def write_all(self, changes: Changes, ttl: Seconds | None = None) -> int:
        """Write any number of already validated keys, and return the number of existing keys that were deleted.

        Raises:
            KVError: some keys failed. The message says how many keys were written. The error is ``definite`` only if no
                key was written or can still be written.
        """
        for part in _in_parts(changes, self._router.settings.round_keys, ROUND_BYTES):
            try:
                await self.write(part, {} if ttl is None else dict.fromkeys(part, ttl))
            except KVError as error:
                self.failed = dict.fromkeys(part, error)
            if self.failed:
                raise self._partial_error(len(changes))
        return self.deleted

    async def write(self, changes: Changes, ttls: Mapping[str, Seconds], in_order: bool = False) -> None:
        """Write one round (a batch of keys). Errors for individual keys are added to ``failed``, not raised.

        Args:
            ttls: the time to live of each key that has one.
            in_order: whether the keys of each shard must get their revisions in the given order.
        Raises:
            KVError: the cluster cannot be reached; nothing was sent.
        """
        if not changes:
            return
        count = await self._router.count_shards(self._router.deadline_after(self._timeout))
        self._ttls = ttls
        self._take_window()
        await self._write_lanes(self._divide(changes, count, in_order))
        while self._is_only_throttled() and not (in_order and self._has_overtaken_key(changes, count)):
            left = {key: value for key, value in changes.items() if key in self.failed}
            self.failed, self._outage, self._written_at = {}, None, -inf
            await self._write_lanes(self._divide(left, count, in_order))
        if not self.failed:
            self._leave_window()

    def _take_window(self) -> None:
        """Start with the window (the limit on bytes in flight) that a recent write saved in the router.

        The saved window is removed, so only one of several concurrent writes gets it.
        """
        kept, self._router.bulk_window = self._router.bulk_window, None
        if kept is not None and self._router.clock.seconds() - kept.ended_at < WINDOW_KEPT_SECONDS:
            scaled = int(kept.size_bytes * self._sizing_seconds() / kept.timeout)
            self._window_bytes = min(kept.size_bytes, max(scaled, BYTES_IN_FLIGHT))

    def _leave_window(self) -> None:
        """Save the window for the next write, capped according to the most bytes that this write had in flight."""
        size = min(self._window_bytes, max(2 * self._peak_bytes, BYTES_IN_FLIGHT))
        self._router.bulk_window = BulkWindow(size, self._sizing_seconds(), self._router.clock.seconds())

    def _sizing_seconds(self) -> float:
        return min(self._timeout_seconds(), CALL_TIMEOUT_SECONDS)

    def _is_only_throttled(self) -> bool:
        """Return whether all failed keys were rejected as Overloaded although the servers are making progress."""
        is_recent = self._router.clock.seconds() - self._written_at < self._timeout_seconds() / 2
        return is_recent and {*map(type, self.failed.values())} == {Overloaded}

    def _has_overtaken_key(self, changes: Changes, count: int) -> bool:
        """Return whether a key has failed although a later key in the same shard was written.

        Retrying the failed key would then write the keys out of order.
        """
        pairs = (pair for own in _by_shard(changes, count).values() for pair in pairwise(own))
        return any(key in self.failed and later not in self.failed for key, later in pairs)

    def _timeout_seconds(self) -> float:
        return self._router.deadline_after(self._timeout) - self._router.clock.seconds()

    def _divide(self, changes: Changes, count: int, in_order: bool) -> list[Lane]:
        keys_max = self._router.settings.bulk_keys
        if self._is_fenced and self._single is None:  # each piece is a transaction, which can have several shards
            groups: dict[object, Changes] = {}
            for shard, own in _by_shard(changes, count).items():
                groups.setdefault(self._router.leader_of(shard), {}).update(own)
            pieces = [piece for own in groups.values() for piece in _in_parts(own, keys_max, PIECE_BYTES)]
            return [[(shard_of(next(iter(piece)), count), piece)] for piece in pieces]
        lanes: list[Lane] = []
        singles: Changes = {} if self._single is None else changes
        for shard, own in _by_shard(changes, count).items() if self._single is None else ():
            pieces = [*_in_parts(own, keys_max, PIECE_BYTES)] if len(own) >= PIECE_KEYS_MIN else []
            if in_order and pieces:
                lanes.append([(shard, piece) for piece in pieces])
            elif pieces and len(own) >= PIECE_KEYS_MIN * len(pieces):
                lanes += [[(shard, piece)] for piece in pieces]
            else:
                singles.update(own)
        return lanes + [[(None, piece)] for piece in _in_parts(singles, keys_max, PIECE_BYTES)]

    async def _write_lanes(self, lanes: Sequence[Lane]) -> None:
        """Write all lanes, and wait until they have finished.

        A lane is a list of pieces that are sent one after another. Each lane starts when the limits on keys and bytes
        in flight leave room for its largest piece.
        """
        ended: DeferredQueue[tuple[int, int, Failure | None]] = DeferredQueue()
        started: list[Deferred[None]] = []
        lanes_in_flight = keys_in_flight = bytes_in_flight = 0

        def on_ended(failure: Failure | None, keys: int, size: int) -> None:
            ended.put((keys, size, failure))

        async def wait_for_one() -> None:
            nonlocal lanes_in_flight, keys_in_flight, bytes_in_flight
            keys, size, failure = await ended.get()
            if failure is not None:
                failure.raiseException()
            keys_in_flight, bytes_in_flight = keys_in_flight - keys, bytes_in_flight - size
            lanes_in_flight -= 1

        try:
            for lane in lanes:
                keys = max([len(piece) for _, piece in lane])
                size = max([_size(piece) + CALL_BYTES * (len(piece) if shard is None else 1) for shard, piece in lane])
                while keys_in_flight and (
                    keys_in_flight + keys > KEYS_IN_FLIGHT
                    or bytes_in_flight + (size if lanes_in_flight > 1 else 0) > self._window_bytes
                ):
                    await wait_for_one()
                keys_in_flight, bytes_in_flight = keys_in_flight + keys, bytes_in_flight + size
                lanes_in_flight += 1
                self._peak_bytes = max(self._peak_bytes, bytes_in_flight)
                writing = self._write_lane(lane, size, bytes_in_flight)
                started.append(ensureDeferred(writing).addBoth(on_ended, keys, size))
            while keys_in_flight:
                await wait_for_one()
        finally:
            for each in started:
                each.cancel()

    async def _write_lane(self, lane: Lane, size: int, bytes_in_flight: int) -> None:
        for shard, piece in lane:
            began = self._router.clock.seconds()
            is_short_way = shard is not None and len(piece) > 1
            if not (is_short_way and self._outage is None and await self._write_together(piece)):
                await self._write_singly(piece)
            self._resize_window(began, size, bytes_in_flight)

    def _resize_window(self, began: float, size: int, bytes_in_flight: int) -> None:
        """Adjust the limit on bytes in flight after a piece has finished.

        The new limit is the number of bytes that could be written quickly (see QUICK_SHARE) at the observed speed.
        """
        if self._outage is not None and self._router.clock.seconds() == began:
            return  # the piece was not sent
        seconds, timeout = self._router.clock.seconds() - began, self._sizing_seconds()
        self._fastest_seconds = min(self._fastest_seconds, seconds)
        quick_seconds = max(QUICK_SHARE * timeout, min(2 * self._fastest_seconds, DISTANT_QUICK_SHARE * timeout))
        fitting = bytes_in_flight * quick_seconds / seconds if seconds > 0 else ROUND_BYTES
        if seconds <= quick_seconds:  # it may have been sent while the window was nearly empty
            fitting = max(fitting, self._window_bytes)
        self._window_bytes = max(BYTES_IN_FLIGHT // 2, int(min(fitting, self._window_bytes + GROWTH_MAX * size)))

    async def _write_together(self, piece: Changes) -> bool:
        """Send a piece (a batch of keys in one shard) as one operation, and record the outcome.

        Return False if the operation was rejected and the keys must be written one by one instead.
        """
        try:
            deleted = await (self._transact(piece) if self._is_fenced else self._write_bulk(piece))
        except Malformed:  # a string is not valid Unicode
            return False
        except KVError as error:
            if isinstance(error, BadRequest | NotAuthorized | GroupFull):
                return False
            self._fail(piece, error)
        else:
            self._note_progress(None)
            self.written += len(piece)
            self.deleted += deleted
        return True

    def _write_bulk(self, piece: Changes) -> Deferred[int]:
        ttls = self._ttls
        ttls_ms = [to_ms(ttls[key]) if key in ttls else 0 for key in piece] if ttls else []
        encoded = BULK_WRITES.encode(BulkWrite(piece, tuple(ttls_ms) if any(ttls_ms) else ()))
        return self._router.write_bulk(next(iter(piece)), encoded, len(piece), self._timeout)

    def _transact(self, piece: Changes) -> Deferred[int]:
        """Write keys in a transaction, which can depend on a lock. Fire with the number of keys that it deleted."""
        steps = [Delete(key) if value is None else Put(key, value, self._ttls.get(key)) for key, value in piece.items()]
        return transact(self._router, (), steps, (), self._timeout).addCallback(lambda done: done.results.count(True))

    async def _write_singly(self, piece: Changes) -> None:
        if self._outage is not None:  # each additional call would wait for its own timeout
            self.failed.update(dict.fromkeys(piece, self._outage))
            return
        single = self._single
        calls = [self._begin(key, value) if single is None else single(key) for key, value in piece.items()]
        ended: Any = await DeferredList([call.addCallback(self._note_progress) for call in calls], consumeErrors=True)
        for key, (succeeded, result) in zip(piece, ended, strict=True):
            if succeeded:
                self.written += 1
                self.deleted += result is True
            elif isinstance(result.value, KVError):
                self._fail([key], result.value)
            else:
                result.raiseException()

    def _note_progress(self, result: T) -> T:
        self._written_at = self._router.clock.seconds()
        return result

    def _begin(self, key: str, value: Value | None) -> Deferred[Any]:
        if self._is_fenced or (value is not None and key in self._ttls):
            return self._transact({key: value}).addCallback(bool)
        return self._router.begin(DELETE if value is None else PUT, key, value, None, self._timeout)

    def _fail(self, keys: Iterable[str], error: KVError) -> None:
        self.failed.update(dict.fromkeys(keys, error))
        if (error.retryable and not isinstance(error, GroupFull)) or not error.definite:
            self._outage = error

    def _partial_error(self, total: int) -> KVError:
        # Prefer an unknown outcome, because it requires more of the caller than any other error.
        error = min(self.failed.values(), key=lambda error: error.definite)
        if self.written:
            more = "" if error.definite else "at least "
            error.args = (f"{error.text}; {more}{self.written} of the {total} keys were written",)
            error.definite = False  # type: ignore[misc]
        return error


async def checked_changes(router: Router, changes: Mapping[Any, Any], verb: str, timeout: float | None) -> Changes:
    """Validate puts or deletions, depending on ``verb``. Return them with keys and values as plain str or bytes.

    Raises:
        BadRequest, NotAuthorized: a change is invalid, or the user does not have permission to make it.
    """
    limit, checked, items = router.value_bytes_max, dict[str, Any](), iter(changes.items())
    while some := dict(islice(items, router.settings.round_keys)):
        if checked:
            await router.pause(0)
        for key, value in some.items():
            if refused := validate_write(verb, key, value, limit):
                named = f" (the key is {quote(key)})" if check_key(key) is None else ""
                raise by_name(refused.error, refused.text + named)
        if not {*map(type, some), *map(type, some.values())} <= {str, bytes, type(None)}:
            some = {plain_text(key): _plain_value(value) for key, value in some.items()}
        checked.update(some)
    if checked and not router.known_shards:  # the value size limit arrives with the first configuration
        await router.count_shards(router.deadline_after(timeout))
        if max(map(len, filter(None, checked.values())), default=0) > router.value_bytes_max // 4:
            return await checked_changes(router, checked, verb, timeout)
    if router.may_lack_permissions and len(checked) > 1:
        for part in _in_parts(dict.fromkeys(checked), router.settings.round_keys, ROUND_BYTES):
            await _check_permissions(router, part, timeout)
    return checked


async def _check_permissions(router: Router, keys: Changes, timeout: float | None) -> None:
    """Raise NotAuthorized unless the user may write all of these keys.

    Each group is asked which prefixes the user may write, because groups learn of permission changes at different
    times. A key may match none of the returned prefixes because it is forbidden, its shard has moved, or its group is
    unresponsive. Such keys are checked with ``_probe``.
    """
    deadline = router.deadline_after(timeout)
    by_shard = _by_shard(keys, await router.count_shards(deadline))
    asks_until = router.clock.seconds() + min(poll_seconds(router.seconds_until(deadline)), PERMISSIONS_SECONDS)
    writable: dict[int, tuple[str, ...]] = {}
    errors: list[KVError] = []

    async def ask(leader: LeaderClient) -> None:
        body = READS.encode(Read((), router.caller, router.cluster, permissions=True))
        with suppress(KVError):
            answer, _ = await leader.call(KV_READ, body, asks_until, is_write=False)
            if isinstance(answer, Outcomes):
                match answer.outcomes:
                    case (Done(shards), Done(prefixes)):
                        writable.update(dict.fromkeys(shards, tuple(prefixes)))

    async def probe(piece: Changes) -> None:
        nonlocal deadline
        try:
            if not errors:
                await _probe(router, [*piece], router.seconds_until(deadline))
                deadline = router.deadline_after(timeout)
        except KVError as error:
            errors.append(error)

    await wait_for_all([ensureDeferred(ask(leader)) for leader in router.leaders_of(by_shard)])
    pieces: list[Changes] = []
    for shard, own in by_shard.items():
        allowed = writable.get(shard, ())
        if uncovered := [key for key in own if not key.startswith(allowed)]:
            pieces += _in_parts(dict.fromkeys(uncovered), router.settings.bulk_keys, PIECE_BYTES)
    if pieces:
        fitting = min(KEYS_IN_FLIGHT // max(map(len, pieces)), BYTES_IN_FLIGHT // max(map(_size, pieces)))
        await _side_by_side(pieces, probe, min(fitting, PROBES_IN_FLIGHT))
    if errors:
        raise errors[0]


async def _probe(router: Router, keys: Sequence[str], timeout: float) -> None:
    """Raise NotAuthorized unless the user may write these keys, which must be in one shard.

    This sends a transaction that deletes the keys in a branch that never runs. Nothing changes, but servers check the
    permissions for both branches.
    """
    try:
        await router.transact((), (), [*map(Delete, keys)], timeout)
    except GroupFull:
        pass
    except OutcomeUnknown as error:
        raise Unavailable("the call timed out before any key was written; a group does not answer") from error
    except NotAuthorized:
        if half := len(keys) // 2:  # the error should name the key
            await _probe(router, keys[:half], timeout)
            await _probe(router, keys[half:], timeout)
        raise


def _plain_value(value: Any) -> Any:
    return bytes(memoryview(value)) if isinstance(value, bytes) else plain_text(value)


async def read_many(
    router: Router, keys: Sequence[str], timeout: float | None, as_entries: bool = False
) -> dict[str, Any]:
    """Read many keys, and return a dict of the existing keys and their values.

    The keys must be distinct, and of type str rather than a subclass. With ``as_entries``, each value is the fields of
    an Entry. ``timeout`` applies to each request. Each read is linearizable, but the keys are not read at a single
    point in time.
    """
    for key in keys:
        if refused := check_key(key):
            raise by_name(refused.error, refused.text)
    found: dict[str, Any] = dict.fromkeys(keys)
    errors: list[KVError] = []

    async def read(request: tuple[LeaderClient | None, Sequence[str]]) -> None:
        leader, wanted = request
        deadline = router.deadline_after(timeout)
        if leader is not None and leader.leader_known and not errors:
            body = READS.encode(Read(tuple(wanted), router.caller, router.cluster, as_entries))
            answer = await leader.attempt(KV_READ, body, router.seconds_until(deadline))
            outcomes = zip(wanted, answer.outcomes if isinstance(answer, Outcomes) else (), strict=False)
            values = {key: outcome.value for key, outcome in outcomes if type(outcome) is Done}
            found.update(values)
            wanted = [key for key in wanted if key not in values] if len(values) < len(wanted) else []
        if wanted and not errors:
            verb, seconds = ENTRY if as_entries else READ, router.seconds_until(deadline)
            try:
                results = await wait_for_all([router.begin(verb, key, None, None, seconds) for key in wanted])
                found.update(zip(wanted, results, strict=True))
            except KVError as error:
                if type(error) is Unavailable and leader is not None and leader.is_throttling:
                    error = Overloaded(f"the call timed out; {RATE_LIMITED}", RATE_LIMITED_SECONDS)
                errors.append(error)

    for first in range(0, len(keys), router.settings.round_keys):
        count = await router.count_shards(router.deadline_after(timeout))
        some = keys[first : first + router.settings.round_keys]
        shards = shards_of(some, count)
        leaders = {shard: router.leader_of(shard) for shard in {*shards}}
        by_leader: defaultdict[LeaderClient | None, list[str]] = defaultdict(list)
        for key, shard in zip(some, shards, strict=True):
            by_leader[leaders[shard]].append(key)
        starts = range(0, len(some), READ_KEYS)
        requests = [(leader, own[at : at + READ_KEYS]) for at in starts for leader, own in by_leader.items()]
        await _side_by_side([request for request in requests if request[1]], read, READS_IN_FLIGHT * len(by_leader))
        if errors:
            raise errors[0]
    return {key: value for key, value in found.items() if value is not None}


def _by_shard(changes: Changes, count: int) -> Mapping[int, Changes]:
    by_shard: defaultdict[int, Changes] = defaultdict(dict)
    for (key, value), shard in zip(changes.items(), shards_of([*changes], count), strict=True):
        by_shard[shard][key] = value
    return by_shard


def _in_parts(changes: Changes, keys_max: int, bytes_max: int) -> Iterator[Changes]:
    """Split changes into parts within these limits, keeping their order. An oversized key gets its own part."""
    items = iter(changes.items())
    while part := dict(islice(items, keys_max)):
        size = _size(part)
        if size > bytes_max and len(part) > 1:
            yield from _in_parts(part, max(1, min(len(part) * bytes_max // size, len(part) - 1)), bytes_max)
        else:
            yield part


def _size(changes: Changes) -> int:
    try:
        return Batch(0, 0, "", changes).size
    except TypeError:  # a subclass's method may accept other types
        return 0


async def _side_by_side(items: Sequence[T], handle: Callable[[T], Awaitable[None]], workers: int) -> None:
    """Handle all items in order, up to ``workers`` at a time."""
    left = iter(items)

    async def work() -> None:
        for item in left:
            await handle(item)

    await wait_for_all([ensureDeferred(work()) for _ in range(max(1, min(workers, len(items))))])
