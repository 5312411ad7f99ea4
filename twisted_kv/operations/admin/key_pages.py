"""Pages of keys, the unit in which ``dump``, ``load``, ``backup`` and ``restore`` move data, and their file format.

A page is scanned, encoded as JSON lines, decoded and written as a whole, so each key costs only a few calls into C
code. Data that must be kept until the end of a shard is stored in a temporary database on disk, so memory use does not
grow with the amount of data.
"""

import sqlite3
from base64 import b64encode
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import cached_property
from itertools import takewhile
from typing import Annotated, Any, Final, NamedTuple

import msgspec
from msgspec import UNSET, UnsetType

from twisted_kv.client.calls.bulk import BulkWriter
from twisted_kv.client.clerk import Clerk
from twisted_kv.common.constants import MIB, ROWS_CHUNK_BYTES
from twisted_kv.errors import KVError
from twisted_kv.operations.admin.import_formats import KeyEntry, StoredKey
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.state_machine.keys.creation_order import keys_that_offer_jobs
from twisted_kv.state_machine.keys.expiry import CLOCK_ROW, ExpiryTable
from twisted_kv.state_machine.keys.leases import TTL_MS_MAX
from twisted_kv.state_machine.rows import BATCH_ROWS, Value

ROUND_BYTES: Final = 4 * MIB
"""``load`` and ``restore`` read this much before writing it. All of it can be in flight, within one timeout."""

_encode: Final = msgspec.json.Encoder().encode
_pack: Final = msgspec.msgpack.Encoder().encode

Progress = Callable[[int, float], None]
"""Called with the number of keys done, and their estimated fraction of the total, or 0 if that is unknown."""


class KeyPage(NamedTuple):
    """An ordered batch of keys and values. Keys that have a lease are kept separately.

    Attributes:
        ttls: the seconds until each expiring key expires. It may include keys that are not in the page.
        leased: the leased keys that were omitted, with their values.
        expired: the keys that were omitted because they have expired since they were saved, with their values.
    """

    values: dict[str, Value]
    ttls: Mapping[str, float] = {}
    leased: Mapping[str, Value] = {}
    expired: Mapping[str, Value] = {}

    @classmethod
    def of(cls, keys: Iterable[StoredKey | KeyEntry]) -> KeyPage:
        """Return a page of these keys, which must be distinct."""
        listed = [*keys]
        return cls(
            {each.key: each.value for each in listed if not each.has_lease},
            {each.key: each.ttl for each in listed if each.ttl is not None},
            {each.key: each.value for each in listed if each.has_lease},
        )

    @classmethod
    def with_ends(cls, values: dict[str, Value], ends: Mapping[str, tuple[int | None, int]]) -> KeyPage:
        """Build a page from values and their expiry data.

        ``ends`` maps each key to a pair: its remaining time in ms (or None), and its lease (or 0). Leased keys are
        removed from ``values``.
        """
        leased = {key: values.pop(key) for key, (_, lease) in ends.items() if lease and key in values}
        return cls(values, {key: ttl for key, (left, _) in ends.items() if (ttl := to_seconds(left))}, leased)

    def only(self, is_wanted: Callable[[str], object]) -> KeyPage:
        """Return a page with only the wanted keys."""
        values, leased = ({key: each[key] for key in each if is_wanted(key)} for each in (self.values, self.leased))
        return KeyPage(values, self.ttls, leased)

    def without_expired(self, age: Callable[[], float]) -> KeyPage:
        """Set aside the keys whose TTL is no longer than their age. ``age`` is called only if a key has a TTL."""
        if not (expiring := self.ttls.keys() & self.values.keys()):
            return self
        seconds, values = age(), dict(self.values)
        expired = {key: values.pop(key) for key in expiring if self.ttls[key] <= seconds}
        return KeyPage(values, self.ttls, self.leased, expired)

    def mentions(self, text: str) -> bool:
        """Return False only if no key contains ``text``. This quick check lets most pages skip the special cases."""
        return text in "".join(self.values)

    @property
    def size(self) -> int:
        """The length of all keys and values."""
        return sum(map(len, self.values)) + sum(map(len, self.values.values()))


def to_seconds(remaining_ms: int | None) -> float | None:
    """Convert remaining ms to a TTL that a put accepts, even for an overdue key. None means no expiry."""
    return None if remaining_ms is None else max(remaining_ms, 1) / 1000


class _Line(msgspec.Struct, gc=False, forbid_unknown_fields=True):
    key: str
    value: str | None = None
    value_base64: bytes = b""
    ttl: Annotated[float, msgspec.Meta(gt=0, le=TTL_MS_MAX / 1000)] | None = None


class _TextLine(msgspec.Struct, gc=False):
    key: str
    value: str


_encode_lines: Final = msgspec.json.Encoder().encode_lines
_decode_lines: Final = msgspec.json.Decoder(_Line).decode_lines


def encode_page(page: KeyPage, ttl_from: float | UnsetType | None = UNSET) -> bytes:
    r"""Return the JSON lines of a page. In a dump, ``ttl_from`` is the Unix time of the TTLs, or None if unknown.

    >>> print(encode_page(KeyPage({"a": "é\n", "b": b"\xff"}, {"b": 2.5})).decode(), end="")
    {"key": "a", "value": "é\n"}
    {"key": "b", "value_base64": "/w==", "ttl": 2.5}
    """
    start = b"" if ttl_from is UNSET else b', "ttl_from": %b' % _encode(ttl_from and round(ttl_from, 3))
    expiring = page.ttls.keys() & page.values.keys()
    ends = {key: b', "ttl": %r%b' % (page.ttls[key], start) for key in expiring}
    return b"".join(
        [
            b'{"key": %b, "value_base64": "%b"%b}\n' % (_encode(key), b64encode(value), ends.get(key, b""))
            if isinstance(value, bytes)
            else b'{"key": %b, "value": %b%b}\n' % (_encode(key), _encode(value), ends.get(key, b""))
            for key, value in page.values.items()
        ]
    )


def encode_compactly(page: KeyPage) -> bytes:
    r"""Like ``encode_page`` for a backup, but faster and without spaces if the page has only text that never expires.

    >>> encode_compactly(KeyPage({"a": "é"})).decode()
    '{"key":"a","value":"é"}\n'
    """
    values: dict[str, Any] = page.values
    if bytes in map(type, values.values()) or (page.ttls and not page.ttls.keys().isdisjoint(values)):
        return encode_page(page)
    return _encode_lines(map(_TextLine, values, values.values(), strict=True))


def decode_page(lines: bytes) -> KeyPage:
    """Return the page of lines that ``encode_page`` has written. Raises ValueError."""
    found = _decode_lines(lines)
    values = {line.key: line.value_base64 if line.value is None else line.value for line in found}
    return KeyPage(values, {line.key: line.ttl for line in found if line.ttl is not None})


async def scan_pages(clerk: Clerk, shard: int, timeout: float, prefix: str = "") -> AsyncIterator[KeyPage]:
    """Yield the keys of one shard that have a prefix, in ascending order."""
    after = prefix or None
    is_here = (
        prefix and shard_of(prefix, await clerk.router.count_shards(clerk.router.deadline_after(timeout))) == shard
    )
    if is_here and (own := await clerk.entry(prefix, timeout=timeout)) is not None:  # a scan begins after this key
        left_ms = None if own.ttl is None else round(1000 * own.ttl)
        yield KeyPage.with_ends({prefix: own.value}, {prefix: (left_ms, own.lease)})
    while True:
        chunk = await clerk.scan(shard, after, ROWS_CHUNK_BYTES, timeout=timeout)
        keys = [*takewhile(lambda key: key.startswith(prefix), chunk.keys)] if prefix else chunk.keys
        yield KeyPage.with_ends(dict(zip(keys, chunk.values, strict=False)), chunk.ends)
        if chunk.last or not keys or len(keys) < len(chunk.keys):
            return
        after = keys[-1]


async def write_page(clerk: Clerk, page: KeyPage, timeout: float) -> Mapping[str, KVError]:
    """Store a page's keys. Return the error for each key that was not stored, or may not have been."""
    writer, values = BulkWriter(clerk.router, timeout), page.values
    try:
        await writer.write(dict(values), page.ttls, in_order=bool(keys_that_offer_jobs(values)))
    except KVError as error:
        return dict.fromkeys(values, error)
    return writer.failed


class TemporaryTable:
    """A table in a private temporary file, which is created on first use and deleted when it is closed."""

    _COLUMNS = ""

    @cached_property
    def _database(self) -> sqlite3.Connection:
        database = sqlite3.connect("")
        database.execute(f"CREATE TABLE rows ({self._COLUMNS})")
        return database

    @contextmanager
    def _opened(self) -> Iterator[sqlite3.Connection]:
        """Yield the connection to the temporary file.

        Raises:
            OSError: the file cannot be written. A query can write too, when it sorts or fills the cache.
        """
        try:
            yield self._database
        except sqlite3.OperationalError as error:
            raise OSError(f"a temporary file cannot be written ({error}); set TMPDIR to a folder with space") from None

    def __bool__(self) -> bool:
        return "_database" in vars(self)

    def close(self) -> None:
        """Delete all rows."""
        if self:
            vars(self).pop("_database").close()


class JobOrder(TemporaryTable):
    """Buffers the keys by which workers find jobs, so that they are written after the other keys of their shard.

    Otherwise a worker could take a job before its value and delay exist (state_machine/keys/jobs). Workers take waiting
    jobs in key creation order, so the buffered keys are released in that order. Backups and exports store them in the
    same order, and imports preserve it.
    """

    _COLUMNS = "created, key, fields"

    def hold(self, page: KeyPage, created: Mapping[str, int]) -> None:
        """Remove from a page the keys by which workers find jobs, and buffer them until ``release``.

        ``created`` has those keys' creation revisions, where they are known.
        """
        if late := keys_that_offer_jobs(page.values):
            rows = [
                (created.get(key, 0), key.encode(), _pack((page.values.pop(key), page.ttls.get(key)))) for key in late
            ]
            with self._opened() as database:
                database.executemany("INSERT INTO rows VALUES (?, ?, ?)", rows)

    def release(self) -> Iterator[KeyPage]:
        """Yield the keys, the oldest first, and forget them."""
        if self:
            with self._opened() as database:
                found = database.execute("SELECT key, fields FROM rows ORDER BY created, key")
                while rows := found.fetchmany(BATCH_ROWS):
                    yield KeyPage.of([StoredKey(key.decode(), *msgspec.msgpack.decode(rest)) for key, rest in rows])
        self.close()


class StoredEnds(TemporaryTable):
    """The expiry records of a shard's keys (state_machine/keys/expiry)."""

    _COLUMNS = "name PRIMARY KEY, value"

    def add(self, rows: Mapping[str, Any]) -> None:
        """Add some rows."""
        with self._opened() as database:
            database.executemany("INSERT INTO rows VALUES (?, ?)", [(name.encode(), rows[name]) for name in rows])

    def apply(self, values: dict[str, Value]) -> KeyPage:
        """Return a page of these keys, with their TTLs applied and leased keys set aside."""
        names, table = [name.encode() for name in (CLOCK_ROW, *values)], ExpiryTable()
        for first in range(0, len(names), BATCH_ROWS):
            some = names[first : first + BATCH_ROWS]
            with self._opened() as database:
                found = database.execute(f"SELECT * FROM rows WHERE name IN ({','.join('?' * len(some))})", some)
                table.load({name.decode(): value for name, value in found})
        return KeyPage.with_ends(values, {key: (table.remaining_ms(key), table.lease_of(key)) for key in table})
