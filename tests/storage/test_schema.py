import sqlite3
from contextlib import closing

import pytest

from twisted_kv.errors import StartRefused
from twisted_kv.storage.schema import DATA, LOG, Kind, checksum, empty_file, migrate


@pytest.fixture
def open_image():
    opened = []

    def open_image(content):
        connection = sqlite3.connect(":memory:", isolation_level=None)
        opened.append(connection)
        image = bytearray(content)
        image[18:20] = b"\1\1"  # a database in memory cannot be in WAL mode
        connection.deserialize(bytes(image))
        return connection

    yield open_image
    for connection in opened:
        connection.close()


@pytest.mark.parametrize("kind", [LOG, DATA])
def test_an_empty_file_is_a_database_in_wal_mode(kind, open_image):
    assert empty_file(kind)[18:20] == b"\2\2"
    connection = open_image(empty_file(kind))
    assert connection.execute("PRAGMA integrity_check").fetchone() == ("ok",)
    assert connection.execute("PRAGMA page_size").fetchone() == (kind.page_bytes,)
    assert connection.execute("PRAGMA user_version").fetchone() == (kind.format,)
    tables = connection.execute("SELECT name, strict FROM pragma_table_list WHERE type = 'table'").fetchall()
    assert {name for name, strict in tables if not strict} <= {
        "sqlite_schema",
        "sqlite_temp_schema",
        "_sqlite_migrations",
    }
    migrate(connection, kind, "here")


def test_a_file_of_another_kind_is_refused(open_image):
    with pytest.raises(StartRefused, match=r"is not a log\.sqlite3"):
        migrate(open_image(empty_file(DATA)), LOG, "here")
    with closing(sqlite3.connect(":memory:")) as empty, pytest.raises(StartRefused, match=r"is not a data\.sqlite3"):
        migrate(empty, DATA, "here")


def test_a_newer_format_is_refused(open_image):
    connection = open_image(empty_file(LOG))
    connection.execute(f"PRAGMA user_version = {LOG.format + 1}")
    with pytest.raises(StartRefused, match="newer twisted-kv"):
        migrate(connection, LOG, "here")


def test_an_older_format_is_migrated(open_image):
    first = Kind("x.sqlite3", 77, ("CREATE TABLE t (n INTEGER) STRICT; INSERT INTO t VALUES (1);",))
    second = Kind("x.sqlite3", 77, (*first.steps, "ALTER TABLE t ADD COLUMN m INTEGER; UPDATE t SET m = n + 1;"))
    connection = open_image(empty_file(first))
    migrate(connection, second, "here")
    assert connection.execute("SELECT n, m FROM t").fetchall() == [(1, 2)]
    assert connection.execute("PRAGMA user_version").fetchone() == (2,)
    migrate(connection, second, "here")


def test_a_failed_migration_is_rolled_back(open_image):
    first = Kind("x.sqlite3", 78, ("CREATE TABLE t (n INTEGER) STRICT;",))
    broken = Kind("x.sqlite3", 78, (*first.steps, "CREATE TABLE u (n INTEGER); INSERT INTO nowhere VALUES (1);"))
    connection = open_image(empty_file(first))
    with pytest.raises(sqlite3.OperationalError):
        migrate(connection, broken, "here")
    assert connection.execute("PRAGMA user_version").fetchone() == (1,)
    assert connection.execute("SELECT count(*) FROM pragma_table_list WHERE name = 'u'").fetchone() == (0,)


def test_checksums_depend_on_the_borders_of_fields():
    assert checksum(1, 23) != checksum(12, 3)


def views_of(connection):
    return dict(connection.execute("SELECT name, sql FROM sqlite_schema WHERE type = 'view'"))


@pytest.mark.parametrize("kind", [LOG, DATA])
def test_missing_views_are_created_without_a_new_format(kind, open_image):
    """An earlier release must still be able to open it."""
    before = kind._replace(views={})
    connection = open_image(empty_file(before._replace(application_id=kind.application_id + 100)))
    connection.execute(f"PRAGMA application_id = {kind.application_id}")
    old = views_of(connection)
    migrate(connection, kind, "here")
    assert views_of(connection).keys() == old.keys() | kind.views.keys()
    assert views_of(connection) == views_of(open_image(empty_file(kind)))
    assert connection.execute("PRAGMA user_version").fetchone() == (kind.format,)
    migrate(connection, before, "here")
    changes = connection.total_changes
    (version,) = connection.execute("PRAGMA schema_version").fetchone()
    migrate(connection, kind, "here")
    assert connection.execute("PRAGMA schema_version").fetchone() == (version,)
    assert connection.total_changes == changes


def test_views_that_do_not_fit_on_a_full_disk_are_ignored(open_image):
    connection = open_image(empty_file(LOG))
    (pages,) = connection.execute("PRAGMA page_count").fetchone()
    connection.execute(f"PRAGMA max_page_count = {pages}")
    changed = LOG._replace(views={"log": "SELECT 1 AS one", "wide": "SELECT " + ", ".join(map(str, range(3000)))})
    before = views_of(connection)
    migrate(connection, changed, "here")
    assert views_of(connection) == before
    assert not connection.in_transaction
