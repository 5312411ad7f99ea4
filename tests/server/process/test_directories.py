"""A bad directory is found before the port is bound; a deleted or replaced one while the server runs."""

import shutil
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from twisted.internet.task import Clock
from twisted.logger import capturedLogs
from twisted.python.failure import Failure

from twisted_kv.errors import StartRefused
from twisted_kv.server.process import directories as module
from twisted_kv.server.process.directories import CHECK_SECONDS, Directories
from twisted_kv.settings.server_settings import Settings
from twisted_kv.storage.directory import open_directory
from twisted_kv.storage.disk_executor import DirectDisk


class Env:
    """A clock, and the directories of a test."""

    def __init__(self, data: Path) -> None:
        self.clock = Clock()
        self.failures: list[Failure] = []
        self.settings = Settings("group", data, "tcp:0", gid=7, node=2)
        self.made: list[Directories] = []

    def directories(self, **changes: Any) -> Directories:
        made = Directories(replace(self.settings, **changes), self.clock, DirectDisk(), self.failures.append)
        self.made.append(made)
        return made

    def make_replica(self) -> None:
        """Make the directory of a replica."""
        directory = open_directory(str(self.settings.data))
        directory.bind({"kind": "group", "gid": "7", "node": "2", "consensus": "raft"})
        directory.close()

    def running(self) -> Directories:
        made = self.directories()
        made.open_existing()
        made.open_or_create()
        return made

    def line(self) -> str:
        [failure] = self.failures
        assert failure.check(StartRefused)
        return failure.getErrorMessage()


@pytest.fixture
def env(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Env]:
    monkeypatch.setattr(module, "open_directory", lambda path: open_directory(path, synchronous="OFF"))
    made = Env(tmp_path / "d")
    yield made
    for directories in made.made:
        directories.close()
    assert made.clock.getDelayedCalls() == []


def test_new_directories_are_made_last(env: Env) -> None:
    """A start that finds its port in use leaves nothing behind."""
    made = env.directories()
    made.open_existing()
    assert not env.settings.data.exists()
    [directory] = made.open_or_create().values()
    assert Path(directory.path) == env.settings.data


def test_existing_directories_are_opened_once(env: Env) -> None:
    env.make_replica()
    made = env.directories()
    made.open_existing()
    with pytest.raises(StartRefused, match="in use"):
        open_directory(str(env.settings.data))
    [directory] = made.open_or_create().values()
    assert directory.log.identity()["gid"] == "7"


@pytest.mark.parametrize(
    ("changes", "line"),
    [({"node": 1}, "node 2, not 1"), ({"gid": 8}, "gid 7, not 8"), ({"kind": "controller"}, "kind group, not contr")],
)
def test_the_directory_of_another_replica_is_refused_and_closed(env: Env, changes: dict[str, Any], line: str) -> None:
    env.make_replica()
    with pytest.raises(StartRefused, match=line) as caught:
        env.directories(**changes).open_existing()
    assert str(env.settings.data) in caught.value.text
    open_directory(str(env.settings.data)).close()


def test_a_new_store_inside_another_is_refused(env: Env) -> None:
    env.make_replica()
    with pytest.raises(StartRefused, match="inside that in"):
        env.directories(data=env.settings.data / "group").open_existing()
    assert not (env.settings.data / "group").exists()
    with pytest.raises(StartRefused, match="is the directory of a replica"):
        env.directories(kind="node").open_existing()


def test_a_node_has_two_directories(env: Env) -> None:
    made = env.directories(kind="node", node=1)
    made.open_existing()
    assert [path.name for path in made.open_or_create()] == ["controller", "group"]


@pytest.mark.parametrize("kind", ["node", "group", "controller"])
def test_a_world_writable_directory_is_refused(env: Env, kind: str) -> None:
    """For a node, too: in its parent directory, the replicas could be replaced."""
    env.settings.data.mkdir()
    env.settings.data.chmod(0o777)
    with pytest.raises(StartRefused) as caught:
        env.directories(kind=kind, node=1).open_existing()
    assert caught.value.text == f"{env.settings.data} can be written by everybody: chmod 700 it"
    assert list(env.settings.data.iterdir()) == []
    env.settings.data.chmod(0o700)
    env.directories(kind=kind, node=1).open_existing()


def removed(data: Path) -> None:
    shutil.rmtree(data)


def file_removed(data: Path) -> None:
    (data / "data.sqlite3").unlink()


def lock_removed(data: Path) -> None:
    (data / "lock").unlink()


def moved(data: Path) -> None:
    data.rename(data.parent / "elsewhere")


def a_file_instead(data: Path) -> None:
    shutil.rmtree(data)
    data.write_text("")


def another_instead(data: Path) -> None:
    moved(data)
    open_directory(str(data), synchronous="OFF").close()


def a_copy_instead(data: Path) -> None:
    moved(data)
    shutil.copytree(data.parent / "elsewhere", data)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("happens", "reason"),
    [
        (removed, "deleted"),
        (file_removed, "data.sqlite3 was deleted"),
        (lock_removed, "lock was deleted"),
        (moved, "deleted"),
        (a_file_instead, "deleted"),
        (another_instead, "replaced"),
        (a_copy_instead, "replaced"),
    ],
)
def test_a_deleted_or_replaced_directory_is_reported_once(
    env: Env, happens: Callable[[Path], None], reason: str
) -> None:
    """Saves still succeed, but a restart would not find their data."""
    env.running()
    env.clock.pump([CHECK_SECONDS] * 3)
    assert env.failures == []
    happens(env.settings.data)
    env.clock.pump([CHECK_SECONDS] * 3)
    line = env.line()
    assert reason in line and str(env.settings.data) in line
    assert line.endswith("a restart would not find what it acknowledges from now on")


@pytest.mark.parametrize("noticed", [True, False], ids=["noticed", "not noticed yet"])
def test_a_replacement_is_not_modified(env: Env, noticed: bool) -> None:
    """Closing a database deletes the write-ahead log with its name, which now belongs to another one."""
    made = env.running()
    a_copy_instead(env.settings.data)
    wal = env.settings.data / "log.sqlite3-wal"
    wal.write_bytes(b"another's")
    if noticed:
        env.clock.advance(CHECK_SECONDS)
        assert "replaced" in env.line()
    made.close()
    assert wal.read_bytes() == b"another's"


def test_the_path_is_logged_and_whether_the_store_is_new(env: Env) -> None:
    """With a wrong relative path, a new store would otherwise be made without notice."""
    with capturedLogs() as logged:
        env.directories().open_existing()
        env.make_replica()
        env.directories().open_existing()
    events = [(event["event"], event["path"]) for event in logged if event.get("event", "").startswith("store_")]
    assert events == [("store_begun", str(env.settings.data)), ("store_opened", str(env.settings.data))]
