"""The view on which commands run: the keys read from the store, and the commands' uncommitted changes.

A view records which keys the commands have used. Its changes are written by a transaction, on the condition that these
keys still have their versions (optimistic concurrency control). Pages need no condition: a page never changes,
and every change of a collection changes its key.
"""

import random
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, NamedTuple, Protocol

from twisted_kv.common.memory.request_memory import ALWAYS_BYTES, request_memory
from twisted_kv.errors import BadRequest, ValueTooLarge
from twisted_kv.listeners.redis.replies import WRONG_TYPE, RedisError
from twisted_kv.listeners.redis.settings import REDIS_SETTINGS, RedisSettings
from twisted_kv.state_machine.operations import size_of
from twisted_kv.state_machine.redis_values.paged_values import damage_text
from twisted_kv.state_machine.redis_values.stored_keys import PAGE_MARK, STRING, Item
from twisted_kv.state_machine.redis_values.tree import NUMBER_BYTES, NotRead, TreeNode

BATCH_KEYS: Final = 896
"""The maximum number of keys in one read or one shared transaction."""
AHEAD_BYTES_MAX: Final = REDIS_SETTINGS.handled_bytes_max // 4
"""Read-ahead stops after this many bytes of pages."""
COLLECTION_KEY_BYTES_MAX: Final = 2000
"""The maximum length of a collection's stored key, which each page's key contains twice."""
CHANGED: Final = b""
"""The version reported for a key that a command has changed in this view."""

Version = int | bytes
"""The revision of a key, or at most 0 if it is absent (``KeyTable.version_of``).

A guess has no revision, so its version is its stored value.
"""
Found = dict[str, tuple[Version, Item | None]]
"""Maps each stored key to its version and its value, which is None if it is absent."""
Pages = dict[str, tuple[TreeNode, int]]
"""Maps each page's key to its node and its stored size."""
Message = tuple[str, bytes, bytes]
"""A published message: the kind of channel (redis/execution/channels), the channel's name, and the content."""


def revision_of(version: Version) -> Version:
    """Return a version in the form that conditions use, where every absent key has the revision 0."""
    return max(version, 0) if isinstance(version, int) else version


class Pop(NamedTuple):
    """Members that a command has taken from a collection (redis/execution/returned_pops).

    Attributes:
        deadline: when the collection was to expire.
        put_back: adds the members again.
    """

    key: str
    deadline: int
    put_back: Callable[[View], object]


class Outdated(Exception):
    """A page is gone, a guess was wrong or the view was abandoned, so the commands must run on a new view."""


class PageMissing(Exception):
    """The page with the key ``args[0]`` is not in the store."""


class IViewSource(Protocol):
    """The interface through which a view reads from the store (redis/execution/key_reader)."""

    async def read_keys(self, keys: Sequence[str], now: int) -> tuple[Found, bool]:
        """Return keys that have not expired at ``now``, and whether they form a snapshot."""

    async def read_pages(self, keys: Sequence[str]) -> Pages:
        """Read pages. The result may contain only some of them, but always the first. Raises PageMissing."""

    def guess_key(self, key: str, now: int) -> tuple[Version, Item | None] | None:
        """Return a key's cached version and value if they are probably still current (redis/execution/caches)."""

    def cached_page(self, key: str) -> TreeNode | None:
        """Return a page if it is cached."""

    def value_bytes_max(self) -> int:
        """Return the cluster's value size limit, which is known after the first read."""

    def is_iteration_over(self) -> bool:
        """Return whether commands have run for so long that they must yield to the reactor."""

    async def next_iteration(self) -> None:
        """Yield to the reactor for one iteration."""

    async def run_in_thread(self, work: Callable[[], Any]) -> Any:
        """Call a function in a thread, and return its result."""


class View:
    """The keys at one point in time. Using an unread key or page raises NotRead, and ``load`` then reads it.

    A command must therefore not change the view before it has read all that it needs.

    Attributes:
        now: the time that all commands see, in ms since 1970. No key that was read has expired at this time.
        found: the keys that were read or guessed.
        guessed: the keys that were guessed, and may be outdated.
        used: the version of each key whose stored state the commands depend on.
        changes: each changed key's new value, or None if it was deleted.
        transient: the keys that were stored and then deleted.
        messages: what the commands have published.
        filled: the keys in which a collection was stored, for which clients may be waiting.
        served: the waiting clients that get a reply if the changes are written (redis/execution/waiters).
        pops: the pops that can be undone, each with its client's UnsentPops (redis/execution/returned_pops).
        seed: the seed for a command's next random choice.
        is_snapshot: whether the keys that were read form a consistent snapshot.
        is_trial: whether commands run on it speculatively, only to find the keys and pages that they need.
        is_shared: whether the commands of several clients may run on it.
        work_seconds: the elapsed time of the scripts and threaded commands that have run on it.
        processor_seconds: their CPU time.
        is_abandoned: whether its commands are repeated on other views. They then get Outdated.
        pages: the pages that were used or read.
        wanted_keys, wanted_pages: what the next ``load`` reads.
    """

    def __init__(self, source: IViewSource, now: int, settings: RedisSettings = REDIS_SETTINGS) -> None:
        self.settings = settings
        self.source = source
        self.now = now
        self.found: Found = {}
        self.guessed: set[str] = set()
        self.used: dict[str, Version] = {}
        self.changes: dict[str, Item | None] = {}
        self.transient: set[str] = set()
        self.messages: list[Message] = []
        self.filled: dict[str, None] = {}
        self.served: list[Any] = []
        self.pops: list[tuple[Any, Pop]] = []
        self._last_pop: Pop | None = None
        self.seed = random.getrandbits(64)
        self.is_snapshot = True
        self.is_trial = self.is_abandoned = False
        self.work_seconds = self.processor_seconds = 0.0
        self.is_shared = True
        self.pages: dict[str, TreeNode] = {}
        self.wanted_keys: dict[str, None] = {}
        self.wanted_pages: dict[str, None] = {}
        self._handled_bytes = self._read_bytes = self._page_count = self._page_bytes = 0

    @property
    def must_load(self) -> bool:
        """Whether commands need keys or pages that have not been read."""
        return bool(self.wanted_keys or self.wanted_pages)

    def trial(self) -> View:
        """Return a speculative copy of the view, whose changes are discarded.

        The keys and pages that its commands need are read by the next ``load`` of this view.
        """
        copy = View(self.source, self.now, self.settings)
        copy.found, copy.changes, copy.seed, copy.is_trial = self.found, {**self.changes}, self.seed, True
        copy.guessed = self.guessed
        copy.pages, copy.wanted_keys, copy.wanted_pages = self.pages, self.wanted_keys, self.wanted_pages
        return copy

    def require(self, keys: Iterable[str]) -> None:
        """Raise NotRead unless all of these keys can be used."""
        self.require_read([key for key in keys if not self.has(key)])

    def has(self, key: str) -> bool:
        """Return whether a key can be used without a read."""
        if key in self.found or key in self.changes:
            return True
        if key in self.wanted_keys or len(self.found) >= BATCH_KEYS:
            return False
        guess = self.source.guess_key(key, self.now)
        if guess is not None:
            self.found[key] = guess
            self.guessed.add(key)
        return guess is not None

    def require_read(self, keys: Iterable[str]) -> None:
        """Like ``require``, but a guessed (cached) value is not enough: the keys must have been read."""
        missing = [key for key in keys if key in self.guessed or not (key in self.found or key in self.changes)]
        if missing:
            self.wanted_keys.update(dict.fromkeys(missing))
            raise NotRead

    def get(self, key: str, kind: str = "") -> Item | None:
        """Return the value of a key; None if it is absent. Raises a RedisError if it is not of the given kind."""
        if key in self.changes:
            item = self.changes[key]
        else:
            if not self.has(key):
                self.wanted_keys[key] = None
                raise NotRead
            self.used[key], item = self.found[key]
        if item is not None:
            if kind and item.kind != kind:
                raise RedisError(WRONG_TYPE)
            self.count_bytes(len(item.value))
        return item

    def string(self, key: str) -> Item | None:
        """Return the value of a key that must be a string."""
        return self.get(key, STRING)

    def revision(self, key: str) -> Version:
        """Return the version of a key, or CHANGED. ``require_read`` must come first."""
        if key in self.changes:
            return CHANGED
        self.get(key)
        return self.used[key]

    def has_page(self, key: str) -> bool:
        """Return whether a page is loaded or cached. If it is neither, schedule it for the next ``load``."""
        node = self.pages.get(key) or self.source.cached_page(key)
        if node is None:
            self.wanted_pages[key] = None
        else:
            self.pages[key] = node
        return node is not None

    def page(self, prefix: str, number: bytes) -> TreeNode:
        """Return a page of a collection."""
        key = prefix + number.hex()
        if key not in self.pages and not self.has_page(key):
            raise NotRead
        return self.pages[key]

    def put(self, key: str, value: bytes, deadline: int = 0) -> None:
        """Store a string; delete the key if the deadline has passed."""
        self.count_bytes(len(value))
        self.changes[key] = None if deadline and deadline < self.now else Item(value, deadline)

    def store(self, key: str, item: Item) -> None:
        """Store a value of any kind."""
        if item.roots and size_of(key) > COLLECTION_KEY_BYTES_MAX:
            raise RedisError(
                f"ERR the key of a {item.kind} has at most {COLLECTION_KEY_BYTES_MAX} bytes, with its prefix"
            )
        self.count_bytes(len(item.value))
        self.changes[key] = item
        if item.roots:
            self.filled[key] = None

    def delete(self, key: str) -> None:
        """Delete a key."""
        if self.changes.get(key) is not None:
            self.transient.add(key)
        self.changes[key] = None

    def note_pop(self, key: str, old: Item | None, put_back: Callable[[View], object]) -> None:
        """Record that the running command has popped members. ``old`` is the collection before that."""
        self._last_pop = Pop(key, 0 if old is None else old.deadline, put_back)

    def take_pop(self) -> Pop | None:
        """Return the latest pop since the previous call, if there is one."""
        pop, self._last_pop = self._last_pop, None
        return pop

    async def load(self) -> None:
        """Read the keys and pages that commands need. Raises BadRequest if a limit is exceeded or a page is lost."""
        keys, pages = [*self.wanted_keys], [*self.wanted_pages]
        self.wanted_keys.clear()
        self.wanted_pages.clear()
        if len(self.found) + sum([key not in self.found for key in keys]) > self.settings.keys_max:
            raise BadRequest(f"a command, a MULTI or a script can read at most {self.settings.keys_max} keys")
        for first in range(0, len(keys), BATCH_KEYS):
            self.check_abandoned()
            found, is_snapshot = await self.source.read_keys(keys[first : first + BATCH_KEYS], self.now)
            self.is_snapshot = is_snapshot and len(self.found) == len(self.guessed)
            for key in self.used.keys() & found.keys():
                if found[key][1] != self.found[key][1]:
                    raise Outdated
                self.used[key] = found[key][0]
            self.guessed.difference_update(found)
            self.found.update(found)
            # Commands count a value only when they use it, which is too late to limit the memory of many keys.
            self._read_bytes += sum([len(item.value) for _, item in found.values() if item is not None])
            self.check_size(self._read_bytes)
        while pages:
            self.check_abandoned()
            try:
                read = await self.source.read_pages(pages)
            except PageMissing as missing:
                raise await self._explain(missing) from None
            del pages[: len(read)]
            for key, (node, size) in read.items():
                self.pages[key] = node
                self._page_count += 1
                self._page_bytes += size
                self.count_bytes(size)

    def want_further_pages(self, keys: Iterable[str], count: int) -> None:
        """Make the next ``load`` read ahead up to ``count`` more pages of these collections."""
        page_bytes = self._page_bytes // self._page_count + 1 if self._page_count else 1
        end = len(self.pages) + len(self.wanted_pages) + min(count, (AHEAD_BYTES_MAX - self._page_bytes) // page_bytes)
        for key in self.found.keys() & keys:
            item = self.found[key][1] or Item(b"")
            nodes = [root for root in item.roots if root.height]
            while nodes:
                for child in nodes.pop().values:
                    page = item.pages + child[:NUMBER_BYTES].hex()
                    if len(self.pages) + len(self.wanted_pages) >= end:
                        return
                    if self.has_page(page) and self.pages[page].height:
                        nodes.append(self.pages[page])

    def check_abandoned(self) -> None:
        """Raise Outdated if the view is abandoned."""
        if self.is_abandoned:
            raise Outdated

    async def _explain(self, missing: PageMissing) -> Exception:
        """Return the error for a missing page: Outdated if its collection has changed, or else BadRequest.

        If the collection is unchanged, the page is lost and a retry would not help.
        """
        key = missing.args[0].partition(PAGE_MARK)[0]
        found, _ = await self.source.read_keys([key], self.now)
        if key not in self.found or found[key][1] != self.found[key][1]:
            return Outdated()
        return BadRequest(f"{damage_text(key)}; unless load or restore is writing it now, restore it or delete it")

    def count_bytes(self, size: int) -> None:
        """Add ``size`` to the bytes that the commands have handled. Raises ValueTooLarge beyond the limit."""
        self._handled_bytes += size
        if self._handled_bytes > ALWAYS_BYTES or self._handled_bytes > self.settings.handled_bytes_max:
            self.check_size(self._handled_bytes)

    def check_size(self, size: int) -> None:
        """Raise ValueTooLarge if commands may not hold ``size`` bytes."""
        if size > (bytes_max := self.settings.handled_bytes_max):
            raise ValueTooLarge(f"the values that are read and written have more than {bytes_max} bytes")
        if request_memory.exceeds(size, bytes_max):
            raise ValueTooLarge("the server has too little free memory for the values that are read and written")
