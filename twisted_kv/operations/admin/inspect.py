"""``twisted-kv inspect``: describes a replica's directory, and verifies it with ``--check``.

The replica may be running. Files are opened read-only, and a running replica's files are read for a limited time only.
Every problem is reported as a line in the report, never as a traceback.
"""

import base64
import math
import sqlite3
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache
from pathlib import Path
from typing import Any, Final

import msgspec

from twisted_kv._version import __version__
from twisted_kv.common.codec import Codec, Malformed
from twisted_kv.consensus.types import Entry, Position
from twisted_kv.errors import CommandRefused, StartRefused
from twisted_kv.operations.admin.key_pages import to_seconds
from twisted_kv.state_machine.batch_commands import CommitBatch, ExchangeBatch
from twisted_kv.state_machine.bulk_writes import BULK_WRITES
from twisted_kv.state_machine.commands import GROUP_COMMANDS, AdoptUsers, Write
from twisted_kv.state_machine.commit_commands import CommitStep, CommitSteps
from twisted_kv.state_machine.configuration import Configuration
from twisted_kv.state_machine.controller.config_controller import CLUSTER_SPACE, CONFIGURATION_SPACE
from twisted_kv.state_machine.controller_commands import CONTROLLER_COMMANDS
from twisted_kv.state_machine.group.group_state import AppliedConfiguration
from twisted_kv.state_machine.keys.expiry import EXPIRY_SPACE, ExpiryTable
from twisted_kv.state_machine.keys.jobs import JOB_CHANGES
from twisted_kv.state_machine.keys.key_table import KEY_SPACE
from twisted_kv.state_machine.keys.leases import CHANGE_LEASE, LEASE_CHANGES
from twisted_kv.state_machine.keys.records import numbers_of, value_in
from twisted_kv.state_machine.operations import (
    CHANGE_JOB,
    EDIT,
    OPERATION_NAMES,
    TRANSACT_CROSS_SHARD,
    WRITE_BULK,
    size_of,
)
from twisted_kv.state_machine.replay.old_commands import OLD_MARK, decode_old, unmarked
from twisted_kv.state_machine.rows import MACHINE_SHARD, Row, RowKey
from twisted_kv.state_machine.sessions import COUNTER_ROW, describe_row
from twisted_kv.state_machine.shards.migration import COPY_ROWS
from twisted_kv.state_machine.shards.shard import SESSION_SPACE
from twisted_kv.state_machine.shards.shard_table import COPY_SPACE
from twisted_kv.state_machine.transactions import TRANSACT, TRANSACTIONS
from twisted_kv.storage.data_store import make_reader
from twisted_kv.storage.directory import disagreement
from twisted_kv.storage.log_store import LogReader
from twisted_kv.storage.path_checks import exists
from twisted_kv.storage.position import read_state
from twisted_kv.storage.read_only import (
    TookTooLong,
    check_data,
    check_log,
    file_sizes,
    open_read_only,
    process_with_lock,
    read_format,
)
from twisted_kv.storage.schema import DATA, LOG, Kind
from twisted_kv.storage.sql_views import COMMAND_NAMES
from twisted_kv.storage.sqlite_file import check_wal

READ_SECONDS_MAX: Final = 10.0
CHECK_SECONDS_MAX: Final = 120.0
"""Limit for one transaction on a running replica, whose write-ahead log grows meanwhile."""

_ENTRIES: Codec[Entry] = Codec(Entry)
_VERB_NAMES: Final = {verb: name.replace("_", "") for verb, name in OPERATION_NAMES.items()} | {
    TRANSACT: "transact",
    TRANSACT_CROSS_SHARD: "transactspanning",
    CHANGE_LEASE: "lease",
    CHANGE_JOB: "job",
    WRITE_BULK: "bulk",
    EDIT: "edit",
}
_FIELD_NAMES: Final = {"caught_up": "level", "destination": "taker"}
"""Fields of commands that have a different name in the JSON output."""
Report = dict[str, Any]


def find_replicas(directory: Path) -> list[Path]:
    """Return the replica directories at or directly below this one (a kv-node has two).

    Raises:
        CommandRefused: there is none.
    """
    candidates = (directory, directory / "controller", directory / "group")
    found = [each for each in candidates if any(exists(each / kind.file) for kind in (LOG, DATA))]
    if not found:
        raise CommandRefused(
            f"{directory} is not a replica directory: it contains neither {LOG.file} nor {DATA.file}; name the "
            "server's --data directory or, on a host, a subdirectory such as group-1-2"
        )
    return found


def inspect_replica(directory: Path, check: bool = False) -> Report:
    """Return the contents of a replica directory as plain values; ``problems`` lists what could not be read.

    Args:
        check: read and verify all data.
    """
    process = process_with_lock(str(directory))
    report: Report = {
        "directory": str(directory),
        "program": {"twisted-kv": __version__, "sqlite": sqlite3.sqlite_version},
        "process": process,
        "files": file_sizes(str(directory)),
        "formats": {},
        "problems": [],
    }
    reader = _ReplicaReader(directory, process is not None, report)
    # The log is read first: the data can only advance meanwhile, so they never seem to be behind the log.
    reader.read(LOG, READ_SECONDS_MAX, _read_log)
    reader.read(DATA, READ_SECONDS_MAX, _read_data)
    reader.read(LOG, READ_SECONDS_MAX, _read_hard_state)
    _compare_files(report)
    if check:
        report["checked"] = {}
        reader.read(LOG, CHECK_SECONDS_MAX, _check_log)
        reader.read(DATA, CHECK_SECONDS_MAX, _check_data)
    return report


class _ReplicaReader:
    """Reads the files of a replica, and adds errors to the report."""

    def __init__(self, directory: Path, live: bool, report: Report) -> None:
        self._directory = directory
        self._is_running = live
        self._report = report

    def read(
        self, kind: Kind, seconds_max: float, read_part: Callable[[sqlite3.Connection, str, Report], None]
    ) -> None:
        """Call ``read_part`` with a connection to one file."""
        path = str(self._directory / kind.file)
        limit = seconds_max if self._is_running else math.inf
        try:
            if not self._is_running and read_part in (_check_log, _check_data):
                check_wal(path)
            with open_read_only(path, self._is_running, time.monotonic, limit) as connection:
                read_part(connection, path, self._report)
        except StartRefused as refused:
            self._add_problem(str(refused))
        except TookTooLong:
            self._add_problem(f"{path} was not read to the end within {limit:g} s: inspect a copy of a stopped replica")
        except (sqlite3.Error, OSError, ValueError, TypeError) as error:
            # ValueError and TypeError: a damaged field that should be text or JSON.
            self._add_problem(f"{path} cannot be read ({error}); --check shows more")

    def _add_problem(self, problem: str) -> None:
        line = " ".join(problem.split())
        if line not in self._report["problems"]:
            self._report["problems"].append(line)


def _read_log(connection: sqlite3.Connection, path: str, report: Report) -> None:
    report["formats"]["log"] = read_format(connection, LOG, path)
    log = LogReader(connection, path)
    report["identity"] = dict(log.identity())
    boundary = log.boundary()
    report["boundary"] = {"idx": boundary.index, "term": boundary.term}
    report["log"] = _first(
        connection,
        "SELECT count(*) AS entries, min(idx) AS first, max(idx) AS last, coalesce(sum(length(entry)), 0) AS bytes "
        f"FROM entries WHERE idx > {boundary.index}",
    )
    _read_hard_state(connection, path, report)


def _read_hard_state(connection: sqlite3.Connection, path: str, report: Report) -> None:
    state = LogReader(connection, path).hard_state()
    report["hard_state"] = {"term": state.term, "vote": state.vote}


def _read_data(connection: sqlite3.Connection, path: str, report: Report) -> None:
    report["formats"]["data"] = read_format(connection, DATA, path)
    position = read_state(connection, path).position
    report["position"] = {"idx": position.index, "term": position.term}
    report |= describe_state(connection, path)


def _compare_files(report: Report) -> None:
    """Add a problem to the report if the log and the data do not belong together, as a starting server would find."""
    if report.get("position") and report.get("boundary") and report.get("hard_state"):
        position, boundary = report["position"], Position(report["boundary"]["idx"], report["boundary"]["term"])
        complaint = disagreement(position["idx"], position["term"], boundary, report["hard_state"]["term"])
        if complaint:
            report["problems"].append(f"{LOG.file} and {DATA.file} do not belong together ({complaint})")


def _check_log(connection: sqlite3.Connection, path: str, report: Report) -> None:
    report["checked"]["entries"] = check_log(connection, path).row_count


def _check_data(connection: sqlite3.Connection, path: str, report: Report) -> None:
    report["checked"]["rows"] = check_data(connection, path).row_count


def _all(connection: sqlite3.Connection, sql: str) -> list[dict[str, Any]]:
    found = connection.execute(sql)
    names = [column[0] for column in found.description]
    return [dict(zip(names, row, strict=True)) for row in found]


def _first(connection: sqlite3.Connection, sql: str) -> dict[str, Any] | None:
    return next(iter(_all(connection, sql)), None)


# ── rows ───────────────────────────────────────────────────────────────────────────────────────────


def read_table(directory: Path, table: str, with_values: bool = False) -> Iterator[dict[str, Any]]:
    """Yield the rows of a table or view of either file. Bytes are in base64, entries and sessions are decoded.

    Args:
        with_values: whether entries contain the values that were written.
    Raises:
        CommandRefused: there is no such table, or it cannot be read.
    """
    names: list[str] = []
    live = process_with_lock(str(directory)) is not None
    limit = READ_SECONDS_MAX if live else math.inf
    for kind in (LOG, DATA):
        path = str(directory / kind.file)
        try:
            with open_read_only(path, live, time.monotonic, limit) as connection:
                found = connection.execute("SELECT name FROM sqlite_schema WHERE type IN ('table', 'view')")
                here = [name for (name,) in found]
                names += here
                if table in here:
                    # A slow reader of the output must not keep a transaction on a running replica open.
                    contents = _table_rows(connection, path, table, with_values)
                    yield from list(contents) if live else contents
                    return
        except StartRefused as refused:
            raise CommandRefused(str(refused)) from None
        except TookTooLong:
            raise CommandRefused(f"{path} was not read to the end within {limit:g} s: inspect a copy") from None
        except (sqlite3.Error, ValueError, TypeError) as error:
            raise CommandRefused(f"{path} cannot be read ({error})") from None
    raise CommandRefused(f"there is no table {table}; the tables are {', '.join(sorted(set(names)))}")


def _table_rows(connection: sqlite3.Connection, path: str, table: str, with_values: bool) -> Iterator[dict[str, Any]]:
    if table == "entries":
        for (sealed,) in connection.execute("SELECT entry FROM entries ORDER BY idx"):
            yield decode_entry(sealed, with_values)
    elif table in DESCRIPTIONS:
        for described in describe_rows(connection, path, table):
            yield {name: json_safe(value) for name, value in described.items()}
    else:
        found = connection.execute(f'SELECT * FROM "{table}"')
        names = [column[0] for column in found.description]
        for row in found:
            yield {name: json_safe(value) for name, value in zip(names, row, strict=True)}


def decode_entry(encoded: bytes, with_values: bool = False) -> dict[str, Any]:
    """Decode a log entry and its commands.

    The operations of a write include their values if ``with_values`` is true, and otherwise only the values' sizes.

    Raises:
        Malformed: it is not an entry.
    """
    entry = _ENTRIES.decode(encoded)
    commands = [decode_command(each, with_values) for each in entry.commands]
    return {"idx": entry.index, "term": entry.term, "commands": commands}


def decode_command(encoded: bytes, with_values: bool = False) -> dict[str, Any]:
    """Decode a command of the controllers or of a group."""
    try:
        command: Any = decode_old(encoded) if encoded.startswith(OLD_MARK) else GROUP_COMMANDS.decode(encoded)
    except Malformed:
        command = CONTROLLER_COMMANDS.decode(unmarked(encoded))
    kind = COMMAND_NAMES[command.__struct_config__.tag]
    if isinstance(command, Write):
        return {"kind": kind, "operations": [_operation(each, with_values) for each in command.operations]}
    if isinstance(command, CommitSteps):
        return {"kind": kind, "steps": [_commit_step(each, with_values) for each in command.steps]}
    if isinstance(command, ExchangeBatch | CommitBatch):
        return {"kind": kind, **_batch_fields(command, with_values)}
    fields = {_FIELD_NAMES.get(name, name): value for name, value in msgspec.structs.asdict(command).items()}
    if isinstance(command, AdoptUsers):
        fields["users"] = msgspec.json.decode(command.users.to_json())
    if "runs" in fields:
        fields["rows"] = len(fields.get("rows", ())) + sum(run.row_count for run in fields.pop("runs"))
    return {"kind": kind, **msgspec.to_builtins(fields)}


def _operation(operation: Any, with_values: bool) -> dict[str, Any]:
    fields = msgspec.structs.asdict(operation)
    value = fields.pop("value")
    if with_values:
        codecs: dict[str, Codec[Any]] = {
            TRANSACT: TRANSACTIONS,
            TRANSACT_CROSS_SHARD: TRANSACTIONS,
            CHANGE_LEASE: LEASE_CHANGES,
            CHANGE_JOB: JOB_CHANGES,
            WRITE_BULK: BULK_WRITES,
        }
        codec = codecs.get(operation.verb)
        decoded = value if codec is None else codec.decode(value)
        return {**fields, "verb": _VERB_NAMES[operation.verb], "value": msgspec.to_builtins(decoded)}
    size = len(value.encode() if isinstance(value, str) else value or b"")
    return {**fields, "verb": _VERB_NAMES[operation.verb], "value_bytes": size}


def _commit_step(step: CommitStep, with_values: bool) -> dict[str, Any]:
    fields: dict[str, Any] = {"step": type(step).__name__.lower(), **msgspec.structs.asdict(step)}
    if "votes" in fields and not with_values:
        fields["tokens"] = [token for vote in fields.pop("votes") for token in vote.tokens]
    for name in () if with_values else fields.keys() & {"part", "result"}:
        fields[f"{name}_bytes"] = len(fields.pop(name))
    return dict(msgspec.to_builtins(fields))


def _batch_fields(command: ExchangeBatch | CommitBatch, with_values: bool) -> dict[str, Any]:
    fields = dict(msgspec.structs.asdict(command))
    if isinstance(command, CommitBatch):
        fields["candidates"] = [
            {**msgspec.structs.asdict(each), "operation": _operation(each.operation, with_values)}
            for each in command.candidates
        ]
        if not with_values:
            fields["groups"] = [{"tokens": each.tokens, "votes": [*each.votes]} for each in command.groups]
    else:
        fields = {name: fields[name] for name in ("finishes", "batch", "parts")}
        if not with_values:
            fields["parts"] = [
                {"position": part.position, "keys": [each.key for each in part.transaction.outer_parts]}
                for part in command.parts
            ]
    return dict(msgspec.to_builtins(fields, str_keys=True))


def json_safe(value: Any) -> Any:
    """Return a value in a form that JSON can represent, by encoding bytes as base64."""
    return base64.b64encode(value).decode() if isinstance(value, bytes) else value


EndsOfCopy = Callable[[int, int], ExpiryTable]
"""Returns the expiry table of a shard copy, given its shard and num."""


# ── the rows of the data file, each of which is checked ────────────────────────────────────────────


def describe_state(connection: sqlite3.Connection, path: str) -> Report:
    """Summarize a data file.

    The result has the number of ``rows`` of each kind, the number of ``sessions``, the phase and size of each stored
    shard (``copies``), and the newest ``configuration``.
    """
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
"""Maps a table or view to a function that describes a row in ways that SQL cannot, or returns None to skip it."""


def describe_rows(connection: sqlite3.Connection, path: str, table: str) -> Iterator[Report]:
    """Yield the decoded rows of one of the tables or views in DESCRIPTIONS."""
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
