"""The present version opens, serves and writes directories of older versions.

``write_old_directory.py`` wrote the archives. Each has the directories of a controller and a group that were killed,
with a checkpoint, sessions, shards that were parked and returned, and entries that are only in the log. From 0.2.0
on, each also has a host with the same data. Archives are never written again, since the version that wrote them counts.
"""

from __future__ import annotations

import base64
import json
import re
import sqlite3
import sys
import tarfile
from contextlib import closing
from pathlib import Path

import pytest
from redis import Redis

from tests.support.real_hosts import RealHosts
from tests.support.real_processes import RealServers, run_kv, wait_until
from tests.upgrades.write_old_directory import (
    APPENDED,
    DAY_SECONDS,
    DELETED,
    HASHED,
    HERE,
    HISTORY_SECONDS,
    HOST,
    LATE,
    MEMBERS,
    OCTETS,
    PHASES,
    TEXTS,
    YEAR_2100,
    ZONE,
    pack,
    write_store,
)
from twisted_kv._version import __version__
from twisted_kv.blocking import Clerk
from twisted_kv.operations.admin.local_cluster import free_ports

ARCHIVES = sorted(
    path.name.removeprefix("written_by_").removesuffix(".tar.xz") for path in HERE.glob("written_by_*.tar.xz")
)
BEFORE_0_2 = ("af9ac92", "86e330f")
"""These have only plain keys. The first has no users."""
PRESENT = "present"
"""An archive that the test writes, so that the program works when a release needs it."""


@pytest.fixture
def store(revision: str, tmp_path: Path) -> Path:
    """The directory of a kv-node of an older version. That of the host is beside it."""
    archive = HERE / f"written_by_{revision}.tar.xz"
    if revision == PRESENT:
        if sys.platform != "linux":
            pytest.skip("only Linux has more than one address of loopback")
        write_store(HERE.parents[1], tmp_path / "written")
        (archive := tmp_path / "archive").write_bytes(pack(tmp_path / "written"))
    with tarfile.open(archive) as tar:
        tar.extractall(tmp_path / "kv", filter="tar")
    if revision not in BEFORE_0_2:
        (tmp_path / "kv" / HOST).rename(tmp_path / HOST)
    return tmp_path / "kv"


def test_each_earlier_release_has_an_archive() -> None:
    released = re.findall(r"^## (\S+) \(\d", (HERE.parents[1] / "NEWS.md").read_text(), re.MULTILINE)
    assert {*BEFORE_0_2, *{*released} - {"0.1.0", __version__}} <= {each.removeprefix("v") for each in ARCHIVES}


def rows(file: Path, query: str) -> list[tuple[object, ...]]:
    with closing(sqlite3.connect(file)) as connection:
        return connection.execute(query).fetchall()


@pytest.mark.parametrize("revision", ARCHIVES)
def test_archives_contain_all_kinds_of_data(store: Path) -> None:
    """Rows of every kind, and log entries after the checkpoint."""
    group = store / "group"
    [(applied,)] = rows(group / "data.sqlite3", "select idx from position")
    [(last,)] = rows(group / "log.sqlite3", "select max(idx) from entries")
    spaces = {space for (space,) in rows(group / "data.sqlite3", "select distinct space from rows")}
    assert 0 < applied < last
    assert {"key", "session"} <= spaces


def check_kinds(clerk: Clerk, redis: Redis, phase: str) -> None:
    assert 0 < clerk.entry(f"{phase}/expiring").ttl <= DAY_SECONDS and clerk.entry(f"{phase}/leased").lease
    assert clerk.count(f"{phase}/atomic/") == 8
    with clerk.queue(phase).next() as job:
        assert (job.value, clerk.queue(phase).count()) == ("waiting", 2)
    assert redis.get(f"{phase}/string") == "v" and redis.expiretime(f"{phase}/string") == YEAR_2100
    assert redis.lrange(f"{phase}/list", 0, -1) == redis.zrange(f"{phase}/sorted", 0, -1) == MEMBERS
    assert redis.smembers(f"{phase}/set") == {*redis.hkeys(f"{phase}/hash")} == {*MEMBERS}
    assert redis.xrange(f"{phase}/stream") == [("1-1", {"field": "v"})]
    assert redis.xpending(f"{phase}/stream", "group")["pending"] == 1


def check_data(endpoint: str, redis_port: int, revision: str, leased: str = "4") -> None:
    """All keys are read, and an append continues the old value. ``leased`` is a pattern for a number of keys."""
    result = run_kv("-c", endpoint, "--timeout", 60, "dump", status=0)
    notes = "" if revision in BEFORE_0_2 else f"twisted-kv: {leased} keys with a lease were left out: .*\n"
    assert re.fullmatch(notes, result.errors), result.errors
    dump = [json.loads(line) for line in result.output.splitlines()]
    with Clerk([endpoint], timeout=120) as clerk, Redis("127.0.0.1", redis_port, decode_responses=True) as redis:
        for phase in () if revision in BEFORE_0_2 else PHASES:
            check_kinds(clerk, redis, phase)
        clerk.append("appended", "four")
        appended = clerk.get("appended")
    found = {each["key"]: each.get("value", base64.b64decode(each.get("value_base64", ""))) for each in dump}
    found = {key: value for key, value in found.items() if not any(phase in key for phase in PHASES)}
    assert found.pop(HASHED).isdigit()
    assert DELETED not in found
    assert found == {**TEXTS, **OCTETS, **APPENDED, **LATE}
    assert appended == APPENDED["appended"] + "four"


@pytest.mark.long
@pytest.mark.process
@pytest.mark.parametrize("revision", [*ARCHIVES, PRESENT])
def test_an_old_directory_is_served_and_written(store: Path, revision: str) -> None:
    [redis_port] = free_ports(1)
    with RealServers(store.parent) as servers:
        endpoint = servers.start_node("--redis", f"tcp:{redis_port}:interface=127.0.0.1", name=store.name)
        check_data(endpoint, redis_port, revision)


@pytest.mark.long
@pytest.mark.process
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has more than one address of loopback")
@pytest.mark.parametrize("revision", [each for each in (*ARCHIVES, PRESENT) if each not in BEFORE_0_2])
def test_an_old_host_keeps_its_options_settings_and_data(store: Path, revision: str) -> None:
    [redis_port] = free_ports(1)
    with RealHosts(store.parent) as hosts:
        hosts.restart(1, "--address", hosts.address(1), "--redis", f"tcp:{redis_port}:interface=127.0.0.1")
        wait_until(lambda: "Clients use" in hosts.log(1), "the host has stored its new address")
        assert hosts.settle(1) == {1: ["controller-1", "group-1-1"]}
        overview = hosts.overview()
        [host] = overview["hosts"]
        assert (host["zone"], overview["settings"]["replicas"]) == (ZONE, 1)
        options = json.loads((hosts.data(1) / "host.json").read_text())["options"]
        assert "redis" in options and float(options["history-seconds"]) == HISTORY_SECONDS
        # The listener of a host soon stores its address under a lease.
        check_data(host["endpoint"], redis_port, revision, leased="[45]")
