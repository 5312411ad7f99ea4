"""A dictionary of the keys with a prefix, which a watch keeps up to date."""

from abc import abstractmethod
from collections.abc import ItemsView, Iterator, KeysView, Mapping, ValuesView
from typing import Any, Final, Self, cast
from weakref import WeakKeyDictionary

from twisted.internet.defer import Deferred, ensureDeferred, fail, succeed
from twisted.logger import Logger

from twisted_kv.client.calls.leases import Seconds
from twisted_kv.client.calls.value_codecs import PLAIN, PlainCodec, V
from twisted_kv.client.coordination.watches import KeyWatch
from twisted_kv.common.scheduling.tasks import Occurrence, Timer
from twisted_kv.errors import BadRequest, Closed, NotAuthorized

log: Final = Logger(__name__)
CHECK_SECONDS: Final = 1.0
"""A dictionary is outdated if its watch is interrupted at two checks in a row, so that a shard move does not count."""


class PresentValues(Mapping[str, Any]):
    """The contents of a live dictionary. One thread changes them, and other threads see each change atomically.

    No lock is needed, because Python updates or copies a dict without switching threads. To make deletions part of the
    same atomic update, a deleted key is first set to None, which readers treat as missing, and is removed afterwards.
    """

    def __init__(self) -> None:
        self._values: dict[str, Any] = {}
        self._count = 0

    def change(self, values: dict[str, Any]) -> None:
        """Store these values. A value of None deletes its key."""
        self._values.update(values)
        for key, value in values.items():
            if value is None:
                del self._values[key]
        self._count = len(self._values)

    def copy(self) -> dict[str, Any]:
        """Return a snapshot of the keys and values."""
        return {key: value for key, value in self._values.copy().items() if value is not None}

    def __getitem__(self, key: str) -> Any:
        if (value := self._values[key]) is None:
            raise KeyError(key)
        return value

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[str]:
        return iter(self.copy())


class LiveMapping(Mapping[str, V]):
    """A mapping that changes while it is in use. Each iteration sees a snapshot, even in another thread."""

    _codec: PlainCodec = PLAIN

    def with_codec(self, codec: PlainCodec) -> Self:
        """Decode the values on each access from now on, and return this mapping."""
        self._codec = codec
        return self

    @abstractmethod
    def present_values(self) -> PresentValues:
        """Return the live keys and values, or raise the error that ended the watch."""

    @property
    @abstractmethod
    def is_current(self) -> bool:
        """Whether changes are arriving. It turns False a few seconds into an outage; the contents stay readable."""

    def read(self) -> dict[str, V]:
        """Return a snapshot of the keys and values, or raise the error that ended the watch."""
        stored = self.present_values().copy()
        return stored if self._codec is PLAIN else {key: self._codec.decode(each, key) for key, each in stored.items()}

    def copy(self) -> dict[str, V]:
        """Return a snapshot of the keys and values as a dict."""
        return self.read()

    def __getitem__(self, key: str) -> V:
        return cast(V, self._codec.decode(self.present_values()[key], key))

    def __contains__(self, key: object) -> bool:
        return key in self.present_values()

    def __len__(self) -> int:
        return len(self.present_values())

    def __iter__(self) -> Iterator[str]:
        return iter(self.present_values())

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.present_values().copy()!r})"

    def keys(self) -> KeysView[str]:
        return self.present_values().copy().keys()

    def items(self) -> ItemsView[str, V]:
        return self.copy().items()

    def values(self) -> ValuesView[V]:
        return self.copy().values()


class LiveDict(LiveMapping[V]):
    """A live, read-only view of the keys under a prefix: ``async with clerk.live_dict("config/") as settings``.

    Args:
        watch: a watch that starts with the existing keys.
        seconds: the timeout for starting the watch, and for an unresponsive leader while the initial keys are read.

    All changes in one revision of a shard appear together, even if they arrive in several responses.

    The dictionary keeps its last contents while the servers are unresponsive, and after ``close``. After a
    non-retryable error, every access raises that error. If the read permission is revoked, every access raises
    NotAuthorized until it is granted again.
    """

    def __init__(self, watch: KeyWatch, seconds: float) -> None:
        self._watch = watch
        self._seconds = seconds
        self._present = PresentValues()
        # Unpublished state: all keys of a resync in progress, and later changes by shard and revision.
        self._next: dict[str, Any] | None = None
        self._incomplete: dict[tuple[int, int], dict[str, Any]] = {}
        self._is_complete = False
        self._changes = 0
        self._changes_seen: WeakKeyDictionary[object, int] = WeakKeyDictionary()
        self._error: BaseException | None = None
        self._is_revoked = False  # whether that error ends when the permission is granted again
        self._change = Occurrence()
        self._failed_checks = 0
        self._timer = Timer(watch._clock)
        self._timer.start(CHECK_SECONDS, self._check_watch)
        watch.on_progress = self._publish
        ensureDeferred(self._follow()).addErrback(lambda failure: self._end(failure.value))

    def present_values(self) -> PresentValues:
        if self._error is not None and not self.is_closed:
            raise self._error
        if not self._is_complete:
            raise BadRequest("the keys are not there yet: use a live dictionary within its with block")
        return self._present

    @property
    def is_current(self) -> bool:
        return self._is_complete and self._error is None and self._failed_checks < 2

    @property
    def complete(self) -> Deferred[None]:
        """A new Deferred that fires once all keys are loaded, or fails if they cannot be read."""
        return ensureDeferred(self._wait_until_complete())

    @property
    def is_closed(self) -> bool:
        """Whether the dictionary or its Clerk was closed."""
        return isinstance(self._error, Closed)

    def changed(self, observer: object = None, *, wait: Seconds | None = None) -> Deferred[bool]:
        """Wait for a change and fire with True. Fires immediately if a key has changed since the last call.

        The first call reports changes made since the keys were loaded. A loop that reads the dictionary and then waits
        for this method therefore never misses a change. Fails if the watch has ended and no more changes can arrive.

        Args:
            observer: the task or thread to track changes for, independently of other callers.
            wait: the number of seconds to wait. The call then fires with False if the servers confirm that nothing has
                changed, or fails with Unavailable if they do not respond within the Clerk's timeout.
        """
        if wait is not None:
            return self._watch.limit(lambda: self.changed(observer), wait).addCallback(bool)
        observer = observer or self._change  # a stand-in, because this object is not hashable
        if self._error is not None:
            return fail(self._error)
        waiting = self._change.wait() if self._changes == self._changes_seen.get(observer, 0) else succeed(None)
        return waiting.addCallback(self._check).addCallback(self._see_changes, observer)

    def close(self) -> None:
        """Stop updating the dictionary."""
        self._watch.close()
        self._end(Closed("this dictionary is closed"))

    async def __aenter__(self) -> Self:
        await self.complete
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    async def _wait_until_complete(self) -> None:
        if not self._is_complete and self._error is None:
            await self._watch.wait_until_started(self._seconds)
            await self._wait_for_pages()
        self._check(None)

    async def _wait_for_pages(self) -> None:
        if self._is_complete or self._error is not None:
            return
        ended = self._change.wait()  # the first change is the completion or an error
        await self._watch._while_responsive(ended, self._seconds)

    def _check_watch(self) -> None:
        was_current = self._failed_checks < 2
        self._failed_checks = 0 if not self._is_complete or self._watch.is_following() else self._failed_checks + 1
        if was_current and self._failed_checks == 2:
            text = "The live dictionary of {prefix!r} keeps its last contents, because the store does not respond"
            log.warn(text, event="live_dict_outdated", prefix=self._watch._prefix)
        elif not was_current and not self._failed_checks:
            text = "The live dictionary of {prefix!r} is current again"
            log.info(text, event="live_dict_current", prefix=self._watch._prefix)
        self._timer.start(CHECK_SECONDS, self._check_watch)

    def _check(self, _: None) -> None:
        if self._error is not None:
            raise self._error

    def _see_changes(self, _: None, observer: object) -> bool:
        self._changes_seen[observer] = self._changes
        return True

    async def _follow(self) -> None:
        while True:
            try:
                return await self._apply_changes()
            except NotAuthorized as error:
                if not self._is_complete or error is not self._watch.permissions.revocation:
                    raise
                self._end(error, is_revoked=True)

    async def _apply_changes(self) -> None:
        async for change in self._watch:
            if not change.resync:
                self._incomplete.setdefault(self._watch.revision_of(change), {})[change.key] = change.value
            elif not change.key:
                self._next, self._incomplete = {}, {}
            elif self._next is not None:
                self._next[change.key] = change.value
            self._publish()

    def _publish(self) -> None:
        """Make the buffered changes visible to the program, for every revision whose changes have all arrived."""
        if not self._watch.is_drained or (self._next is None and not self._incomplete):
            return
        if self._is_revoked and (self._next is None or self._watch.permissions.is_blind):
            return
        partial = self._watch.partial_revisions()
        whole: dict[str, Any] = {}
        for revision in [each for each in self._incomplete if each not in partial]:
            whole |= self._incomplete.pop(revision)
        if self._next is not None:
            present = PresentValues()
            present.change(self._next | whole)
            self._present, self._next = present, None
            if self._is_revoked:
                self._error, self._is_revoked = None, False
        elif whole:
            self._present.change(whole)
        else:
            return
        self._changes += self._is_complete
        self._is_complete = True
        self._change.happen()

    def _end(self, error: BaseException | None, is_revoked: bool = False) -> None:
        if self._error is None or self._is_revoked:
            self._error, self._is_revoked = error, is_revoked
        if not self._is_revoked:
            self._timer.stop()
        self._change.happen()
