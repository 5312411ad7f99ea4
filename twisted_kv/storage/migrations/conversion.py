"""Converts the files of older versions: data files of format 1 or 2, and logs of format 1.

See docs/internals/storage.md. Each file is converted into a new file, and the new files replace the old ones once both
are complete. A full disk therefore changes nothing, and after a crash, the next start converts whatever is left.

A data file that has the current format but cannot shrink, because it lacks SQLite's incremental vacuum, is replaced in
the same way if the disk has room.

Servers that use the old formats cannot work together with converted servers, because supporting both would need two
versions of every code path.
"""

import math
import os
import sqlite3
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from itertools import groupby
from typing import Any, BinaryIO, Final

import msgspec
from twisted.logger import Logger

from twisted_kv.common.codec import Codec
from twisted_kv.consensus.types import Entry, Position
from twisted_kv.errors import StartRefused
from twisted_kv.state_machine.feature_level import LEVEL_ROW, LEVEL_SPACE
from twisted_kv.state_machine.keys.key_table import KEY_SPACE
from twisted_kv.state_machine.keys.records import FIRST_REVISION
from twisted_kv.state_machine.replay.old_commands import (
    OLD_ENTRY_SPACE,
    OLD_LEVEL,
    OLD_MARK,
    OldCursor,
    first_fact,
    first_revision,
    uncounted_record,
)
from twisted_kv.state_machine.rows import BATCH_BYTES, BATCH_ROWS, MACHINE_SHARD, Batch, Value
from twisted_kv.state_machine.runs import encode_batch
from twisted_kv.state_machine.shards.migration import CopyRow, Pulling, Serving, State
from twisted_kv.state_machine.shards.shard import CHANGE_LOG_SPACE
from twisted_kv.state_machine.shards.shard_table import COPY_SPACE
from twisted_kv.storage.errors import is_disk_full
from twisted_kv.storage.log_store import LogReader
from twisted_kv.storage.position import DataState, Totals, read_state, write_state
from twisted_kv.storage.run_table import RunReader, insert_statements
from twisted_kv.storage.schema import DATA, LOG, WAL_MODE, Kind, checksum, empty_file
from twisted_kv.storage.sqlite_file import (
    UNFINISHED,
    check_pages,
    check_wal,
    connect,
    damaged,
    disk_bytes,
    page_bytes_of,
    reading,
)

_ENTRIES: Codec[Entry] = Codec(Entry)
_SIZES: Final = 1.5
"""The free space that a conversion can need, as a multiple of the old files' size. Base64 adds a third to bytes."""

_events = Logger(__name__)


def _is_old(path: str, kind: Kind) -> bool:
    """Return whether a file has an older format, by its header."""
    return kind.is_old(*_read_header(path)[:2])


def _read_header(path: str) -> tuple[int, int, bool]:
    """Return a file's application ID, its format version, and whether it has incremental vacuum.

    The file must not be open in SQLite in this process, because closing it here would release SQLite's locks on it.
    """
    with open(path, "rb") as file:
        header = file.read(72)  # SQLite file format, section 1.3
    return int.from_bytes(header[68:72]), int.from_bytes(header[60:64]), any(header[64:68])


def convert_directory(path: str, sync: Callable[[str], None]) -> None:
    """Convert the old files of a locked directory, if there are any.

    Args:
        sync: makes a file or directory durable.
    Raises:
        StartRefused: the disk is too full, another program is reading a file, or a file is damaged (Damaged). Nothing
            was changed.
    """
    files = {file: kind for kind in (DATA, LOG) if _is_old(file := os.path.join(path, kind.file), kind)}
    if not files:
        return
    _events.info("{path}: converting the files of an older version", event="conversion_started", path=path)
    try:
        for file, kind in files.items():
            _write_new_file(file, kind)
            sync(file + UNFINISHED)
    except BaseException as error:
        for file in files:
            with suppress(OSError):
                os.unlink(file + UNFINISHED)
        if not is_disk_full(error.__cause__ or error):
            raise
        megabytes = math.ceil(_SIZES * sum(map(os.path.getsize, files)) / 1e6)
        raise StartRefused(
            f"{path}: the disk is too full to convert the files of an older version, which needs up to {megabytes} MB: "
            "make room, then start again"
        ) from error
    # SQLite would apply a write-ahead log of the old file to the new one.
    sync(path)
    for file in files:
        os.rename(file + UNFINISHED, file)
    sync(path)


def enable_shrinking(path: str, sync: Callable[[str], None]) -> None:
    """Replace a locked directory's data file with a copy that has incremental vacuum, unless it already has that.

    If the disk has too little room, or another program has the file open, this is left to the next start.

    Raises:
        StartRefused: the file cannot be read, or is damaged (Damaged). Nothing was changed.
    """
    file = os.path.join(path, DATA.file)
    if _read_header(file) != (DATA.application_id, DATA.format, False):
        return
    check_wal(file)
    try:
        if _write_shrinking_file(file):
            sync(file + UNFINISHED)
            sync(path)  # SQLite would apply a write-ahead log of the old file to the new one
            os.rename(file + UNFINISHED, file)
            sync(path)
    except (OSError, StartRefused) as error:
        if not is_disk_full(error.__cause__ or error):
            raise
    finally:
        with suppress(FileNotFoundError):
            os.unlink(file + UNFINISHED)


def _write_shrinking_file(file: str) -> bool:
    """Write a copy of a data file with incremental vacuum enabled. Return whether it can replace the old file."""
    with _create(file + UNFINISHED) as target:
        with reading(file), closing(connect(file, "rw")) as old:
            _empty_wal(old)
            if disk_bytes(file)[0] < _SIZES * page_bytes_of(old)[0]:
                return False
            old.execute("PRAGMA auto_vacuum = INCREMENTAL")
            old.execute("VACUUM INTO ?", (file + UNFINISHED,))
        os.pwrite(target.fileno(), b"\2\2", WAL_MODE.start)
    return not os.path.lexists(f"{file}-wal")  # the last connection deletes it


def convert_in_memory(old: sqlite3.Connection, kind: Kind, path: str) -> sqlite3.Connection:
    """Return an in-memory converted copy of an old file, for reading. It keeps the file's format number."""
    new = sqlite3.connect(":memory:", isolation_level=None)
    try:
        new.deserialize(_empty_without_wal(kind))
        new.execute(f"PRAGMA user_version = {_copy(old, new, kind, path)}")
    except BaseException:
        new.close()
        raise
    return new


def _write_new_file(file: str, kind: Kind) -> None:
    """Write the converted file beside the old one, and leave the old one without a write-ahead log."""
    check_wal(file)
    with _create(file + UNFINISHED) as target:
        target.write(_empty_without_wal(kind))
        target.flush()
        with closing(connect(file, "rw")) as old, closing(connect(file + UNFINISHED, "rw")) as new:
            with reading(file):
                _empty_wal(old)
            new.execute("PRAGMA journal_mode = OFF")
            new.execute("PRAGMA synchronous = OFF")
            _copy(old, new, kind, file)
        os.pwrite(target.fileno(), b"\2\2", WAL_MODE.start)
    if os.path.lexists(f"{file}-wal"):  # the last connection deletes it
        raise StartRefused(f"{file} must be converted, and another program has it open: end that, then start again")


def _create(file: str) -> BinaryIO:
    return open(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600), "wb")


def _empty_wal(connection: sqlite3.Connection) -> None:
    connection.execute("PRAGMA checkpoint_fullfsync = ON")
    connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")


def _empty_without_wal(kind: Kind) -> bytes:
    image = bytearray(empty_file(kind))
    image[WAL_MODE] = b"\1\1"
    return bytes(image)


def _copy(old: sqlite3.Connection, new: sqlite3.Connection, kind: Kind, path: str) -> int:
    """Fill an empty database with the converted content of an old one, and return the old format."""
    check_pages(old, path)
    with reading(path):
        (version,) = old.execute("PRAGMA user_version").fetchone()
        # The format number has no checksum, and a second conversion would change the values.
        if old.execute("SELECT 1 FROM _sqlite_migrations WHERE name = ?", (f"format_{kind.first}",)).fetchone():
            raise damaged(path, "the number of its format")
    new.execute("BEGIN")
    if kind is LOG:
        _copy_log(old, new, path)
    else:
        _copy_data(old, new, path, version)
    new.execute("COMMIT")
    return int(version)


# ── the log ────────────────────────────────────────────────────────────────────────────────────────


def _copy_log(old: sqlite3.Connection, new: sqlite3.Connection, path: str) -> None:
    """Copy a log, and mark each command as written in the old format.

    The commands cannot be converted now, because it is not known here which of them are committed.
    """
    log = LogReader(old, path)
    facts, entries = log.identity(), log.restore().entries
    new.executemany("INSERT INTO identity VALUES (?, ?, ?)", [(*fact, checksum(*fact)) for fact in facts.items()])
    for table in ("hard_state", "boundary"):
        new.executemany(f"REPLACE INTO {table} VALUES (?, ?, ?, ?)", old.execute(f"SELECT * FROM {table}"))
    for entry in entries:
        marked = Entry(entry.index, entry.term, tuple([OLD_MARK + command[1:] for command in entry.commands]))
        new.execute("INSERT INTO entries VALUES (?, ?, ?)", (entry.index, entry.term, _ENTRIES.encode(marked)))


# ── the data ───────────────────────────────────────────────────────────────────────────────────────


def _copy_data(old: sqlite3.Connection, new: sqlite3.Connection, path: str, version: int) -> None:
    if version == 1:
        state = _read_format_1_state(old, path)
        batches = _read_format_1_rows(old, path, state.totals)
    else:
        state = read_state(old, path)
        batches = RunReader(old, path, state).ordered(None)
    totals, count = Totals(), 0
    for batch, generation in _converted(batches):
        runs = [run for part in batch.parts() for run in encode_batch(part, generation)]
        for statement in insert_statements(runs):
            new.execute(*statement)
        totals = totals.plus(Totals(len(batch.values), sum([run.crc for run in runs])))
        count += len(runs)
    write_state(new, DataState(state.position, totals, count))


def _converted(batches: Iterable[Batch]) -> Iterator[tuple[Batch, int]]:
    """Convert batches of old rows, which must be in key order.

    Yield each converted batch with the generation to store it in. If a row occurs twice, the higher generation wins.
    """
    facts: dict[str, int] = {}
    first = FIRST_REVISION
    for batch in batches:
        shard, num, space, rows = batch
        if space == LEVEL_SPACE:
            facts[OLD_LEVEL] = msgspec.json.decode(rows[LEVEL_ROW] or "")["level"]
        elif space == COPY_SPACE:  # this row precedes its copy's keys
            copy, first = _converted_copy(msgspec.json.decode(rows[""] or ""), num)
            if isinstance(copy.state, Pulling) and first != first_revision(num):
                facts[first_fact(shard)], first = first, first_revision(num)
            yield batch._replace(values={"": msgspec.json.encode(copy).decode()}), 1
        elif space == KEY_SPACE:
            records = {key: uncounted_record(value, first) for key, value in rows.items() if value is not None}
            yield batch._replace(values={**records}), 1
        elif space == OLD_ENTRY_SPACE:  # for a key in both spaces, this one wins
            yield batch._replace(space=KEY_SPACE), 2
        elif space != CHANGE_LOG_SPACE:
            yield batch, 1
    yield Batch(MACHINE_SHARD, 0, LEVEL_SPACE, {name: str(number) for name, number in sorted(facts.items())}), 1


def _converted_copy(stored: dict[str, Any], rows_num: int) -> tuple[CopyRow, int]:
    """Convert the row that describes a stored shard.

    Return the new row, and the revision to give to those keys of the shard that have no revision yet.
    """
    state: State = Serving() if "state" not in stored else msgspec.convert(stored["state"], State)
    if isinstance(state, Pulling):
        cursor = msgspec.convert(stored["state"]["cursor"], OldCursor).converted()
        state = msgspec.structs.replace(state, cursor=cursor, rounds=0)
    if not stored.get("revision"):
        return CopyRow(stored["num"], state, first_revision(rows_num)), first_revision(rows_num)
    return CopyRow(stored["num"], state, stored["revision"]), stored.get("first", FIRST_REVISION)


def _read_format_1_state(old: sqlite3.Connection, path: str) -> DataState:
    with reading(path):
        row = old.execute("SELECT idx, term, row_count, crc_sum, crc FROM position").fetchone()
    if row is None or checksum(*row[:4]) != row[4]:
        raise damaged(path, "the position")
    return DataState(Position(*row[:2]), Totals(*row[2:4]))


def _read_format_1_rows(old: sqlite3.Connection, path: str, totals: Totals) -> Iterator[Batch]:
    """Yield the rows of a format 1 file in key order. That format stores each row as a separate SQL row."""
    row_count = crc_sum = 0
    with reading(path):
        found = old.execute("SELECT shard, num, space, name, value, crc FROM rows ORDER BY 1, 2, 3, 4")
        for (shard, num, space), same_place in groupby(found, key=lambda row: row[:3]):
            values: dict[str, Value | None] = {}
            size = 0
            for *_, name, value, crc in same_place:
                if crc != _format_1_crc(shard, num, space, name, value):
                    raise damaged(path, f"a row of copy ({shard}, {num})")
                values[name] = value
                row_count, crc_sum, size = row_count + 1, crc_sum + crc, size + len(value)
                if len(values) >= BATCH_ROWS or size >= BATCH_BYTES:
                    yield Batch(shard, num, space, values)
                    values, size = {}, 0
            if values:
                yield Batch(shard, num, space, values)
    if (row_count, crc_sum) != totals:
        raise damaged(path, f"{row_count} rows were read, of other content than the {totals.row_count} written")


def _format_1_crc(shard: int, num: int, space: object, name: object, value: object) -> int | None:
    """Return a row's checksum, or None if corruption has changed a field's type."""
    if not (isinstance(space, str) and isinstance(name, str) and isinstance(value, str | bytes)):
        return None
    kind, body = ("s", value.encode()) if isinstance(value, str) else ("b", value)
    return zlib.crc32(body, zlib.crc32(f"{shard} {num} {len(space)} {len(name)} {kind}{space}{name}".encode()))
