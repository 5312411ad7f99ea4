"""The contents of a data file, as ``inspect`` describes them, in both formats."""

import json
from contextlib import closing

import pytest

from tests.support.example_directories import CLUSTER, SERVERS, SHARDS, make_controller_directory
from tests.support.row_helpers import write_rows
from twisted_kv.operations.admin.import_formats import EntryReader
from twisted_kv.operations.admin.inspect import describe_rows, describe_state, json_safe
from twisted_kv.state_machine.rows import Row
from twisted_kv.storage.data_store import DataStore
from twisted_kv.storage.schema import DATA, empty_file
from twisted_kv.storage.sqlite_file import open_reader

LARGE = "x" * 600_000
STATE = '{"num":3,"state":{"phase":"serving"}}'
ROWS = [
    Row(2, 1, "copy", "", STATE),
    Row(2, 1, "key", "a\0b", "2 2 1\ntext\0"),
    Row(2, 1, "key", "large", f"2 2 1\n{LARGE}"),
    Row(2, 1, "key", "é", b"2 2 1\n\xff"),
    Row(2, 1, "session", "counter", b"\x01"),
]


def write_empty(directory):
    path = directory / DATA.file
    path.write_bytes(empty_file(DATA))
    return path


@pytest.fixture
def file(tmp_path):
    path = write_empty(tmp_path)
    store = DataStore(str(path), "OFF")
    checkpoint = store.checkpoint()
    write_rows(checkpoint, ROWS)
    checkpoint.commit(1, 1)
    store.close()
    with closing(open_reader(str(path))) as connection:
        yield connection, str(path)


def test_the_description_of_a_copy(file):
    described = describe_state(*file)
    assert described["rows"] == {"copy": 1, "key": 3, "session": 1}
    size = 3 + 5 + 5 + len(LARGE) + 2 + 1
    assert described["copies"] == [{"shard": 2, "num": 1, "phase": "serving", "keys": 3, "bytes": size, "sessions": 0}]


def test_values_are_exact(file):
    """An SQL view would end text at a NUL."""
    keys = list(describe_rows(*file, "keys"))
    assert [(row["key"], row["value"], row["kind"], row["bytes"]) for row in keys] == [
        ("a\0b", "text\0", "text", 5),
        ("large", LARGE, "text", len(LARGE)),
        ("é", b"\xff", "bytes", 1),
    ]
    assert len(list(describe_rows(*file, "rows"))) == len(ROWS)


def test_keys_with_their_ends_can_be_loaded(tmp_path):
    """What ``inspect DIR keys`` prints is the input of ``load``, which leaves out keys with a lease."""
    store = DataStore(str(write_empty(tmp_path)), "OFF")
    checkpoint = store.checkpoint()
    rows = [
        Row(2, 1, "copy", "", STATE),
        *(Row(2, 1, "key", name, f"5 5 1\n{name}") for name in ("counter", "lock", "setting")),
        Row(2, 1, "key", "raw", b"5 5 1\n\xff"),
        Row(2, 1, "expiry", "", '{"now":1000,"group":1000}'),
        Row(2, 1, "expiry", "counter", '{"ttl_ms":5000,"deadline":3500}'),
        Row(2, 1, "expiry", "lock", '{"ttl_ms":0,"lease":17}'),
        Row(3, 1, "copy", "", STATE),
        Row(3, 1, "key", "counter", "5 5 1\nof another shard"),
    ]
    write_rows(checkpoint, sorted(rows, key=lambda row: row.key))
    checkpoint.commit(1, 1)
    store.close()
    with closing(open_reader(str(tmp_path / DATA.file))) as connection:
        described = [*describe_rows(connection, "", "keys")]
    printed = [json.dumps({name: json_safe(value) for name, value in row.items()}) for row in described]
    assert [tuple(entry[1:5]) for entry in EntryReader(printed)] == [
        ("counter", "counter", 2.5, False),
        ("lock", "lock", None, True),
        ("raw", b"\xff", None, False),
        ("setting", "setting", None, False),
        ("counter", "of another shard", None, False),
    ]


def test_the_newest_configuration_of_a_controller(tmp_path):
    make_controller_directory(tmp_path)
    path = str(tmp_path / DATA.file)
    with closing(open_reader(path)) as connection:
        described = describe_state(connection, path)
    assert described["cluster"] == CLUSTER
    assert described["configuration"] == {"number": 1, "groups": {"100": [*SERVERS]}, "shards": [100] * SHARDS}
