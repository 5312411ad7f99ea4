"""``twisted-kv usage`` against simulated clusters."""

import json
from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.cli.fake_command_line import CommandLine
from tests.support.inspected_cluster import InspectedCluster
from tests.support.limited_cluster import limited_cluster
from twisted_kv import GroupFull, Unavailable
from twisted_kv.cli.commands import usage as usage_command
from twisted_kv.client.calls.range_reader import RangeReader
from twisted_kv.errors import FULL_TEXT, CommandRefused, by_name
from twisted_kv.operations.admin.prefix_usage import UsageReport, measure_usage
from twisted_kv.simulation.cluster.authenticated_clients import authenticated_user
from twisted_kv.state_machine.key_prefixes import next_level, next_levels
from twisted_kv.state_machine.redis_values.stored_keys import prefix_of_pages
from twisted_kv.state_machine.slices import STEP_WORK

MANY = {f"p{number % 40}/{number}": "x" * number for number in range(120)}


@pytest.fixture
def cluster(knobs):
    with InspectedCluster(groups=2, members=1, controllers=1, shards=6, knobs=knobs.changed(sizes_keys=5)) as made:
        yield made


@pytest.fixture
def pages(monkeypatch):
    """Each page that the command receives, with the number of incomplete sums before it."""
    seen, add = [], UsageReport.add
    monkeypatch.setattr(UsageReport, "add", lambda self, page: (seen.append((page, self.incomplete)), add(self, page)))
    return seen


def measure(cluster, values=None, prefix="", limit=100, clerk=None, on_progress=lambda *_: None, **options):
    cluster.run(cluster.clerk().put_many(values or {}))
    return cluster.run(measure_usage((clerk or cluster.clerk()).router, prefix, limit, 10, on_progress, **options))


def sums_of(values):
    keys, sizes = Counter(), Counter()
    for key, value in values.items():
        keys[prefix := key.partition("/")[0] + "/"] += 1
        sizes[prefix] += len(key) + len(value)
    return {prefix: (keys[prefix], sizes[prefix]) for prefix in keys}


TEXTS = st.lists(st.sampled_from([*"a/:{}\n\uffff", "{etcd:", "queue/", "queue/{"]), max_size=6).map("".join)


@settings(deadline=None)
@given(TEXTS, TEXTS, st.integers(0, 8))
def test_all_keys_under_a_level_have_that_level(key, suffix, length):
    """The server relies on this when it skips to the end of a prefix."""
    if level := next_level(key, length):
        assert key.startswith(level) and len(level) > length and next_level(level + suffix, length) == level


@pytest.mark.slow
@settings(deadline=None, max_examples=300)
@given(st.lists(st.text("a/:\r", max_size=6) | TEXTS, max_size=3), st.integers(0, 3))
def test_the_levels_of_many_keys_are_those_of_each(keys, length):
    assert next_levels(keys, length) == [next_level(key, length) for key in keys]


def test_keys_are_summed_in_utf_8_by_the_next_level(cluster):
    values = {"a/b:1": "é", "a/b:2": b"\n\xff\0", "a/é/1": "", "a/key": "12345", "a/": "", "a0": "x", "b/1": "x"}
    report = measure(cluster, values, "a/", limit=2)
    assert [*report.prefixes.items()] == [("a/b:", (2, 15)), ("a/é/", (1, 6))]
    assert (report.total, report.other, report.is_restricted) == ((5, 33), (2, 12), False)
    assert [*report.largest_keys.items()] == [("a/key", 10), ("a/b:2", 8)]
    assert measure(cluster, prefix="absent").total == (0, 0)


def test_the_ranking_includes_the_overhead_of_each_key(cluster):
    assert [*measure(cluster, {"a/1": "x" * 100, "b/1": "", "b/2": ""}).prefixes] == ["b/", "a/"]


@pytest.mark.knobs(large_keys=100)
def test_memory_is_bounded_while_one_group_is_far_ahead(cluster, pages):
    values = {f"a/{{tag}}{number}": "" for number in range(150)} | {f"b{n}/": "x" * n for n in range(200)}
    report = measure(cluster, values, limit=3, incomplete_max=5)
    assert report.prefixes == {prefix: sums_of(values)[prefix] for prefix in ("a/", "b199/", "b198/")}
    assert report.prefix_count == 201
    assert max(page.count for page, _ in pages) == 5 and max(incomplete for _, incomplete in pages) <= 25


@pytest.mark.knobs(page_bytes=100)
def test_long_keys_shorten_a_page(cluster, pages):
    assert measure(cluster, {f"{number:060}": "" for number in range(12)}).total == (12, 720)
    assert max(page.count for page, _ in pages) == 2


@pytest.mark.knobs(sort_work=STEP_WORK + 1, sizes_sort_seconds=0)
def test_pages_are_empty_until_the_keys_are_sorted(cluster, pages):
    progress = []
    assert measure(cluster, MANY, on_progress=lambda *each: progress.append(each)).prefixes == sums_of(MANY)
    assert pages[0][0].count == 0 and progress[-1] == (120, 1.0) and (60, 0.5) in progress


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [0, 2])
def test_each_key_is_counted_once_while_shards_move(cluster, pages, monkeypatch, seconds):
    admin, sizes, moves = cluster.controller_clerk(), RangeReader.sizes, [(0, 101), (5, 100), (1, 101), (0, 100)]

    async def move_and_read(*arguments):
        if pages and moves:
            await admin.move(*moves.pop(0))
        await cluster.sleep(seconds or 0.05)
        return await sizes(*arguments)

    monkeypatch.setattr(RangeReader, "sizes", move_and_read)
    assert measure(cluster, MANY).prefixes == sums_of(MANY)
    assert any(page.missing for page, _ in pages)


def test_a_user_receives_no_values_and_no_unreadable_names(cluster, pages):
    cluster.run(cluster.controller_clerk().set_user("app", reads=["a/", "c/own"]))
    cluster.pass_time(2)
    values = {
        f"{prefix}{number}": "secret" for prefix in ("a/", "b/secret", "c/own", "c/secret") for number in range(9)
    }
    report = measure(cluster, values, clerk=cluster.plain_clerk("app", authenticated_user("app")))
    assert report.prefixes == {"a/": (9, 81), "c/": (9, 108)} and report.is_restricted
    assert "secret" not in repr(pages)
    assert measure(cluster, clerk=cluster.plain_clerk("new", authenticated_user("new"))).total == (0, 0)


def test_the_pages_of_a_redis_collection_appear_as_one_key(cluster):
    paged = {f"{prefix_of_pages('redis:list')}{number:02}": b"x" * 73 for number in range(20)}
    report = measure(cluster, paged | {"redis:list": "root", "redis:list:a": "x" * 988}, "redis:")
    assert [*report.largest_keys.items()] == [("redis:list", 2000), ("redis:list:a", 1000)]
    assert report.prefixes == {"redis:list:": (1, 1000)}


def test_a_group_that_is_down_fails_the_command(cluster):
    measure(cluster)
    cluster.kill(*cluster.groups[101])
    with pytest.raises(Unavailable, match="no group served shard"):
        measure(cluster)


def test_an_invalid_prefix_is_explained(cluster):
    with pytest.raises(CommandRefused, match="no key can have this prefix"):
        measure(cluster, prefix="\udcff")


@pytest.mark.slow
def test_a_full_group_points_to_the_command_and_serves_it():
    with limited_cluster() as cluster:
        cluster.limit()
        keys = cluster.fill()
        with pytest.raises(GroupFull, match="twisted-kv usage") as refused:
            cluster.run(cluster.clerk().append(keys[0], "x"))
        assert by_name("Unavailable", refused.value.text).text == refused.value.text and "usage" not in FULL_TEXT
        assert measure(cluster).total.keys == len(keys)


def test_the_command_prints_plain_text_or_json(cluster, monkeypatch, capfdbinary):
    report = measure(cluster, {"{redis:3}a": "x" * 2038, "[b]\x1b[2J\n/k": "12", "c/": "", "d": ""}, limit=2)

    async def measured(router, prefix, limit, *_):
        assert (prefix, limit) == ("", 2)
        return report

    monkeypatch.setattr(usage_command, "measure_usage", measured)
    command_line = CommandLine(monkeypatch, capfdbinary)
    assert command_line.run("usage", "--limit", "2")[1].decode().splitlines() == [
        "    memory       bytes         keys  prefix",
        "   2.2 KiB     2.0 KiB            1  {redis:3}  (Redis database 3)",
        r"     262 B        12 B            1  [b]\x1b[2J\n/",
        "     503 B         3 B            2  (other keys; showing 2 of 3 prefixes)",
        "   3.0 KiB     2.0 KiB            4  (total)",
        "",
        "     bytes  largest keys",
        "   2.0 KiB  {redis:3}a",
        r"      12 B  [b]\x1b[2J\n/k",
    ]
    printed = json.loads(command_line.run("usage", "--limit", "2", "--json")[1])
    assert printed.pop("prefixes")[1] == {"prefix": "[b]\x1b[2J\n/", "keys": 1, "bytes": 12, "memory": 262}
    assert printed.pop("largest_keys")[0] == {"key": "{redis:3}a", "bytes": 2048}
    assert printed == {"prefix": "", "keys": 4, "bytes": 2063, "memory": 3063, "prefix_count": 3}
