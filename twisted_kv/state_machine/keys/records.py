"""Records: the stored form of keys, a line of numbers and then the value.

The numbers are the revision of the last change, the revision of the creation, and the number of changes since then.
They are stored as a prefix of the value because a separate object for each key would need several times as much memory.

A record with non-ASCII text is created in a more compact, *packed* form (state_machine/packed_records). Most
functions here accept both forms.

>>> record = next_record(None, "a", 17)
>>> record
'17 17 1\\na'
>>> next_record(record, b"b", 20)
b'20 17 2\\nb'
>>> value_in(next_record(record, "é", 21))
'é'
"""

from collections.abc import Iterable, Sequence
from operator import sub
from typing import Any, Final

from twisted_kv.common.entry import Entry
from twisted_kv.state_machine.operations import size_of
from twisted_kv.state_machine.packed_records import pack
from twisted_kv.state_machine.rows import Value

FIRST_REVISION: Final = 1
"""The revision of a new shard."""
_TAB: Final = ord("\t")


def next_record(old: Value | None, value: Value, revision: int) -> Value:
    """Return the record after a change; ``old`` is the record before it, None if there is no such key."""
    if isinstance(value, str) and value.isascii():  # most puts
        if old is None:
            return f"{revision} {revision} 1\n{value}"
        if isinstance(old, str):
            numbers = old[: old.find("\n")].split(" ")
            return f"{revision} {numbers[1]} {int(numbers[2]) + 1}\n{value}"
    if old is None:
        return make_record(value, revision, revision, 1)
    _, created, version = numbers_of(old)
    return make_record(value, revision, created, version + 1)


def first_records(values: dict[str, Any], revision: int) -> tuple[dict[str, Value], int]:
    """Return the records of new keys with consecutive revisions, and the total length of their lines of numbers.

    >>> first_records({"a": "x", "b": b"y"}, 9)
    ({'a': '9 9 1\\nx', 'b': b'10 10 1\\ny'}, 14)
    """
    numbers = [*map(str, range(revision, revision + len(values)))]
    records: dict[str, Value] = {
        key: f"{number} {number} 1\n{value}"
        if type(value) is str and value.isascii()
        else make_record(value, int(number), int(number), 1)
        for (key, value), number in zip(values.items(), numbers, strict=True)
    }
    return records, 2 * sum(map(len, numbers)) + len("  1\n") * len(numbers)


def make_record(value: Value, revision: int, created: int, version: int) -> Value:
    """Return a record with this value, last revision, creation revision and version."""
    line = f"{revision} {created} {version}\n"
    record: Value = pack(line + value) if isinstance(value, str) else line.encode() + value
    return record


def value_in(record: Value) -> Value:
    """Return the value of a record."""
    if isinstance(record, str):
        return record.partition("\n")[2]
    line, _, value = record.partition(b"\n")
    return value.decode() if _TAB in line else value


def line_length(record: Value) -> int:
    """Return the length of a record's line of numbers, including the newline. The line is ASCII."""
    return (record.find("\n") if isinstance(record, str) else record.index(b"\n")) + 1


def value_size(record: Value) -> int:
    """Return the size of the value of a record in bytes."""
    if type(record) is str and record.isascii():
        return len(record) - record.find("\n") - 1
    return size_of(record) - line_length(record)


def value_sizes(records: Sequence[Any]) -> Iterable[int]:
    """Return the value sizes of packed records, faster than one by one."""
    # A separate loop in C lets the CPU fetch many records from memory at the same time.
    lengths = [*map(len, records)]
    return map(
        sub, lengths, [record.find("\n" if type(record) is str else b"\n") + 1 for record in records], strict=False
    )


def numbers_of(record: Value) -> tuple[int, int, int]:
    """Return a record's last revision, creation revision and version."""
    line = record[: line_length(record)]
    revision, created, version = line.split(" ") if isinstance(line, str) else line.split()
    return int(revision), int(created), int(version)


def revision_in(record: Value) -> int:
    """Return a record's last revision."""
    return int(record[:20].split(None, 1)[0])


def entry_of(key: str, record: Value, ttl_ms: int | None = None, lease: int = 0) -> Entry:
    """Return the Entry for a key and its record. ``ttl_ms`` is the time until the key expires."""
    return Entry(key, value_in(record), *numbers_of(record), None if ttl_ms is None else ttl_ms / 1000, lease)
