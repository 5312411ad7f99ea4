"""``dump``, ``load`` and ``restore`` treat a collection and its pages as one value, and report damage."""

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random
from typing import Any

import pytest

from tests.listeners.redis.simulated_redis import SMALL_TREES, Connection, SimulatedRedis
from tests.support.inspected_cluster import InspectedCluster
from twisted_kv.listeners.redis.execution import sweeper
from twisted_kv.operations.admin import redis_collections
from twisted_kv.operations.admin.backup import Backup
from twisted_kv.operations.admin.backup_directory import Archive, ArchiveWriter, open_archive
from twisted_kv.operations.admin.import_export import dump, load
from twisted_kv.operations.admin.restore import RestoreCounts, RestoreMode, restore
from twisted_kv.state_machine.redis_values.paged_values import owner_of_page

pytestmark = pytest.mark.redis_settings(tree=SMALL_TREES)
SIZE = 80
TYPES = {
    "hash": ("HSET {key} {new} 1", "HDEL {key} {old}", "HKEYS {key}"),
    "list": ("RPUSH {key} {new}", "LPOP {key}", "LRANGE {key} 0 -1"),
    "set": ("SADD {key} {new}", "SREM {key} {old}", "SMEMBERS {key}"),
    "zset": ("ZADD {key} {new} {new}", "ZPOPMIN {key}", "ZRANGE {key} 0 -1"),
    "stream": ("XADD {key} {new} f {new}", f"XTRIM {{key}} MAXLEN {SIZE}", "XRANGE {key} - +"),
}
"""The commands that add the newest member, remove the oldest one, and read all."""
DAMAGED = "the collection 'redis:k' is damaged: some of its pages are missing"


@pytest.fixture
def target(redis_settings: Any) -> Iterator[SimulatedRedis]:
    with InspectedCluster(members=1, controllers=1, shards=2) as cluster:
        made = SimulatedRedis(cluster, settings=redis_settings)
        yield made
        made.close()


def fill(client: Connection, kind: str = "list", key: str = "k", first: int = 1000) -> None:
    client.ask_all(*[TYPES[kind][0].format(key=key, new=number) for number in range(first, first + SIZE)])


def members(server: SimulatedRedis, kind: str = "list", key: str = "k") -> list[int]:
    found = server.connect().ask(TYPES[kind][2].format(key=key))
    return [int(member[1][1] if kind == "stream" else member) for member in found]


def pages(server: SimulatedRedis) -> list[str]:
    return [key for key in server.stored_keys() if owner_of_page(key)]


def dumped(server: SimulatedRedis, report: Callable[[str], None] = redis_collections.refuse) -> list[str]:
    cluster, lines = server.cluster, list[str]()
    clerk = cluster.clerk()
    cluster.run(dump(clerk, cluster.run(clerk.configuration()), lines.append, 10, lambda *_: None, report))
    return "".join(lines).split("\n")[:-1]


def loaded(server: SimulatedRedis, lines: list[str]) -> list[str]:
    """Return the problems."""
    problems: list[str] = []
    server.cluster.run(load(server.cluster.clerk(), lines, 10, lambda *_: None, problems.append))
    return problems


def backed_up(server: SimulatedRedis, path: Path) -> Archive:
    cluster, clerk = server.cluster, server.cluster.clerk()
    endpoints = cluster.endpoints_of(0)
    backup = Backup(
        clerk.router.network, clerk.router.clock, Random(1), endpoints, ArchiveWriter(path), 10, lambda *_: None
    )
    cluster.run(backup.take(lambda: "2026-01-01T00:00:00Z"))
    return open_archive(path)


def restored(server: SimulatedRedis, archive: Archive, mode: RestoreMode, **report: Any) -> RestoreCounts:
    async def nothing() -> None: ...

    cluster, clerk = server.cluster, server.cluster.clerk()
    configuration = cluster.run(clerk.configuration())
    return cluster.run(restore(clerk, configuration, archive, mode, 10, lambda *_: None, nothing, **report))


@pytest.mark.knobs(collection_pages=1)
@pytest.mark.slow
@pytest.mark.parametrize(("kind", "key"), [*[(kind, "k") for kind in TYPES], ("list", "stray}brace")])
def test_a_dump_during_writes_has_each_collection_as_of_one_moment(
    server: SimulatedRedis, target: SimulatedRedis, kind: str, key: str
) -> None:
    """The reads are so slow that each one finds pages missing."""
    client, newest, is_dumping = server.connect(), 1000 + SIZE - 1, True
    fill(client, kind, key)

    async def write() -> None:
        nonlocal newest
        while is_dumping:
            newest += 1
            changes = [each.format(key=key, new=newest, old=newest - SIZE) for each in TYPES[kind][:2]]
            client.send("MULTI", *changes, "EXEC")
            await client.wait()

    writing = server.cluster.start(write())
    lines = dumped(server)
    is_dumping = False
    server.cluster.run(writing)
    assert loaded(target, lines) == []
    found = members(target, kind, key)
    assert found == [*range(found[0], found[0] + SIZE)] and found[0] > 1000 and found[-1] < newest - 2


@pytest.mark.slow
def test_damage_is_reported_as_damage(server: SimulatedRedis, target: SimulatedRedis, tmp_path: Path) -> None:
    client = server.connect()
    fill(client)
    fill(client, key="whole")
    server.cluster.run(server.cluster.clerk().delete(pages(server)[0]))
    other, begun = SimulatedRedis(server.cluster, "without a cache"), server.cluster.now
    damaged, whole = other.connect().ask_all("LRANGE k 0 -1", "LRANGE whole 0 -1")
    other.close()
    assert damaged.startswith(f"-ERR {DAMAGED}") and len(whole) == SIZE and server.cluster.now < begun + 2
    problems: list[str] = []
    restored(target, backed_up(server, tmp_path / "b"), "empty", report=problems.append)
    assert [problem.startswith(DAMAGED) for problem in problems] == [True]
    assert target.connect().ask("DEL k whole") == 2
    assert loaded(target, dumped(server, problems.append)) == []
    assert problems[1:] == [f"{DAMAGED}; it was left out"] and target.connect().ask("KEYS *") == [b"whole"]


@pytest.mark.slow
def test_a_collection_that_lacks_a_page_in_the_file_replaces_nothing(
    server: SimulatedRedis, target: SimulatedRedis
) -> None:
    fill(server.connect())
    fill(target.connect(), first=2000)
    lines = [line for line in dumped(server) if json.loads(line)["key"] != pages(server)[3]]
    (problem,) = loaded(target, [*lines, '{"key": "redis:other", "value": "1"}'])
    assert problem.endswith(f"{DAMAGED} in the input; it was not loaded")
    assert members(target)[0] == 2000 and target.connect().ask("GET other") == b"1"


def test_lines_in_any_order_replace_a_collection_with_all_its_pages(server: SimulatedRedis) -> None:
    """The dump of an older version has the order of the keys, and pages that are no longer used."""
    fill(server.connect())
    lines, before = dumped(server), pages(server)
    fill(server.connect(), first=2000)
    unused = [line for line in dumped(server) if line not in lines and owner_of_page(json.loads(line)["key"])]
    mixed = Random(1).sample(lines + unused, len(lines + unused))
    assert loaded(server, mixed) == [] and pages(server) == before and members(server) == [*range(1000, 1000 + SIZE)]


@pytest.mark.slow
def test_the_pages_of_a_loaded_collection_are_swept_after_its_end(
    server: SimulatedRedis, target: SimulatedRedis
) -> None:
    fill(server.connect())
    assert loaded(target, [line for line in dumped(server) if sweeper.REGISTER not in line]) == []
    target.cluster.run(target.cluster.clerk().delete("redis:k"))
    target.cluster.pass_time(2 * sweeper.PAUSE_SECONDS)
    assert pages(target) == []


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["merge", "overwrite", "replace"])
def test_a_restore_leaves_no_unused_page(server: SimulatedRedis, tmp_path: Path, mode: RestoreMode) -> None:
    client = server.connect()
    fill(client)
    archive, saved = backed_up(server, tmp_path / "b"), pages(server)
    client.ask_all(*[f"LSET k {place} 7" for place in range(SIZE)])
    changed = pages(server)
    done = restored(server, archive, mode)
    assert done.keys == done.written + done.same + done.kept
    if mode == "merge":
        assert (pages(server), members(server), done.written) == (changed, [7] * SIZE, 0)
    else:
        assert (pages(server), members(server), done.others) == (saved, [*range(1000, 1000 + SIZE)], 0)


@pytest.mark.redis_settings(swept_pages=1)
@pytest.mark.slow
def test_a_sweep_ends_when_the_collection_is_loaded_again(server: SimulatedRedis) -> None:
    client = server.connect()
    for first in range(1000, 1200, SIZE):
        fill(client, first=first)
    lines, before = dumped(server), pages(server)
    client.ask("DEL k")
    loaded(server, lines)  # the step that is under way can delete a page, which the first load reports
    assert loaded(server, lines) == []
    server.cluster.pass_time(5)
    assert pages(server) == before


def test_a_dump_has_the_consumer_groups(server: SimulatedRedis, target: SimulatedRedis) -> None:
    fill(client := server.connect(), "stream")
    client.ask_all("XGROUP CREATE k g 0", "XREADGROUP GROUP g a COUNT 30 STREAMS k >", "XTRIM k MAXLEN 2")
    assert loaded(target, dumped(server)) == []
    assert target.connect().ask("XINFO STREAM k FULL COUNT 0") == client.ask("XINFO STREAM k FULL COUNT 0")
