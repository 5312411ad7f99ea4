"""Parses the files for ``load``: JSON lines from ``dump`` and ``inspect``, etcd and Consul exports, and CSV.

JSON lines and CSV are parsed line by line, so such files can have any size. Other JSON is read into memory as a whole,
up to ``LINE_BYTES_MAX``. This applies to an array, an export that is a single object, and any JSON value that spans
several lines.
"""

import base64
import binascii
import json
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from io import BufferedReader
from itertools import chain
from typing import Any, Final, NamedTuple

import msgspec
from msgspec import UNSET, UnsetType

from twisted_kv.common.constants import KIB, MIB
from twisted_kv.errors import CommandRefused
from twisted_kv.operations.admin.csv_table import CsvTable
from twisted_kv.state_machine.keys.leases import TTL_MS_MAX
from twisted_kv.state_machine.rows import Value
from twisted_kv.storage.text_files import SAVE_AS_UTF8, first_invalid_byte, not_utf8_message, open_lines

LINE_BYTES_MAX: Final = 128 * MIB
"""Limit for a line, and for JSON that is read as a whole. A value of 16 MiB can take six times as much in JSON."""

_UNIX_TIME_MAX: Final = 10**11
_ETCD: Final = frozenset(("create_revision", "mod_revision"))
_CONSUL: Final = frozenset(("key", "flags", "value"))
_CONSUL_HTTP: Final = frozenset(("Key", "Flags", "Value"))
_INSPECTED: Final = frozenset(("shard", "num", "key", "value", "kind"))
_REDIS_ADVICE: Final = (
    "redis-cli --raw EVAL \"local t={} for _,k in ipairs(redis.call('KEYS','*')) do if redis.call('TYPE',k).ok=="
    "'string' then local ms=redis.call('PTTL',k) "
    "t[#t+1]=cjson.encode({key=k,value=redis.call('GET',k),ttl=ms>0 and ms/1000 or nil}) end end return t\" 0 "
    "| twisted-kv load -"
)
_KEY_OF_LOCK: Final = re.compile(r"(lock|semaphore|election)/\{[^{}]+\}/[0-9a-f]{16}")
"""Such keys always have a lease. Dumps and backups of older versions contain them without saying so."""


class StoredKey(NamedTuple):
    """A key with its value, from a file.

    Attributes:
        ttl: the number of seconds until the key expires, or None if it never does.
        has_lease: whether the key was attached to a lease, as the key of a lock's holder is.
        ttl_from: the Unix time from which ``ttl`` counts: None if it is unknown, and UNSET if the file has none.
    """

    key: str
    value: Value
    ttl: float | None = None
    has_lease: bool = False
    ttl_from: float | UnsetType | None = UNSET


class KeyEntry(NamedTuple):
    """A StoredKey with its line number, or its entry number in an export, starting at 1."""

    number: int
    key: str
    value: Value
    ttl: float | None = None
    has_lease: bool = False
    ttl_from: float | UnsetType | None = UNSET


class _PlainLine(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """The most frequent line of a dump."""

    key: str
    value: str


_PLAIN_LINES: Final = msgspec.json.Decoder(_PlainLine)


class BadEntry(ValueError):
    """An entry is invalid.

    Attributes:
        number: as ``KeyEntry.number``.
    """

    def __init__(self, number: int, complaint: str) -> None:
        super().__init__(complaint)
        self.number = number


class EntryReader:
    """Iterates over the entries of a file.

    Args:
        lines: the file's lines. Reading them may raise a ValueError that says why.
        has_escapes: for a table, as in CsvTable.

    Attributes:
        noun: what ``KeyEntry.number`` counts: "line" or "entry".
        problems: a message for each part of the file that declares itself incomplete. It is available after the last
            entry has been read.
    """

    def __init__(self, lines: Iterable[str | bytes], has_escapes: bool | None = None) -> None:
        self._lines = lines
        self._has_escapes = has_escapes
        self._count = 0
        self.noun = "line"
        self.problems: list[str] = []
        # The first line number and the line count of each note.
        self._notes: dict[str, list[int]] = {}

    @property
    def notes(self) -> list[str]:
        """A sentence for each kind of ambiguous line that has been read so far."""
        return [
            f"line {first}{f' and {count - 1} more' if count > 1 else ''}: {text}"
            for text, (first, count) in self._notes.items()
        ]

    def __iter__(self) -> Iterator[KeyEntry]:
        """Yield the file's entries, or raise BadEntry at an invalid one. The file can be iterated over only once."""
        lines = self._decoded_lines()
        first = next((line for line in lines if line.strip()), None)
        if first is None:
            return
        if first.lstrip()[0] not in "{[":
            yield from self._parse_table(first, lines)
            return
        lines = chain([first], lines)
        if _starts_document(first):
            self.noun = "entry"
            yield from _parse_document(filter(str.strip, map(_unmarked, lines)), self.problems)
        for line in lines:
            try:
                plain = _PLAIN_LINES.decode(line)
            except ValueError, RecursionError:
                if (line := _unmarked(line)).strip():
                    yield _parse_numbered(self._count, line)
            else:
                yield _plain_entry(self._count, plain.key, plain.value)

    def _decoded_lines(self) -> Iterator[str]:
        try:
            for line in self._lines:
                text = line if isinstance(line, str) else line.decode("utf-8", "surrogateescape")
                self._count += 1
                yield text.removeprefix("\ufeff") if self._count == 1 else text
        except ValueError as error:
            raise BadEntry(self._count + 1, str(error)) from None

    def _parse_table(self, first: str, lines: Iterator[str]) -> Iterator[KeyEntry]:
        number = self._count
        table = CsvTable(chain([first], lines), number, self._note, self._has_escapes)
        try:
            if (header := table.find_header()) is None:
                raise BadEntry(number, _unknown_format_text(first))
            for row in table.rows(header):
                if isinstance(row, tuple):
                    yield _plain_entry(table.number, *row)
                else:
                    yield KeyEntry(table.number, *_parse_own_entry(row))
        except BadEntry:
            raise
        except ValueError as error:
            raise BadEntry(table.number, str(error)) from None

    def _note(self, number: int, text: str) -> None:
        self._notes.setdefault(text, [number, 0])[1] += 1


def _plain_entry(number: int, key: str, value: str) -> KeyEntry:
    has_lease = "{" in key and _KEY_OF_LOCK.fullmatch(key) is not None
    return tuple.__new__(KeyEntry, (number, key, value, None, has_lease, UNSET))  # faster


def _unmarked(line: str) -> str:
    """Return a line with a plain newline, and without the byte-order mark that a concatenated file can have."""
    return line.removeprefix("\ufeff").rstrip("\r\n") + "\n"


def _unknown_format_text(line: str) -> str:
    if (byte := first_invalid_byte(line)) is not None:
        return not_utf8_message(byte)
    text = 'neither a JSON line such as {"key": "a key", "value": "a text"}, nor CSV with the header key,value'
    if line[:1] == '"':
        return f"{text}; if it is CSV of redis-cli, which does not tell keys from values: {_REDIS_ADVICE}"
    return text


def read_lines(file: BufferedReader) -> Iterator[str]:
    """Yield the lines of a file or pipe as they arrive. Their encoding is detected.

    Raises:
        ValueError: a line is too long, or the content is not text; the message says why.
    """
    reader = open_lines(file)
    try:
        while line := reader.readline(LINE_BYTES_MAX + 1):
            if len(line) > LINE_BYTES_MAX:
                raise ValueError(_too_long_text(line))
            yield line
    except UnicodeDecodeError as error:
        raise ValueError(f"it is not {error.encoding} ({error.reason}): {SAVE_AS_UTF8}") from None


def read_json(file: BufferedReader) -> Any:
    """Return the content of a JSON file. Its encoding is detected.

    Raises:
        CommandRefused: it is too large, not JSON, or has an object with two equal names; the message says why.
    """
    try:
        text = ""
        for line in read_lines(file):
            if (byte := first_invalid_byte(line)) is not None:
                raise ValueError(not_utf8_message(byte))
            text += line
            if len(text) > LINE_BYTES_MAX:
                raise ValueError(_too_long_text(text))
        if not text.strip("\ufeff \t\r\n"):
            raise ValueError("it is empty")
        return json.loads(text.removeprefix("\ufeff"), object_pairs_hook=_object)
    except ValueError as error:  # also a JSONDecodeError
        raise CommandRefused(f"not a JSON file: {error}") from None
    except RecursionError:
        raise CommandRefused("not a JSON file: its lists and objects are nested too deeply") from None


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    if len(found) < len(pairs):
        twice = next(name for name, count in Counter([name for name, _ in pairs]).items() if count > 1)
        raise ValueError(f"an object has {twice!r} twice")
    return found


def parse_line(line: str | bytes) -> StoredKey:
    """Parse a line that ``dump`` has written.

    Raises:
        ValueError: the line is invalid; the message says why.

    >>> parse_line('{"key": "a", "value_base64": "YQ==", "ttl": 2.5}')
    StoredKey(key='a', value=b'a', ttl=2.5, has_lease=False, ttl_from=UNSET)
    """
    return _parse_own_entry(_parse_json(line if isinstance(line, str) else line.decode("utf-8", "surrogateescape")))


def parse_entry(fields: Any) -> StoredKey:
    """Convert a parsed JSON entry to a StoredKey. The entry can come from ``dump``, ``inspect``, etcd or Consul.

    Raises:
        ValueError: the entry is invalid; the message says why.

    >>> parse_entry({"key": "YQ==", "create_revision": 2, "mod_revision": 2, "version": 1, "value": "Yg=="})[:2]
    ('a', 'b')
    >>> parse_entry({"key": "a", "flags": 0, "value": "Yg=="})[:2]
    ('a', 'b')
    """
    if isinstance(fields, dict):
        if fields.keys() >= _ETCD:
            key = _decode_if_utf8(_decode_base64(fields, "key"))
            if isinstance(key, bytes):
                raise ValueError(f"the key {key!r} is not UTF-8")
            # Some programs write the number as text.
            has_lease = str(fields.get("lease") or 0) != "0"
            return StoredKey(key, _decode_if_utf8(_decode_base64(fields, "value")), None, has_lease)
        if fields.keys() >= _INSPECTED:
            name = "value_base64" if fields["kind"] == "bytes" else "value"
            plain = {"key": fields["key"], name: fields["value"], "ttl": fields.get("ttl")}
            return _parse_own_entry(plain)._replace(has_lease=bool(fields.get("lease")))
        if fields.keys() >= _CONSUL_HTTP:
            fields = {name.lower(): value for name, value in fields.items()}
        if fields.keys() >= _CONSUL and isinstance(fields["key"], str):
            # A lock that is held has the session of its holder.
            return StoredKey(
                fields["key"], _decode_if_utf8(_decode_base64(fields, "value")), None, bool(fields.get("session"))
            )
    return _parse_own_entry(fields)


def _parse_own_entry(fields: Any) -> StoredKey:
    if not isinstance(fields, dict):
        raise ValueError(f'it is {_type_name(fields)}, not an object with "key" and "value"')
    if "key" not in fields:
        raise ValueError(f'no "key"{_names_advice(fields)}')
    for name in ("key", "value", "value_base64"):
        if name in fields and not isinstance(fields[name], str):
            raise ValueError(_not_text_error(name, fields[name]))
    ttl, start = _parse_ttl(fields.get("ttl")), fields.get("ttl_from", UNSET)
    if start not in (UNSET, None) and not (type(start) in (int, float) and 0 <= start < _UNIX_TIME_MAX):
        raise ValueError(f'"ttl_from" is {json.dumps(start)[:40]}, not a Unix time in seconds')
    given = fields.keys() - {"key", "ttl", "ttl_from"}
    if given == {"value"}:
        return StoredKey(fields["key"], fields["value"], ttl, bool(_KEY_OF_LOCK.fullmatch(fields["key"])), start)
    if given == {"value_base64"}:
        return StoredKey(fields["key"], _decode_base64(fields, "value_base64"), ttl, False, start)
    if not given & {"value", "value_base64"}:
        raise ValueError('no "value" and no "value_base64"')
    if given == {"value", "value_base64"}:
        raise ValueError('both "value" and "value_base64"')
    others = ", ".join(sorted(f'"{name}"' for name in given - {"value", "value_base64"}))
    raise ValueError(f'only "key", its value and "ttl" can be stored, not {others}')


def _parse_ttl(ttl: Any) -> float | None:
    if ttl is None:
        return None
    if isinstance(ttl, bool) or not isinstance(ttl, int | float) or not 0 < ttl * 1000 <= TTL_MS_MAX:
        raise ValueError(f'"ttl" is {json.dumps(ttl)[:40]}, not the seconds until the key expires')
    return ttl


def _names_advice(fields: Mapping[str, Any]) -> str:
    """Return advice to append to the error for an object that has no "key" field, or "" if there is none."""
    wanted = ("key", "value", "value_base64")
    misspelled = [name for name in fields if name.strip().lower() in wanted]
    if misspelled:
        return ", but " + ", ".join(f'"{name}", which must be "{name.strip().lower()}"' for name in misspelled)
    if fields and all(isinstance(value, str) for value in fields.values()):
        return (
            "; if the file has only this object, and its names are the keys, "
            "jq -c 'to_entries[]' FILE | twisted-kv load - loads it"
        )
    return ""


def _not_text_error(name: str, value: Any) -> str:
    if value is None:
        return f'"{name}" is null: leave the line out, or write "" for an empty text'
    shown = json.dumps(value, ensure_ascii=False)
    if len(shown) > 40:
        return f'"{name}" is {_type_name(value)}, not text: write it in quotes'
    return f'"{name}" is {_type_name(value)}, not text: write {json.dumps(shown, ensure_ascii=False)} for {shown}'


def _type_name(value: Any) -> str:
    if isinstance(value, bool):
        return "true or false"
    names = {dict: "an object", list: "an array", str: "a text", int: "a number", float: "a number"}
    return names.get(type(value), "null")


def _decode_base64(fields: Mapping[str, Any], name: str) -> bytes:
    """Decode a base64 field. A missing or null field decodes to empty bytes, because exports omit empty values."""
    text = fields.get(name) or ""
    if not isinstance(text, str):
        raise ValueError(f'"{name}" is {_type_name(text)}, not base64')
    try:
        return base64.b64decode(text, validate=True)
    except ValueError as error:  # binascii.Error, or a character beyond ASCII
        complaint = error if isinstance(error, binascii.Error) else "not base64"
        raise ValueError(f'"{name}": {complaint}') from None


def _decode_if_utf8(raw: bytes) -> Value:
    try:
        return raw.decode()
    except UnicodeDecodeError:
        return raw


# ── JSON that is read as a whole ───────────────────────────────────────────────────────────────────


def _starts_document(line: str) -> bool:
    """Return whether a first line is an array, an export of etcd, or JSON that continues on the next line."""
    text = line.strip()
    try:
        value = json.loads(text)
    except json.JSONDecodeError as error:
        return text[0] in "[{" and error.pos == len(text)
    except ValueError, RecursionError:
        return False
    return isinstance(value, list) or _is_etcd_export(value)


def _is_etcd_export(value: Any) -> bool:
    return isinstance(value, dict) and "key" not in value and "header" in value


def _parse_document(following: Iterable[str], problems: list[str]) -> Iterator[KeyEntry]:
    """Yield the entries of all JSON values in these lines, and add incomplete exports to ``problems``."""
    lines, size = [], 0
    for text in following:
        lines.append(text)
        size += len(text)
        if size > LINE_BYTES_MAX:
            raise BadEntry(1, _too_long_text("".join(lines)))
    text = "".join(lines).lstrip()
    byte = first_invalid_byte(text)
    if byte is not None:
        raise BadEntry(1, not_utf8_message(byte))
    number, position, decoder = 0, 0, json.JSONDecoder()
    exports: list[Mapping[str, Any]] = []
    while position < len(text):
        try:
            value, position = decoder.raw_decode(text, position)
        except (ValueError, RecursionError) as error:
            raise BadEntry(number + 1, _json_error_text(text, error)) from None
        while position < len(text) and text[position].isspace():
            position += 1
        if _is_etcd_export(value):
            exports.append(value)
        for fields in (
            value if isinstance(value, list) else (value.get("kvs") or ()) if _is_etcd_export(value) else (value,)
        ):
            number += 1
            try:
                entry = KeyEntry(number, *parse_entry(fields))
            except ValueError as error:
                raise BadEntry(number, str(error)) from None
            yield entry
    problems += _gaps_in(exports)


def _gaps_in(exports: list[Mapping[str, Any]]) -> Iterator[str]:
    """Yield a message for each etcd export that lacks keys, unless the next export continues it.

    An export's ``count`` field includes the keys beyond the requested limit. Some programs write it as a string.
    """
    counts = [int(text) if (text := str(export.get("count"))).isdecimal() else 0 for export in exports]
    for export, count, next_count in zip(exports, counts, [*counts[1:], 0], strict=False):
        present = len(export.get("kvs") or ())
        if (export.get("more") or count > present) and not 0 < next_count == count - present:
            yield (
                f"the export of etcd is incomplete: it has {present} of {count if count > present else 'more'} keys; "
                "export them again without --limit and --count-only"
            )


# ── JSON lines ─────────────────────────────────────────────────────────────────────────────────────


def _parse_numbered(number: int, line: str) -> KeyEntry:
    try:
        return KeyEntry(number, *parse_entry(_parse_json(line)))
    except ValueError as error:
        raise BadEntry(number, str(error)) from None


def _parse_json(line: str) -> Any:
    byte = first_invalid_byte(line)
    if byte is not None:
        raise ValueError(not_utf8_message(byte))
    try:
        return json.loads(line)
    except (ValueError, RecursionError) as error:
        raise ValueError(_json_error_text(line.strip(), error)) from None


def _json_error_text(text: str, error: ValueError | RecursionError) -> str:
    if isinstance(error, RecursionError):
        return "not JSON (nested too deeply)"
    if text[:1] not in ("{", "["):
        return 'not JSON; a line is {"key": "a key", "value": "a text"}'
    if isinstance(error, json.JSONDecodeError):
        line = f"line {error.lineno}, " if "\n" in text else ""
        return f"not JSON ({error.msg} at {line}character {error.colno})"
    return f"not JSON ({error})"


def _too_long_text(text: str) -> str:
    jq_filter = ".kvs[]" if '"header"' in text[:KIB] else ".[]"
    return (
        f"more than {LINE_BYTES_MAX} bytes that have to be read as a whole: write one entry per line, with "
        f"jq -c '{jq_filter}' FILE | twisted-kv load -"
    )
