"""Serves watches as streams of messages. With gRPC, many watches share a stream."""

from collections.abc import Callable, Iterable, Iterator
from itertools import chain, count
from typing import Any, Final

import msgspec
from twisted.internet.defer import CancelledError, Deferred
from twisted.python.failure import Failure

from twisted_kv.errors import NotAuthorized
from twisted_kv.listeners.etcd.errors import COMPACTED, INVALID, PERMISSION_DENIED, TOO_MANY_REQUESTS, EtcdError
from twisted_kv.listeners.etcd.messages import Fields, Many, Receive, Send, key_value, message
from twisted_kv.listeners.etcd.store import EtcdStore
from twisted_kv.state_machine.commands import ReadAt, ShardChange
from twisted_kv.state_machine.users import INTERNAL

WATCHES_MAX: Final = 10_000
"""The maximum number of watches per stream."""
FILTERS: Final = ("NOPUT", "NODELETE")
SMALLEST_KEY: Final = b"\0"
EMPTY_RANGE: Final = "mvcc: watcher range is empty"
DUPLICATE_ID: Final = "mvcc: duplicate watch ID provided on the WatchStream"
NOT_PERMITTED: Final = f"rpc error: code = PermissionDenied desc = {PERMISSION_DENIED[1]}"
NO_WATCH: Final = -1
"""The watch ID of a refused watch, and of a message for all watches."""

_CHANGES: Final = msgspec.msgpack.Decoder(list[ShardChange])

Header = Callable[[int], dict[str, int]]
"""Returns the header for a revision."""


class EtcdWatch:
    """A watch. ``run`` can be cancelled, and the next call resumes where it stopped.

    Attributes:
        id: its number in the stream.

    Args:
        request: the WatchCreateRequest.
    """

    def __init__(self, store: EtcdStore, caller: str, request: Fields, header: Header, send: Send) -> None:
        self.id = request.number("watch_id")
        self._store = store
        self._caller = caller
        self._header = header
        self._send = send
        # Unlike in other etcd calls, the key may be missing.
        start, end = store.space.bounds(request.octets("key") or SMALLEST_KEY, request.octets("range_end"))
        self._bounds = (start, f"{start}\0" if end is None else end)
        self._filters = request.choices("filters", FILTERS)
        self._tells_old, self._sends_progress = request.flag("prev_kv"), request.flag("progress_notify")
        # The position after the changes read so far. Changes of an incomplete revision are buffered in encoded form,
        # because the garbage collector would otherwise visit a million objects in one pass.
        self._revision, self._key = request.number("start_revision"), ""
        self._begun: list[bytes] = []

    def begins_after(self, revision: int) -> bool:
        """Return whether resuming after ``revision`` would replay changes that precede this watch's position."""
        return self._revision > revision + 1

    async def create(self, refused: str = "") -> bool:
        """Send the "created" message and return whether the watch starts. ``refused`` is a reason to reject it."""
        start, end = self._bounds
        refused = COMPACTED[1] if self._revision < 0 else EMPTY_RANGE if end <= start else refused
        try:
            # This also checks that the caller may read all of these keys.
            present = await self._store.read_revision(self._caller, self._bounds)
        except NotAuthorized:
            present, refused = await self._store.read_revision(), NOT_PERMITTED
        if refused:
            self.id = NO_WATCH
        self._revision = self._revision or present + 1
        await self.send(present, created=True, canceled=bool(refused), cancel_reason=refused)
        if not refused and self._revision < self._store.compacted:
            await self.send(present, canceled=True, compact_revision=self._store.compacted)
            return False
        return not refused

    async def run(self, last: int | None = None) -> bool:
        """Send changes up to revision ``last``, or indefinitely. Return False if the server cancels the watch.

        That happens if the history has been compacted, or the caller may no longer read all of the keys.

        Raises:
            KVError: no server has answered for a while.
        """
        while last is None or self._revision <= last:
            # Do not wait within a revision, because its remainder may have no change to these keys.
            waits = last is None and not self._key
            try:
                page = await self._store.next_changes(self._caller, self._bounds, self._revision, self._key, waits)
            except NotAuthorized:
                await self.send(self._revision - 1, canceled=True, cancel_reason=NOT_PERMITTED)
                return False
            if page.lost:
                space = await self._store.read_at(INTERNAL, ReadAt(self._bounds[0], self._bounds[0]))
                # Clients continue with this revision.
                await self.send(space.present, canceled=True, compact_revision=space.oldest + 1)
                return False
            before, position = (self._revision, self._key, self._begun), page.positions[0]
            self._revision, self._key = position.revision, position.key
            if last is not None and self._revision > last:
                self._revision, self._key = last + 1, ""
            # All changes of a revision are in the same message. If there is a key, the page ends within a revision.
            wanted = [change for change in page.changes if self._is_wanted(change, last)]
            complete = [change for change in wanted if not self._key or change.revision < self._revision]
            earlier = self._begun if self._revision > before[0] else []
            self._begun = [] if earlier else [*self._begun]
            if len(complete) < len(wanted):
                self._begun.append(msgspec.msgpack.encode(wanted[len(complete) :]))
            # Clients resume after the last message's revision if they lose the connection.
            if earlier:
                events = Many(self._events(chain(chain.from_iterable(map(_CHANGES.decode, earlier)), complete)))
                try:
                    await self.send(self._revision - 1, events=events)
                finally:
                    if not events.is_encoded:  # it was cancelled, and nothing was sent
                        self._revision, self._key, self._begun = before
            elif complete:
                await self.send(self._revision - 1, events=[*self._events(complete)])
            elif self._sends_progress and not page.changes and not self._begun and last is None:
                await self._notify()
        return True

    async def _notify(self) -> None:
        if self.begins_after(self._store.known_revision) and self.begins_after(await self._store.read_revision()):
            return
        await self.send(self._revision - 1, events=[])

    def _is_wanted(self, change: ShardChange, last: int | None) -> bool:
        is_filtered = ("NODELETE" if change.new is None else "NOPUT") in self._filters
        return not is_filtered and (last is None or change.revision <= last)

    async def send(self, revision: int, **fields: Any) -> None:
        """Send a message of this watch."""
        await self._send({"header": self._header(revision)} | message(watch_id=self.id, **fields))

    def _events(self, changes: Iterable[ShardChange]) -> Iterator[dict[str, Any]]:
        for change in changes:
            key = self._store.space.key_of(change.key)
            if change.new is None:
                event = message(type="DELETE", kv=message(key=key, mod_revision=change.revision))
            else:
                event = message(kv=key_value(key, change.new))
            if self._tells_old and change.old is not None:
                event["prev_kv"] = key_value(key, change.old)
            yield event


async def serve_watch(store: EtcdStore, caller: str, asked: Fields, header: Header, send: Send) -> None:
    """Serve a stream's only watch until it is cancelled. ``asked`` is the WatchRequest."""
    request = asked.message("create_request")
    if request is None:
        raise EtcdError(INVALID, "etcdserver: a watch begins with a create_request")
    watch = EtcdWatch(store, caller, request, header, send)
    if await watch.create():
        await watch.run()


class WatchStream:
    """The watches of one bidirectional stream, on which the client can create and cancel watches."""

    def __init__(self, store: EtcdStore, caller: str, header: Header, send: Send) -> None:
        self._store = store
        self._caller = caller
        self._header = header
        self._send = send
        self._watches: dict[int, EtcdWatch] = {}
        self._running: dict[int, Deferred[None]] = {}
        self._next_id = 0
        self._failed: Deferred[None] = Deferred()

    async def serve(self, receive: Receive) -> None:
        """Execute the stream's requests in order. The watches keep running after the client's last request.

        Raises:
            EtcdError, KVError: a request is invalid, or no server has answered for a while. The client then creates its
                watches again, at any server.
        """
        reading = Deferred.fromCoroutine(self._read(receive)).addErrback(self._on_error)
        try:
            await self._failed
        finally:
            reading.cancel()
            self._stop_all()

    async def _read(self, receive: Receive) -> None:
        while requests := await receive():
            for asked in requests:
                if (request := asked.message("create_request")) is not None:
                    await self._create(EtcdWatch(self._store, self._caller, request, self._header, self._send))
                elif (request := asked.message("cancel_request")) is not None:
                    await self._cancel(request.number("watch_id"))
                elif asked.message("progress_request") is not None:
                    await self._send_progress()

    async def _create(self, watch: EtcdWatch) -> None:
        refused = TOO_MANY_REQUESTS[1] if len(self._watches) >= WATCHES_MAX else ""
        is_numbered_here = watch.id == 0
        if is_numbered_here:
            watch.id = next(number for number in count(self._next_id) if number not in self._watches)
        elif watch.id in self._watches:
            refused = DUPLICATE_ID
        if await watch.create(refused):
            self._watches[watch.id] = watch
            self._start(watch)
        if is_numbered_here and watch.id != NO_WATCH:
            self._next_id = watch.id + 1

    async def _cancel(self, watch_id: int) -> None:
        watch = self._watches.pop(watch_id, None)
        if watch is not None:
            self._running.pop(watch_id).cancel()
            await watch.send(self._store.known_revision, canceled=True)

    async def _send_progress(self) -> None:
        """Bring all watches to exactly the current revision, and send it as a progress notification.

        Clients resume from it if they lose the connection, so any other revision would make them miss or repeat
        changes. As in etcd, nothing is sent while a watch starts in the future.
        """
        self._stop_all()
        present = await self._store.read_revision()
        for watch in [*self._watches.values()]:
            await self._run(watch, present)
        if not any(watch.begins_after(present) for watch in self._watches.values()):
            await self._send({"header": self._header(present), "watch_id": NO_WATCH})
        for watch in [*self._watches.values()]:
            self._start(watch)

    def _start(self, watch: EtcdWatch) -> None:
        if self._failed.called:
            return
        running = Deferred.fromCoroutine(self._run(watch)).addErrback(self._on_error)
        if watch.id in self._watches:
            self._running[watch.id] = running

    def _stop_all(self) -> None:
        while self._running:
            self._running.popitem()[1].cancel()

    async def _run(self, watch: EtcdWatch, last: int | None = None) -> None:
        if not await watch.run(last):
            del self._watches[watch.id]
            self._running.pop(watch.id, None)

    def _on_error(self, failure: Failure) -> None:
        if not failure.check(CancelledError) and not self._failed.called:
            self._failed.errback(failure)
