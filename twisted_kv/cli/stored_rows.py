"""Describes the rows of a data file for ``twisted-kv inspect``. Checks each row."""

from __future__ import annotations

import sqlite3
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache
from typing import Any, Final

import msgspec

from twisted_kv.cli.import_export import to_seconds
from twisted_kv.state_machine.configuration import Configuration
from twisted_kv.state_machine.controller.config_controller import CLUSTER_SPACE, CONFIGURATION_SPACE
from twisted_kv.state_machine.group.group_state import AppliedConfiguration
from twisted_kv.state_machine.keys.expiry import EXPIRY_SPACE, ExpiryTable
from twisted_kv.state_machine.keys.key_table import KEY_SPACE
from twisted_kv.state_machine.keys.records import numbers_of, value_in
from twisted_kv.state_machine.operations import size_of
from twisted_kv.state_machine.rows import MACHINE_SHARD, Row, RowKey
from twisted_kv.state_machine.sessions import COUNTER_ROW, describe_row
from twisted_kv.state_machine.shards.migration import COPY_ROWS
from twisted_kv.state_machine.shards.shard import SESSION_SPACE
from twisted_kv.state_machine.shards.shard_table import COPY_SPACE
from twisted_kv.storage.data_store import make_reader

Report = dict[str, Any]
EndsOfCopy = Callable[[int, int], ExpiryTable]
"""Returns when which keys of a copy expire, by its shard and num."""


def describe_state(connection: sqlite3.Connection, path: str) -> Report:
    """Return the number of ``rows`` of each space, ``sessions``, shard ``copies``, and the newest ``configuration``."""
    rows: Counter[str] = Counter()
    copies: defaultdict[tuple[int, int], Counter[str]] = defaultdict(Counter)
    phases: dict[tuple[int, int], str] = {}
    newest: Report = {}
    for shard, num, space, values in make_reader(connection, path).ordered(None):
        rows[space] += len(values)
        copy = copies[shard, num]
        if space == KEY_SPACE:
            copy["keys"] += len(values)
            copy["bytes"] += sum(size_of(name) + size_of(value_in(record or "")) for name, record in values.items())
        elif space == SESSION_SPACE:
            copy["sessions"] += sum(name != COUNTER_ROW and "." not in name for name in values)
        elif space == COPY_SPACE:
            phases[shard, num] = str(type(COPY_ROWS.decode(values[""] or "").state).__struct_config__.tag)
        elif space == CONFIGURATION_SPACE:
            newest |= _describe_configuration([*values.values()][-1] or "")
        elif space == CLUSTER_SPACE:
            newest["cluster"] = next(iter(values.values()))
    sizes = [
        {"shard": shard, "num": num, "phase": phases.get((shard, num))}
        | {name: copy[name] for name in ("keys", "bytes", "sessions")}
        for (shard, num), copy in copies.items()
        if shard != MACHINE_SHARD
    ]
    sessions = sum(copy["sessions"] for copy in copies.values())
    return {"rows": dict(sorted(rows.items())), **newest, "copies": sizes, "sessions": sessions}


def _describe_configuration(text: str | bytes) -> Report:
    """Describe the newest configuration. A group stores it with the id of its cluster."""
    in_group = text[:1] in ("{", b"{")
    stored = msgspec.json.decode(text, type=AppliedConfiguration if in_group else Configuration)
    configuration = stored.configuration if isinstance(stored, AppliedConfiguration) else stored
    groups = {str(gid): list(endpoints) for gid, endpoints in configuration.groups.items()}
    described: Report = {
        "configuration": {"number": configuration.num, "groups": groups, "shards": list(configuration.shards)}
    }
    return described | ({"cluster": stored.cluster} if isinstance(stored, AppliedConfiguration) else {})


def _describe_value(row: Row) -> Report:
    assert row.value is not None, "deleted rows are left out"
    kind = "bytes" if isinstance(row.value, bytes) else "text"
    return {"value": row.value, "kind": kind, "bytes": size_of(row.value)}


def _describe_any(row: Row, _: EndsOfCopy) -> Report | None:
    return {"shard": row.shard, "num": row.num, "space": row.space, "name": row.name, **_describe_value(row)}


def _describe_key(row: Row, ends_of: EndsOfCopy) -> Report | None:
    if row.value is None or row.space != KEY_SPACE:
        return None
    place = {"shard": row.shard, "num": row.num, "key": row.name}
    revision, created, version = numbers_of(row.value)
    plain = Row(row.shard, row.num, row.space, row.name, value_in(row.value))
    ends = ends_of(row.shard, row.num)
    end = {"ttl": to_seconds(ends.remaining_ms(row.name)), "lease": ends.lease_of(row.name)}
    return place | _describe_value(plain) | {"revision": revision, "created": created, "version": version} | end


def _describe_session(row: Row, _: EndsOfCopy) -> Report | None:
    if row.space != SESSION_SPACE or row.value is None:
        return None
    return {"shard": row.shard, "num": row.num, **describe_row(row.name, row.value)}


DESCRIPTIONS: Final[Mapping[str, Callable[[Row, EndsOfCopy], Report | None]]] = {
    "rows": _describe_any,
    "keys": _describe_key,
    "sessions": _describe_session,
}
"""Table or view → describes a row as SQL cannot, or returns None."""


def describe_rows(connection: sqlite3.Connection, path: str, table: str) -> Iterator[Report]:
    """Yield the rows of a table of DESCRIPTIONS."""
    reader = make_reader(connection, path)

    @lru_cache(maxsize=1)
    def ends_of(shard: int, num: int) -> ExpiryTable:
        ends = ExpiryTable()
        # The first row has the name "", so the search begins before their space.
        for batch in reader.ordered(RowKey(shard, num, EXPIRY_SPACE[:-1], "")):
            if batch[:3] != (shard, num, EXPIRY_SPACE):
                break
            ends.load(batch.values)
        return ends

    for batch in reader.ordered(None):
        for row in batch.rows():
            if (described := DESCRIPTIONS[table](row, ends_of)) is not None:
                yield described
