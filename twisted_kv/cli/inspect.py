"""``twisted-kv inspect``: shows the directory of a replica, also of a running one, and verifies it with ``--check``.

Files are opened read-only, and those of a running replica are read for a limited time. Every problem is a line of the
report, never a traceback.
"""

from __future__ import annotations

import base64
import math
import sqlite3
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import click
import msgspec

from twisted_kv._version import __version__
from twisted_kv.cli import render
from twisted_kv.cli.command_runner import CommandRefused, Status, exiting_when_interrupted
from twisted_kv.cli.options import PathParameter, with_reactor
from twisted_kv.cli.stored_rows import DESCRIPTIONS, describe_rows, describe_state
from twisted_kv.codec import Codec, Malformed
from twisted_kv.consensus.types import Entry, Position
from twisted_kv.errors import StartRefused
from twisted_kv.state_machine.commands import GROUP_COMMANDS, Write
from twisted_kv.state_machine.controller_commands import CONTROLLER_COMMANDS
from twisted_kv.state_machine.group.old_commands import OLD_MARK, decode_old, unmarked
from twisted_kv.state_machine.keys.leases import CHANGE_LEASE, LEASE_CHANGES
from twisted_kv.state_machine.operations import OPERATION_NAMES
from twisted_kv.state_machine.transactions import TRANSACT, TRANSACTIONS
from twisted_kv.storage.directory import disagreement
from twisted_kv.storage.log_store import LogReader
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
from twisted_kv.storage.sql_views import _COMMANDS
from twisted_kv.storage.sqlite_file import check_wal

READ_SECONDS_MAX: Final = 10.0
CHECK_SECONDS_MAX: Final = 120.0
"""Limit for one transaction on a running replica, whose write-ahead log grows meanwhile."""

_ENTRIES: Codec[Entry] = Codec(Entry)
_VERB_NAMES: Final = {verb: name.replace("_", "") for verb, name in OPERATION_NAMES.items()} | {
    TRANSACT: "transact",
    CHANGE_LEASE: "lease",
}
Report = dict[str, Any]


def find_replicas(directory: Path) -> list[Path]:
    """Return the replica directories at or directly below this one (a kv-node has two).

    Raises:
        CommandRefused: there is none.
    """
    candidates = (directory, directory / "controller", directory / "group")
    found = [each for each in candidates if any((each / kind.file).exists() for kind in (LOG, DATA))]
    if not found:
        raise CommandRefused(f"{directory} is not a replica directory: it contains neither {LOG.file} nor {DATA.file}")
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
    """Add a problem if the two files do not belong together, by the same rule as at a start."""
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
    """Decode an entry of the log with its commands. Writes contain their operations, with the values or their sizes.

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
    kind = _COMMANDS[command.__struct_config__.tag]
    if isinstance(command, Write):
        return {"kind": kind, "operations": [_operation(each, with_values) for each in command.operations]}
    fields = msgspec.structs.asdict(command)
    if "runs" in fields:
        fields["rows"] = len(fields.get("rows", ())) + sum(run.row_count for run in fields.pop("runs"))
    return {"kind": kind, **msgspec.to_builtins(fields)}


def _operation(operation: Any, with_values: bool) -> dict[str, Any]:
    fields = msgspec.structs.asdict(operation)
    value = fields.pop("value")
    if with_values:
        codecs: dict[str, Codec[Any]] = {TRANSACT: TRANSACTIONS, CHANGE_LEASE: LEASE_CHANGES}
        codec = codecs.get(operation.verb)
        decoded = value if codec is None else codec.decode(value)
        return {**fields, "verb": _VERB_NAMES[operation.verb], "value": msgspec.to_builtins(decoded)}
    size = len(value.encode() if isinstance(value, str) else value or b"")
    return {**fields, "verb": _VERB_NAMES[operation.verb], "value_bytes": size}


def json_safe(value: Any) -> Any:
    """Return a value for JSON: bytes in base64."""
    return base64.b64encode(value).decode() if isinstance(value, bytes) else value


# ── the command ────────────────────────────────────────────────────────────────────────────────────


@click.command("inspect")
@click.argument("directory", type=PathParameter(exists=True, file_okay=False, path_type=Path))
@click.argument("table", required=False)
@click.option("--check", is_flag=True, help="Read and verify all data.")
@click.option("--values", is_flag=True, help="With the table entries: also show what was written.")
@click.option("--json", "as_json", is_flag=True, help="Answer in JSON, one line for each replica.")
def inspect_command(directory: Path, table: str | None, check: bool, values: bool, as_json: bool) -> int:
    """Show the directory of a replica, also of a running one.

    Changes nothing. With TABLE, prints the rows of a table or view as JSON lines; entries and sessions are decoded.
    Exits with 1 if there is a problem with a file.

    \b
    twisted-kv inspect /var/lib/kv/group-1
    twisted-kv inspect --check /var/lib/kv/group-1
    twisted-kv inspect --values /var/lib/kv/group-1 entries
    """

    async def work(_: Any) -> int:
        status = Status.DONE
        with exiting_when_interrupted():
            for replica in find_replicas(directory):
                if table is not None:
                    for row in read_table(replica, table, values):
                        render.write_json(row)
                    continue
                report = inspect_replica(replica, check)
                write_report(report, as_json)
                if report["problems"]:
                    status = Status.NO
        return status

    return with_reactor(work)


def write_report(report: Mapping[str, Any], as_json: bool) -> None:
    """Write the report of a replica directory."""
    if as_json:
        render.write_json(report)
        return
    process = report["process"]
    for name, value in report.items():
        if name == "process":
            render.write_line(f"process: {'none, the replica is stopped' if process is None else process}")
        elif name == "copies":
            columns = ["shard", "num", "phase", "keys", "bytes", "sessions"]
            render.write_table(columns, [[render.format_cell(copy[column]) for column in columns] for copy in value])
        elif name == "configuration":
            gids = ", ".join(value["groups"]) or "none"
            render.write_line(f"configuration: {value['number']}, groups {gids}, {len(value['shards'])} shards")
        elif isinstance(value, Mapping):
            render.write_line(
                f"{name}: " + ", ".join(f"{key} {render.format_cell(each)}" for key, each in value.items())
            )
        elif name != "problems":
            render.write_line(f"{name}: {render.format_cell(value)}")
    for problem in report["problems"]:
        render.write_line(f"PROBLEM: {problem}")
    if "checked" in report and not report["problems"]:
        render.write_line("all data verified")
