"""Schemas of the two SQLite files, as one migration per format version.

A new file is a copy of an in-memory database, so it exists completely or not at all. An existing file with an older
format is migrated in place, unless storage/migrations/conversion has to replace it. A file with a newer format is
rejected. The views for manual inspection (storage/sql_views) are not part of the format, and are updated at every
start.

In the log file:

- An entry is the array ``[index, term, commands]``, encoded with ``codec``. A command with version 0 was written before
  the file was converted.
- Entries up to ``boundary`` are ignored.
- With Paxos, ``hard_state`` contains the promised ballot, and the slot up to which all slots are chosen.

In the data file:

- The ``rows`` column of a run is either a JSON object that maps row names to values, or a single large value. A null in
  the object deletes a row.
- The ``kind`` column says whether the values are text or bytes. Bytes in JSON are encoded as base64.
- Runs after ``last_run`` belong to an unfinished checkpoint.
"""

import sqlite3
import zlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Final, NamedTuple

lazy from sqlite_utils import Database, Migrations

from twisted_kv.errors import StartRefused
from twisted_kv.storage.errors import is_disk_full
from twisted_kv.storage.sql_views import DATA_VIEWS, LOG_VIEWS, statement


class Kind(NamedTuple):
    """The definition of a kind of file.

    Attributes:
        file: its name in the directory.
        application_id: the number in its header that identifies it.
        steps: one SQL script per format version, from ``first`` on. A released script never changes.
        views: each view's SELECT statement, by name. These may change without a new format.
        first: the oldest format that can be opened without a conversion.
        page_bytes: the page size of a new file.
        shrinks_in_slices: whether a new file has SQLite's incremental vacuum, which costs a little with each write.
    """

    file: str
    application_id: int
    steps: tuple[str, ...]
    views: Mapping[str, str] = frozendict()
    first: int = 1
    page_bytes: int = 4096
    shrinks_in_slices: bool = False

    @property
    def format(self) -> int:
        """The format version that this program writes."""
        return self.first + len(self.steps) - 1

    def is_old(self, application_id: int, version: int) -> bool:
        """Return whether a file with this header is of this kind, and needs a conversion."""
        return application_id == self.application_id and 0 < version < self.first


def checksum(*facts: object) -> int:
    """Return the CRC-32 of some values, none of which contains a NUL.

    >>> checksum(1, 23) == checksum(12, 3)
    False
    """
    return zlib.crc32("\0".join(map(str, facts)).encode())


LOG: Final = Kind(
    "log.sqlite3",
    0x746B766C,
    (
        f"""
        CREATE TABLE identity (
            name TEXT PRIMARY KEY, value TEXT NOT NULL, crc INTEGER NOT NULL
        ) STRICT, WITHOUT ROWID;
        CREATE TABLE hard_state (
            one INTEGER PRIMARY KEY CHECK (one = 1), term INTEGER NOT NULL, vote INTEGER NOT NULL, crc INTEGER NOT NULL
        ) STRICT;
        CREATE TABLE boundary (
            one INTEGER PRIMARY KEY CHECK (one = 1), idx INTEGER NOT NULL, term INTEGER NOT NULL, crc INTEGER NOT NULL
        ) STRICT;
        CREATE TABLE entries (idx INTEGER PRIMARY KEY, term INTEGER NOT NULL, entry BLOB NOT NULL) STRICT;
        INSERT INTO hard_state VALUES (1, 0, 0, {checksum(0, 0)});
        INSERT INTO boundary VALUES (1, 0, 0, {checksum(0, 0)});
        """,
    ),
    LOG_VIEWS,
    first=2,
)

DATA: Final = Kind(
    "data.sqlite3",
    0x746B7664,
    (
        f"""
        CREATE TABLE runs (
            id INTEGER PRIMARY KEY, generation INTEGER NOT NULL,
            shard INTEGER NOT NULL, num INTEGER NOT NULL, space TEXT NOT NULL,
            kind TEXT NOT NULL, first TEXT NOT NULL, last TEXT NOT NULL,
            row_count INTEGER NOT NULL, crc INTEGER NOT NULL, rows BLOB NOT NULL
        ) STRICT;
        CREATE INDEX runs_by_place ON runs (shard, num, space, generation, row_count);
        CREATE TABLE position (
            one INTEGER PRIMARY KEY CHECK (one = 1), idx INTEGER NOT NULL, term INTEGER NOT NULL,
            row_count INTEGER NOT NULL, crc_sum INTEGER NOT NULL, crc INTEGER NOT NULL, last_run INTEGER NOT NULL
        ) STRICT;
        INSERT INTO position VALUES (1, 0, 0, 0, 0, {checksum(0, 0, 0, 0, 0)}, 0);
        """,
    ),
    DATA_VIEWS,
    first=3,
    # Larger pages make appending faster: SQLite reads and writes page by page.
    page_bytes=16_384,
    shrinks_in_slices=True,
)

WAL_MODE: Final = slice(18, 20)
"""The read and write versions in a file's header: 2 with WAL mode, and 1 without (SQLite file format, 1.3.3)."""

_images: dict[tuple[int, tuple[str, ...], int, bool], bytes] = {}


def empty_file(kind: Kind) -> bytes:
    """Return the content of a new, empty file."""
    made_of = (kind.application_id, kind.steps, kind.page_bytes, kind.shrinks_in_slices)
    if made_of not in _images:
        connection = sqlite3.connect(":memory:", isolation_level=None)
        connection.execute(f"PRAGMA page_size = {kind.page_bytes}")
        connection.execute(f"PRAGMA auto_vacuum = {'INCREMENTAL' if kind.shrinks_in_slices else 'NONE'}")
        connection.execute(f"PRAGMA application_id = {kind.application_id}")
        _migrate(connection, kind)
        _replace_views(connection, kind)
        made = bytearray(connection.serialize())
        connection.close()
        made[WAL_MODE] = b"\2\2"
        _images[made_of] = bytes(made)
    return _images[made_of]


def migrate(connection: sqlite3.Connection, kind: Kind, path: str) -> None:
    """Check an existing file and migrate it to the current format.

    Raises:
        StartRefused: it is another kind of file, or has a newer format.
    """
    (application_id,) = connection.execute("PRAGMA application_id").fetchone()
    (version,) = connection.execute("PRAGMA user_version").fetchone()
    if application_id != kind.application_id or version < kind.first:
        raise StartRefused(f"{path} is not a {kind.file} of twisted-kv; move it away, or name another directory")
    if version > kind.format:
        raise StartRefused(
            f"{path} has format {version}, this program knows up to {kind.format}: start it with a newer twisted-kv"
        )
    if version < kind.format:
        _migrate(connection, kind)
    try:
        with _transaction(connection):
            _replace_views(connection, kind)
    except sqlite3.OperationalError as error:
        # On a full disk the server starts with the old views.
        if not is_disk_full(error):
            raise


@contextmanager
def _transaction(connection: sqlite3.Connection) -> Iterator[None]:
    connection.execute("BEGIN IMMEDIATE")
    try:
        yield
        connection.execute("COMMIT")
    except BaseException:
        if connection.in_transaction:
            connection.execute("ROLLBACK")
        raise


def _replace_views(connection: sqlite3.Connection, kind: Kind) -> None:
    """Replace the views that differ from this version's, in the open transaction."""
    there = dict(connection.execute("SELECT name, sql FROM sqlite_schema WHERE type = 'view'"))
    for name, select in kind.views.items():
        wanted = statement(name, select)
        if there.get(name) != wanted:
            connection.execute(f'DROP VIEW IF EXISTS "{name}"')
            connection.execute(wanted)


def _migrate(connection: sqlite3.Connection, kind: Kind) -> None:
    migrations = Migrations("twisted_kv")
    for number, script in enumerate(kind.steps, kind.first):
        _add_step(migrations, number, script)
    migrations.apply(Database(connection, execute_plugins=False, recursive_triggers=False))


def _add_step(migrations: Migrations, number: int, script: str) -> None:
    @migrations(name=f"format_{number}")
    def step(db: Database) -> None:
        # Execute the statements one by one, because executescript would commit the migration's transaction.
        for sql in script.split(";"):
            if sql.strip():
                db.conn.execute(sql)
        db.conn.execute(f"PRAGMA user_version = {number}")
